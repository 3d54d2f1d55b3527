"""A file that is added to a bucket is named, and neither changes nor prevents a restore. Late requests are repeated."""

import contextlib
import errno
import io
import itertools
import json
import os
import re
import threading
import traceback
import zipfile
from collections.abc import Callable, Iterator
from compression import zstd
from datetime import UTC, datetime
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from types import SimpleNamespace
from unittest import mock
from urllib.parse import parse_qsl, urlsplit

import msgpack
import pyrage
import pytest
from hypothesis import given
from hypothesis import strategies as st
from structlog.testing import capture_logs
from test_archive import KEY, World, hash_of

from actors.supervisor import backup_check
from actors.supervisor.backup_check import NOT_CHECKED, reason_not_to_found
from backup import bucket, names
from backup.archive import JSON_BYTES_MAX, Archive, FileDamaged, NoteKind, clusters_of
from backup.bucket import Directory, ObjectStore
from backup.catalog import About, ArchiveError, Target, point_text
from backup.succession import claim_founding
from commands.backup import _with_alarm
from commands.init import check_unused
from config.backup import RECIPIENTS_MAX, BackupConfig
from protocol.errors import ConfigError, DiskFailed
from protocol.types import ClusterId
from testing.simulator.storage.recorder import GENERATION

FOLDER = GENERATION.folder
AGE = b"age-encryption.org/v1\n"
BOMB = zstd.compress(bytes(names.FILE_BYTES_MAX + 1))


def zipped(name: str, data: bytes) -> bytes:
    file = io.BytesIO()
    with zipfile.ZipFile(file, "w", zipfile.ZIP_DEFLATED) as archive:
        archive.writestr(name, data)
    return file.getvalue()


def whole_log(world: World, data: bytes, suffix: str = names.PLAIN) -> dict[str, bytes]:
    """Return a file with a valid checksum, whose name claims the entries of all others."""
    return {names.sealed(f"{FOLDER}/log/000000000001-{world.point.text}", data, suffix): data}


def last_copy(world: World, change: Callable[[bytes], bytes], *pieces: bytes) -> dict[str, bytes]:
    history = world.history()
    (piece,) = history.pieces_of(history.copies[0])
    added = {names.sealed(f"{FOLDER}/pieces/1-ab", data, names.PLAIN): data for data in pieces}
    manifest = change(world.bucket[history.copies[0].name])
    for name in added:
        manifest = manifest.replace(piece.encode(), name.rpartition("/")[2].encode())
    return added | {names.sealed(f"{FOLDER}/copies/{world.point.text}-1", manifest, names.MANIFEST): manifest}


def junk_notes(world: World) -> dict[str, bytes]:
    world.archive.write_about(world.history(), About(keep_ms=1 << 40))
    return {f"{FOLDER}/about/{number}-4-00000000.json": b"junk" for number in (900, 901)}


ADDED: dict[str, Callable[[World], dict[str, bytes]]] = {
    "empty, with a later term": lambda _: {f"{FOLDER}/log/000000000001-000000000001-t99-r1-1-7-00000000.zst": b""},
    "its size, and a later term": lambda _: {f"{FOLDER}/log/000000000001-000000000001-t99-r1-1-0-00000000.zst": b""},
    "far beyond the end": lambda _: {
        f"{FOLDER}/log/000000000900-000000000999-t9-r9-99999999999999-0-00000000.zst": b""
    },
    "another generation": lambda _: {f"{FOLDER}9/copies/000000000001-t1-r1-1-1-0-00000000.json": b""},
    "a log that unpacks too far": lambda world: whole_log(world, BOMB),
    "a log that is no zstd": lambda world: whole_log(world, b"text"),
    "a log with other rows": lambda world: whole_log(world, zstd.compress(msgpack.packb([[1]] * world.point.index))),
    "a compressed zip": lambda world: whole_log(world, zipped("x", bytes(1 << 20)), names.MERGED[0]),
    "an endless header of age": lambda world: whole_log(
        world, AGE + b"-> a\n\n" * 100_000 + b"--- a\n", names.ENCRYPTED
    ),
    "a manifest with a path": lambda world: last_copy(world, lambda data: data.replace(b'"name":"', b'"name":"../')),
    "a manifest of another moment": lambda world: last_copy(world, bytes),
    "a piece that unpacks too far": lambda world: last_copy(world, bytes, BOMB),
    "a file that is too large for its pieces": lambda world: last_copy(
        world, lambda data: data.replace(b'"size":', b'"size":10000000000')
    ),
    "a manifest without files": lambda world: last_copy(world, lambda _: b'{"hash":0,"files":[]}'),
    "a huge manifest": lambda world: last_copy(world, lambda data: data + b" " * JSON_BYTES_MAX),
    "empty notes": lambda _: {f"{FOLDER}/about/{number}-0-00000000.json": b"" for number in (98, 99)},
    "junk after valid notes": junk_notes,
    "an empty alarm": lambda _: {f"{FOLDER}/damaged/1-0-00000000.json": b""},
    "a note that is no JSON": lambda _: {names.sealed(f"{FOLDER}/about/9", b"[", names.MANIFEST): b"["},
}


@pytest.mark.parametrize("add", ADDED.values(), ids=ADDED)
def test_an_invalid_file_is_named_and_decides_nothing(add: Callable[[World], dict[str, bytes]]) -> None:
    world = World()
    world.seconds(2)
    added = add(world)
    world.bucket |= added
    list(world.archive.tidy(world.archive.catalog(), GENERATION, world.unix_ms, 1 << 40))
    replay = world.replay()
    generation = replay._archive.catalog().choose(Target()).generation
    assert hash_of(replay.restore("restored", generation, Target())) == world.hash
    replay._archive.catalog()
    assert added.keys() & replay._archive.damaged.keys()
    assert not replay._archive.catalog().histories[GENERATION].unread_about


@pytest.mark.parametrize("is_one_piece", [False, True])
def test_a_few_small_files_fill_no_disk(*, is_one_piece: bool) -> None:
    world, zeros = World(), zstd.compress(bytes(1 << 20))
    world.seconds(2)
    pieces = [names.sealed(f"{FOLDER}/pieces/1-{0 if is_one_piece else at}", zeros, names.PLAIN) for at in range(9)]
    size = 1 << 20 if is_one_piece else 1
    files = [{"name": f"x{at}", "size": size, "pieces": [each.rpartition("/")[2]]} for at, each in enumerate(pieces)]
    world.bucket |= dict.fromkeys(pieces, zeros)
    world.bucket |= last_copy(world, lambda data: json.dumps(json.loads(data) | {"files": files}).encode())
    replay, history = world.replay(), world.history()
    with pytest.raises(FileDamaged, match="copies/"):
        replay._fetch("restored", history, history.copies[-1])
    assert not any(replay._disk.open(f"restored/{name}").size() for name in replay._disk.list("restored"))


def test_a_large_directory_of_a_zip_is_not_parsed() -> None:
    world, file = World(), io.BytesIO()
    with zipfile.ZipFile(file, "w") as zipped_file:
        for number in range(100):
            zipped_file.writestr(f"{number:030000}", b"")
    world.bucket |= (added := whole_log(world, file.getvalue(), names.MERGED[0]))
    with mock.patch.object(zipfile.ZipInfo, "_decodeExtra") as parsed:
        assert added.keys() <= world.history().damaged.keys()
    assert not parsed.called


def test_a_file_for_the_most_recipients_is_read() -> None:
    others = [str(pyrage.x25519.Identity.generate().to_public()) for _ in range(RECIPIENTS_MAX - 1)]
    world = World(str(KEY.to_public()), *others)
    world.seconds(20)
    assert hash_of(world.restore()) == world.hash


def test_notes_that_are_all_cut_leave_the_keep_unknown() -> None:
    world = World()
    world.archive.write_about(world.history(), About(keep_ms=1 << 40))
    for name in [name for name in world.bucket if "/about/" in name]:
        world.bucket[name] = b""
    with pytest.raises(ArchiveError, match="has 0 bytes"):
        world.tidy(keep_ms=1)


@pytest.mark.parametrize("kind", ["late", "cut", "refuted"])
def test_a_note_that_refuses_the_end_does_so_also_if_it_is_cut(kind: NoteKind) -> None:
    world = World()
    world.bucket[world.archive.write_note(GENERATION, kind, world.point.index + (kind != "refuted"))] = b""
    with pytest.raises(ArchiveError):
        world.history().check_seen() if kind == "late" else world.restore()


def test_verify_passes_an_added_file_and_asks_only_once_for_a_damaged_one() -> None:
    world = World()
    (log,) = world.seconds(1)
    world.copy()
    world.seconds(1)
    world.archive.write_about(world.history(), About(keep_ms=1 << 40))
    world.bucket[added := f"{FOLDER}/pieces/000000000001-abcdef-7-00000000.zst"] = world.bucket[log.name] = b""
    assert [world.history().misses(name) for name in (added, log.name)] == [False, True]
    assert not world.history().misses(f"{FOLDER}/cut/9-0-00000000.json")
    error = ArchiveError("damaged")
    assert "is asked" in str(_with_alarm(error, world.archive, GENERATION))
    (note,) = world.history().notes("damaged")
    world.archive.delete(note)
    world.archive.write_about(world.history(), About(keep_ms=1 << 40, served=(note.number,)))
    assert "has made" in str(_with_alarm(error, world.archive, GENERATION))
    assert not world.history().notes("damaged")


def test_only_a_valid_manifest_asks_for_room() -> None:
    world = World()
    world.seconds(2)
    world.bucket |= last_copy(world, lambda data: re.sub(rb'"size":\d+', b'"size":8000000', data))
    replay, history = world.replay(), world.history()
    for copy, error in zip(history.copies, (DiskFailed, FileDamaged), strict=True):
        with mock.patch.object(replay._disk, "free_bytes", return_value=0), pytest.raises(error):
            replay._fetch("restored", history, copy)


def test_a_file_that_age_cannot_read_is_damaged_and_not_of_another_key() -> None:
    world = World(str(KEY.to_public()))
    world.seconds(2)
    world.bucket |= whole_log(world, b"text", names.ENCRYPTED)
    list(world.archive.tidy(world.archive.catalog(), GENERATION, world.unix_ms, 1 << 40))
    assert hash_of(world.restore()) == world.hash


NUMBERS = st.integers(0, 5).map(str) | st.text("0123456789٣", min_size=1, max_size=22)
POINTS = st.builds("{}-t{}-r{}-{}{}".format, NUMBERS, NUMBERS, NUMBERS, NUMBERS, st.sampled_from(["", "d1", "d2"]))
STEMS = st.one_of(
    st.builds("log/{}-{}".format, NUMBERS, POINTS),
    st.builds("copies/{}-{}".format, POINTS, NUMBERS),
    st.builds("{}/{}".format, st.sampled_from(["about", "seen", "wanted"]), NUMBERS),
    st.builds("pieces/{}-ab".format, NUMBERS),
    st.text(),
)
VALUES = st.recursive(
    st.integers() | st.text(max_size=3),
    lambda inner: (
        st.lists(inner, max_size=6)
        | st.dictionaries(st.sampled_from(["hash", "files", "name", "size", "pieces", "lineage", "keep_ms"]), inner)
    ),
)
CONTENTS = st.binary() | VALUES.map(lambda value: str(value).replace("'", '"').encode(errors="replace"))
SUFFIXES = st.sampled_from([names.PLAIN, names.ENCRYPTED, names.MANIFEST, *names.MERGED])


@pytest.mark.long
@given(st.lists(st.tuples(STEMS, CONTENTS | CONTENTS.map(zstd.compress), SUFFIXES), max_size=4))
def test_any_names_and_contents_give_the_right_store_or_a_refusal(files: list[tuple[str, bytes, str]]) -> None:
    world = World()
    world.seconds(2)
    for stem, data, suffix in files:
        world.bucket[names.sealed(f"{FOLDER}/{stem.encode(errors='replace').decode()}", data, suffix)] = data
    catalog = world.archive.catalog()
    assert all(catalog.title(history) and point_text(history.end) for _, history in catalog.tree())
    with contextlib.suppress(ArchiveError):
        assert hash_of(world.restore()) == world.hash


@pytest.mark.parametrize("answered", [(1,), (2,), ()])
def test_a_late_request_is_sent_again_and_ends_at_its_deadline(
    monkeypatch: pytest.MonkeyPatch, answered: tuple[int, ...]
) -> None:
    monkeypatch.setattr(bucket, "LATE_S", 0.3 if answered else 0.01)
    monkeypatch.setattr(bucket, "DEADLINE_FACTOR", 200 if answered else 6)
    numbers, ended = itertools.count(1), threading.Event()

    def request() -> int:
        number = next(numbers)
        return number if number in answered else ended.wait()

    with contextlib.nullcontext() if answered else pytest.raises(TimeoutError, match="no answer within"):
        assert (bucket.within_deadline(request, 0),) == answered
    ended.set()


def test_a_large_upload_is_repeated_soon_unless_the_link_is_slow(monkeypatch: pytest.MonkeyPatch) -> None:
    store, answers = ObjectStore("memory:///"), mock.Mock()
    monkeypatch.setattr(bucket, "queue", mock.MagicMock(SimpleQueue=lambda: answers, Empty=KeyError))
    monkeypatch.setattr(bucket, "time", mock.Mock(monotonic=itertools.count(step=16).__next__))
    for _ in range(2):
        store.put("file", bytes(4_000_000))
    assert [round(call.kwargs["timeout"], 1) for call in answers.get.call_args_list] == [2.3, 17.5]


class MaintenancePage(BaseHTTPRequestHandler):
    """What an ingress answers while its backend is away."""

    def do_GET(self) -> None:
        page = b"<html><body>Back soon</body></html>"
        self.send_response(200)
        self.send_header("Content-Length", str(len(page)))
        self.send_header("ETag", "1")
        self.end_headers()
        self.wfile.write(page)

    def do_PUT(self) -> None:
        self.do_GET()


@pytest.mark.parametrize(("key_id", "reason"), [("id", "may be a web page"), ("id\n", "look for a line break")])
def test_a_web_page_is_no_empty_bucket_and_a_bad_variable_no_silence(
    monkeypatch: pytest.MonkeyPatch, key_id: str, reason: str
) -> None:
    with ThreadingHTTPServer(("127.0.0.1", 0), MaintenancePage) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        settings = {"ENDPOINT_URL": f"http://127.0.0.1:{server.server_port}", "ALLOW_HTTP": "true", "TIMEOUT": "60s"}
        for name, value in (settings | {"ACCESS_KEY_ID": key_id, "SECRET_ACCESS_KEY": "secret"}).items():
            monkeypatch.setenv(f"AWS_{name}", value)
        with capture_logs() as logs:
            found = reason_not_to_found(BackupConfig(url="s3://bucket", restore_at_start=True), ClusterId(1), Path())
        assert found == NOT_CHECKED
        assert reason in logs[0]["reason"]
        server.shutdown()


def test_a_missing_folder_is_a_first_start_unless_a_volume_can_be_missing(tmp_path: Path) -> None:
    def reason(folder: str) -> str:
        return reason_not_to_found(BackupConfig(url=(tmp_path / folder).as_uri()), ClusterId(1), tmp_path / "mnt/data")

    (tmp_path / "mnt/data").mkdir(parents=True)
    (tmp_path / "other").touch()
    assert [reason(each) for each in ("backup", "mnt/backup", "mnt/a/backup")] == ["", NOT_CHECKED, NOT_CHECKED]


@pytest.mark.parametrize("answers", [True, False])
def test_a_node_founds_no_cluster_before_the_bucket_is_listed(answers: bool) -> None:
    world, ended = World(), threading.Event()

    def listed(prefix: str) -> dict[str, bucket.Stored]:
        if not answers or prefix == names.FORMAT_DIR:
            ended.wait(0.6 if answers else None)
        return world.bucket.list(prefix)

    with mock.patch.multiple(backup_check, ANSWER_TIMEOUT_S=0.5, _open=lambda _config: mock.Mock(list=listed)):
        reason = reason_not_to_found(BackupConfig(url="s3://bucket"), ClusterId(1), Path(), can_be_repeated=not answers)
    assert "has a history" in reason if answers else reason == NOT_CHECKED
    ended.set()


@pytest.mark.parametrize("variable", ["GOOGLE_APPLICATION_CREDENTIALS", "GOOGLE_SERVICE_ACCOUNT_KEY"])
def test_a_key_in_the_wrong_place_is_in_no_error(monkeypatch: pytest.MonkeyPatch, variable: str) -> None:
    monkeypatch.setenv(variable, json.dumps(json.dumps({"private_key": "MIIEvQ" + "SECRET"})))
    with pytest.raises(bucket.BucketFailed, match=variable) as raised:
        bucket.open_bucket("gs://bucket")
    assert "MIIEvQ" not in "".join(traceback.format_exception(raised.value))


@pytest.mark.parametrize("secret", ["correcthorse", "1234567890"])
def test_a_secret_that_does_not_look_random_is_in_no_error(monkeypatch: pytest.MonkeyPatch, secret: str) -> None:
    monkeypatch.setenv("AWS_ACCESS_KEY_ID", secret)
    monkeypatch.setattr(Path, "open", mock.Mock(side_effect=OSError(f"unknown key {secret}")))
    with pytest.raises(bucket.BucketFailed, match=r"unknown key \$AWS_ACCESS_KEY_ID"):
        bucket.Directory(Path()).get("file")


@pytest.mark.parametrize("answer", [FileNotFoundError(), itertools.repeat(b"<html>")])
def test_a_listed_file_that_is_not_delivered_is_an_outage_and_no_damage(answer: object) -> None:
    world = World()
    with mock.patch.object(world.bucket, "get", side_effect=answer), pytest.raises(bucket.BucketFailed, match="listed"):
        Archive(world.bucket).catalog()


@pytest.mark.parametrize("code", [errno.EACCES, errno.EIO])
def test_a_file_that_a_directory_refuses_is_only_that_file(tmp_path: Path, code: int) -> None:
    with mock.patch.object(Path, "open", side_effect=OSError(code, "refused")), pytest.raises(FileNotFoundError):
        bucket.Directory(tmp_path).get("file")


def test_one_listed_file_that_is_never_delivered_prevents_no_restore_without_it() -> None:
    world = World()
    lost, get = world.history().copies[0].name, world.bucket.get
    world.seconds(1)
    world.copy()
    with mock.patch.object(world.bucket, "get", side_effect=lambda name: get(name + "?" * (name == lost))):
        assert hash_of(world.restore()) == world.hash


def test_the_end_is_refused_if_the_copy_after_a_gap_is_damaged() -> None:
    world = World()
    world.unix_ms += 1000
    world.put(b"not", b"archived")
    world.archived += 1
    world.copy()
    name = world.history().copies[-1].name
    world.bucket[name] = world.bucket[name][::-1]
    with pytest.raises(ArchiveError, match="does not match the checksum"):
        world.restore()


@pytest.mark.parametrize(
    ("left", "copied", "has_had_data"), [("about", 5, True), ("about", 0, False), ("seen", 5, True)]
)
def test_notes_alone_show_that_a_backup_has_had_data(left: str, copied: int, *, has_had_data: bool) -> None:
    world = World()
    world.describe(1, copied=copied)
    world.archive.write_note(GENERATION, "seen", 1)
    for name in [name for name in world.bucket if f"/{left}/" not in name]:
        del world.bucket[name]
    assert bool(clusters_of(world.bucket)) == has_had_data


@pytest.mark.parametrize("kind", ["fuse.rclone", "fuse", "fuse.fuse-overlayfs", "fuseblk", "nfs4"])
def test_no_node_restores_or_founds_by_a_listing_that_can_be_old(
    kind: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    device, mounts = tmp_path.stat().st_dev, tmp_path / "mountinfo"
    lines = [f"1 0 {os.major(device)}:{os.minor(device)} / /a rw - {kind} x rw", "2 1 999:9 / /b rw - fuse.sshfs x rw"]
    mounts.write_text("\n".join(lines))
    monkeypatch.setattr("backup.bucket.MOUNTS", mounts)
    reason = reason_not_to_found(BackupConfig(url=tmp_path.as_uri(), restore_at_start=True), ClusterId(1), Path())
    assert reason == (NOT_CHECKED if kind in ("fuse.rclone", "fuse") else "")


@pytest.mark.parametrize("call", ["_write", "_read", "_described", "_top_folders"])
def test_directory_repeats_a_call_that_hangs(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, call: str) -> None:
    directory, ended, name = Directory(tmp_path), threading.Event(), f"{GENERATION.folder}/log/file"
    real, calls = getattr(directory, call), itertools.count()
    monkeypatch.setattr(directory, call, lambda *arguments: real(*arguments) if next(calls) else ended.wait())
    (tmp_path / "v1/old.bak").mkdir(parents=True)
    (tmp_path / "v1/old.bak/file").touch()
    directory.put(name, b"x")
    assert (list(directory.list("")), directory.get(name)) == ([name], b"x")
    ended.set()


KEPT = [f"{FOLDER}/about/1", f"{FOLDER}/log/1", f"{FOLDER}/log/3", f"{FOLDER}/pieces/1", "v1/probe"]


@contextlib.contextmanager
def s3_with(monkeypatch: pytest.MonkeyPatch, files: list[str], *, web_page_for: str = "") -> Iterator[ObjectStore]:
    """Yield a store whose server lists these files in one page, and nothing in the folder `web_page_for`."""

    class Listing(MaintenancePage):
        def do_GET(self) -> None:
            query = dict(parse_qsl(urlsplit(self.path).query))
            prefix, rest = query["prefix"], "<Size>1</Size><LastModified>2027-01-01T00:00:00Z</LastModified>"
            keys = sorted(f"prefix/{name}" for name in files if prefix != f"prefix/{web_page_for}/")
            rows = {}
            for key in (key for key in keys if key.startswith(prefix) and key > query.get("start-after", "")):
                child, slash, _ = key.removeprefix(prefix).partition("/")
                if slash and "delimiter" in query:
                    rows[f"<CommonPrefixes><Prefix>{prefix}{child}/</Prefix></CommonPrefixes>"] = 1
                else:
                    rows[f"<Contents><Key>{key}</Key>{rest}</Contents>"] = 0
            self.send_response(200)
            self.end_headers()
            self.wfile.write(f"<ListBucketResult>{''.join(sorted(rows, key=rows.get))}</ListBucketResult>".encode())

    with ThreadingHTTPServer(("127.0.0.1", 0), Listing) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        settings = {"ENDPOINT_URL": f"http://127.0.0.1:{server.server_port}", "ALLOW_HTTP": "true", "TIMEOUT": "60s"}
        for name, value in (settings | {"ACCESS_KEY_ID": "id", "SECRET_ACCESS_KEY": "secret"}).items():
            monkeypatch.setenv(f"AWS_{name}", value)
        try:
            yield ObjectStore("s3://bucket/prefix")
        finally:
            server.shutdown()


@pytest.mark.parametrize("folder", ["v1", FOLDER.rpartition("/")[0], FOLDER, f"{FOLDER}/log"])
@pytest.mark.parametrize("odd", ["/x", "../x", "\tx", "2a//x", "a/./x", "a/Icon\tx"])
def test_object_that_the_library_cannot_list_hides_no_file(
    monkeypatch: pytest.MonkeyPatch, folder: str, odd: str
) -> None:
    with s3_with(monkeypatch, [*KEPT, f"{folder}/{odd}"]) as store:
        assert [list(store.list(prefix)) for prefix in ("", "v1", FOLDER)] == [KEPT, KEPT, KEPT[:-1]]


@pytest.mark.parametrize(
    ("added", "web_page_for", "reason"),
    [
        ([f"{FOLDER}/log/2\tx"], "", r"log/2\\tx.*until that object is deleted"),
        (["v1/a//x", *(f"v1/{number}" for number in range(bucket.PAGE_FILES))], "", "v1/a//x.*until that object"),
        ([f"{FOLDER}/a//x"], f"{FOLDER}/log", "/a//x"),
    ],
    ids=["control character among the files", "several pages", "web page"],
)
def test_listing_around_such_an_object_is_whole_or_names_it(
    monkeypatch: pytest.MonkeyPatch, added: list[str], web_page_for: str, reason: str
) -> None:
    refusal = pytest.raises(bucket.BucketFailed, match=reason)
    with s3_with(monkeypatch, KEPT + added, web_page_for=web_page_for) as store, refusal:
        store.list("v1")


def test_listing_begins_again_on_a_new_connection_beside_a_page_that_hangs(monkeypatch: pytest.MonkeyPatch) -> None:
    store, ended = ObjectStore("memory:///"), threading.Event()

    def pages(*_arguments: object, is_first: bool = False, **_options: object) -> Iterator[object]:
        for path in "ab":
            yield [{"path": path, "size": 1, "last_modified": datetime.now(UTC)}]
            ended.wait(None if is_first else 0)

    monkeypatch.setattr("backup.bucket.PAGE_BYTES", 0)
    dead = SimpleNamespace(list=lambda *_arguments, **_options: pages(is_first=True))
    monkeypatch.setattr(store, "_store", dead)
    monkeypatch.setattr(store, "_connect", lambda: SimpleNamespace(list=pages))
    assert list(store.list("v1")) == ["a", "b"]
    ended.set()


def test_listing_that_ends_after_its_first_page_is_continued(monkeypatch: pytest.MonkeyPatch) -> None:
    store, paths = ObjectStore("memory:///"), [f"v1/{number:04}" for number in range(2500)]

    def first_page(_prefix: str, offset: str | None, chunk_size: int) -> Iterator[object]:
        later = [path for path in paths if path > (offset or "")][:chunk_size]
        yield [{"path": path, "size": 1, "last_modified": datetime.now(UTC)} for path in later]

    monkeypatch.setattr(store, "_store", SimpleNamespace(list=first_page))
    assert list(store.list("v1")) == paths


def test_only_one_founder_has_a_claim_until_that_is_old(tmp_path: Path) -> None:
    place = bucket.Directory(tmp_path)
    assert [claim_founding(place), claim_founding(place)] == [True, False]
    for name in place.list(names.FORMAT_DIR):
        os.utime(tmp_path / name, (0, 0))
    assert claim_founding(place)


@pytest.mark.parametrize(("data", "suffix"), [(b"", names.PLAIN), (b"x", names.ENCRYPTED), (b"x", names.MERGED[0])])
def test_a_right_seal_without_entries_decides_nothing(data: bytes, suffix: str) -> None:
    world = World()
    end = world.history().end
    world.bucket.put(names.sealed(f"{world.generation.folder}/log/800-900-t1-r800-1", data, suffix), data)
    assert (world.history().end, world.history().is_forked) == (end, False)


def test_init_refuses_credentials_that_cannot_read(tmp_path: Path) -> None:
    with mock.patch.object(bucket.Directory, "get", side_effect=FileNotFoundError), pytest.raises(ConfigError):
        check_unused(tmp_path.as_uri())
    check_unused(tmp_path.as_uri())


@pytest.mark.parametrize("hangs", ["one manifest", "that once", "all files"])
def test_manifest_that_never_gets_an_answer_is_unreadable_while_other_files_do(hangs: str) -> None:
    world = World()
    world.seconds(1)
    world.copy()
    world.seconds(1)
    old, asked = world.history().copies[0].name, []

    def get(name: str) -> bytes:
        asked.append(name)
        if hangs == "all files" or (name == old and (hangs == "one manifest" or asked.count(old) == 1)):
            with bucket._failing(name):
                raise TimeoutError
        return world.bucket[name]

    replay = world.replay()
    with (
        mock.patch.object(world.bucket, "get", get),
        pytest.raises(bucket.BucketFailed) if hangs == "all files" else contextlib.nullcontext(),
    ):
        assert [hash_of(replay.restore("restored", GENERATION, Target())) for _ in range(2)] == [world.hash] * 2
    assert list(replay._archive.damaged) == [old] * (hangs == "one manifest")
    assert asked.count(old) <= 3, "no later listing waits for it"
