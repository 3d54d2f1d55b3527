"""An invalid file counts as an absent one, whatever its name: no answer changes, nor what the retention keeps."""

import random
import re
from collections.abc import Callable
from functools import cache

import pytest
from test_archive import HOUR_MS, World, hash_of

from backup import names
from backup.archive import Archive, clusters_of
from backup.catalog import ArchiveError, Target
from backup.clocks import misleading
from backup.names import Copy, LogFile, Point
from commands.backup import _as_json
from protocol.timeline import Origin
from testing.simulator.storage.faulty_bucket import MemoryBucket

KEEP_MS = 3 * HOUR_MS


@cache
def valid() -> World:
    """Return two generations with merged files, files that are due, a doubt and a gap. No test changes them."""
    world = World()
    world.describe(KEEP_MS)
    world.seconds(2, HOUR_MS)
    world.branch(Origin.RECOVERY, KEEP_MS)
    world.measure(0)
    for hours in range(3):
        world.seconds(3, HOUR_MS // 2)
        if hours == 0:
            world.tidy()
        elif hours == 1:
            world.bucket.delete(world.seconds(2)[0].name)
        world.copy()
    world.is_doubtful = True
    world.seconds(1)
    world.is_doubtful = False
    world.seconds(2)
    world.measure(0)
    world.describe(KEEP_MS)
    return world


def junk_like(name: str, rng: random.Random) -> tuple[str, bytes]:
    """Return an invalid file whose name is that of a valid one, with some numbers changed."""

    def changed(number: re.Match[str]) -> str:
        step = rng.choice((0, 0, 0, 0, 1, 2, -1, -2, 1000, -HOUR_MS))
        return f"{max(int(number[0]) + step, 0):0{len(number[0])}}"

    stem, _, tail = name.rsplit("-", 2)
    root, cluster, generation, kind, rest = stem.split("/")
    rest = re.sub(r"^\d+" if kind == "pieces" else r"\d+", changed, rest)
    suffix = tail[8:]
    if kind in ("log", "pieces"):
        suffix = rng.choice((names.PLAIN, names.PLAIN, names.ENCRYPTED, *names.MERGED * (kind == "log")))
    elif kind == "about":
        kind = rng.choice(("about",) * 8 + ("seen", "cut", "late", "refuted", "withdrawn", "wanted"))
    stem = f"{root}/{cluster}/{int(generation) + rng.choice((0,) * 8 + (1, -1))}/{kind}/{rest}"
    data = rng.randbytes(rng.choice((2, 40)))
    return names.sealed(stem, data, suffix), rng.choice((data, data[::-1], data[::-1], data[1:], b""))


def with_files(added: dict[str, bytes]) -> World:
    """Return a world that reads the valid files, and those that were added a day later."""
    source, world = valid(), World()
    world.bucket = MemoryBucket(lambda: world.now_ms)
    for name, stored in source.bucket.list("").items():
        world.unix_ms = stored.unix_ms
        world.bucket.put(name, source.bucket[name])
    world.unix_ms = source.now_ms + 24 * HOUR_MS
    for name, data in added.items():
        world.bucket.put(name, data)
    world.archive, world.generation, world.unix_ms = Archive(world.bucket), source.generation, source.unix_ms
    return world


def outcome(ask: Callable[[], object]) -> object:
    try:
        return ask()
    except ArchiveError:
        return "refused"


def restored(world: World, target: Target) -> object:
    replay = world.replay()
    history = replay._archive.catalog().choose(target)
    if target.is_end:
        history.check_seen()
    store = replay.restore("restored", history.generation, target)
    point = Point.of(store.state())
    return point, hash_of(store), target.unix_ms and misleading(history, target.unix_ms, point, point)


def answers(added: dict[str, bytes]) -> dict[str, object]:
    world, end = with_files(added), valid().point
    catalog = world.archive.catalog()
    found: dict[str, object] = {
        "clusters": clusters_of(world.bucket),
        "encrypted": world.archive.find_encrypted(catalog),
        "list": [_as_json(catalog, each) | {"damaged": None, "bytes": None} for _, each in catalog.tree()],
        "points": [each.points for each in catalog.with_data()],
    }
    targets = [Target(revision=revision) for revision in range(2, end.revision + 1, 3)]
    targets += [Target(unix_ms=end.unix_ms - back_ms) for back_ms in (500, 2500, HOUR_MS, 3 * HOUR_MS, 4 * HOUR_MS)]
    found |= {str(target): outcome(lambda to=target: restored(world, to)) for target in targets}
    found["end"] = outcome(lambda: restored(world, Target()))
    found["tidy"] = outcome(lambda: world.tidy(KEEP_MS))
    return found | {"kept": sorted(world.bucket.keys() - added.keys())}


@cache
def answers_without_junk() -> dict[str, object]:
    found = answers({})
    assert "refused" not in (found["end"], found["tidy"])
    assert set(valid().bucket) - set(found["kept"]), "the retention has work"
    return found


def can_be_last(name: str) -> bool:
    """Return whether a file can be what is left of the last upload. Nothing tells that from junk."""
    generation, file = names.parse(name) or (None, None)
    end = file.last if isinstance(file, LogFile) else file.point if isinstance(file, Copy) else None
    return end is not None and (generation > valid().generation or end > valid().point)


@pytest.mark.parametrize("seed", [*range(8), *(pytest.param(each, marks=pytest.mark.long) for each in range(8, 300))])
def test_junk_changes_no_answer_and_nothing_that_is_kept(seed: int) -> None:
    rng, files = random.Random(seed), sorted(valid().bucket)
    added = dict(junk_like(rng.choice(files), rng) for _ in range(rng.choice((3, 10, 40))))
    added = {name: data for name, data in added.items() if name not in files}
    found, expected = answers(added), answers_without_junk()
    if found["end"] == "refused" and any(map(can_be_last, added)):
        found["end"] = expected["end"]
    assert found == expected


def test_junk_notes_with_the_next_numbers_change_nothing() -> None:
    last = valid().history().notes("about")[-1].number
    added = {f"{valid().generation.folder}/about/{last + step}-4-00000000.json": b"junk" for step in (1, 2)}
    assert answers(added) == answers_without_junk()


def test_copy_takes_no_junk_for_a_piece_of_an_earlier_attempt() -> None:
    world = World()
    world.seconds(1)
    before = set(world.bucket)
    world.copy()
    for name in set(world.bucket) - before:
        size = len(world.bucket.pop(name))
        if "/pieces/" in name:
            world.bucket.put(f"{name.rsplit('-', 1)[0]}-00000000{names.PLAIN}", bytes(size))
    world.archive = Archive(world.bucket)
    world.copy()
    assert world.replay().verify(world.generation) == world.point
