"""Fuzz target for a backup: a file of any name and content, with a valid checksum, is added to its bucket.

Checks: listing and tidying raise nothing, and a restore gives a store or an error with a text. Which store is not
checked, because a well-formed file is a forgery, which only a signature would show.
"""

from compression import zstd
from functools import cache, partial
from io import BytesIO
from random import Random
from typing import Final
from zipfile import ZipFile, ZipInfo

from backup import names
from backup.archive import Archive
from backup.catalog import Target, point_text
from backup.replay import Replay
from protocol.errors import NodeError
from protocol.timeline import TimelineId
from testing.fuzz.target_interface import FuzzedData, FuzzTarget, expect
from testing.simulator.storage.faulty_bucket import MemoryBucket
from testing.simulator.storage.memory_engine import SimEngine
from testing.simulator.storage.power_cut_disk import SimDisk
from testing.simulator.storage.recorder import GENERATION, START_MS, Recorder

SUFFIXES: Final = (names.PLAIN, names.MANIFEST, names.ENCRYPTED, *names.MERGED)
TARGETS: Final = (Target(), Target(revision=4), Target(unix_ms=START_MS + 2500))
FOLDER: Final = f"{GENERATION.folder}/"


@cache
def _files() -> dict[str, bytes]:
    """Return a valid backup with a file of each kind."""
    bucket, disk = MemoryBucket(), SimDisk(Random(1))
    recorder = Recorder(Archive(bucket), disk, partial(SimEngine, disk))
    recorder.lineage = (recorder.lineage[0]._replace(id=TimelineId(1 << 40 | 1)),)  # or no input could be replayed
    recorder.describe(1000)
    recorder.seconds(1)
    recorder.copy()
    recorder.seconds(3)
    list(recorder.archive.tidy(recorder.archive.catalog(), GENERATION, recorder.now_ms, 1 << 40, 3))
    return dict(bucket)


def run(data: bytes) -> None:
    """Run an input: the suffix, the moment to restore, and the file's name and content, with a line feed between."""
    fuzzed_data, bucket = FuzzedData(data), MemoryBucket()
    suffix, target = SUFFIXES[fuzzed_data.number(len(SUFFIXES))], TARGETS[fuzzed_data.number(len(TARGETS))]
    name, _, content = fuzzed_data.rest().partition(b"\n")
    stem = FOLDER + name.decode(errors="replace")
    content = zstd.compress(content) if suffix == names.PLAIN else content
    # It takes the place of a file with the same stem, or a restore would seldom read it.
    bucket |= {name: each for name, each in _files().items() if not name.startswith(f"{stem}-")}
    bucket[names.sealed(stem, content, suffix)] = content
    archive, disk = Archive(bucket), SimDisk(Random(1))
    catalog = archive.catalog()
    expect(all(catalog.title(each) and point_text(each.end) for _, each in catalog.tree()), "an empty title")
    try:
        Replay(archive, disk, partial(SimEngine, disk)).restore("store", catalog.choose(target).generation, target)
    except NodeError as refused:
        expect(str(refused), "an error without a text")
    list(archive.tidy(archive.catalog(), GENERATION, START_MS + 10_000, 1000, 2))


def seeds() -> list[bytes]:
    """Return each valid file but the pieces, which are RocksDB's to check; and a zip archive of something else."""
    other = BytesIO()
    with ZipFile(other, "w") as zipped:
        zipped.writestr(ZipInfo("../x"), b"x")
    found: list[bytes] = []
    for name, content in _files().items():
        stem, _, tail = name.removeprefix(FOLDER).rsplit("-", 2)
        suffix = tail[8:]
        contents = [zstd.decompress(content) if suffix == names.PLAIN else content]
        for each in (*contents, other.getvalue()) if "/pieces/" not in name else ():
            found.append(bytes((SUFFIXES.index(suffix), len(found) % len(TARGETS))) + f"{stem}\n".encode() + each)
    return found


BACKUP: Final = FuzzTarget(
    "backup",
    "names, manifests, notes and log files in a bucket",
    run,
    seeds,
    (b"log/", b"copies/", b"about/", b"seen/", b"wanted/", b"d1", b"9" * 14, b'"lineage":', b"[]", b"-1", b"\x94"),
)
