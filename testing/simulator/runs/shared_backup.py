"""Run one seed in which several clusters write to one bucket, while clocks jump and files are added and lost.

The rules: a time or a revision restores exactly or is refused; no branch is chosen unasked; a file is deleted only by
its own timeline or a descendant, and only when that is older than its `keep`.
"""

import random
from collections.abc import Sequence
from contextlib import closing, suppress
from dataclasses import replace
from functools import partial
from typing import Final

from actors.backup.actor import BackupActor
from actors.backup.pace import Pace
from actors.runtime.actor import Actor
from backup import names
from backup.archive import Archive
from backup.catalog import ArchiveError, History, Target
from backup.replay import Replay
from config.backup import BackupConfig
from storage.mvcc.records import KV, KV_END
from testing.simulator.cluster.machine import Machine
from testing.simulator.cluster.timeline_world import TimelineWorld
from testing.simulator.runs.backup import NO_FALSE_ALARM
from testing.simulator.runs.failures import SimulationFailed
from testing.simulator.runs.options import Options
from testing.simulator.runs.report import Report, reporting
from testing.simulator.runs.status_lines import Show
from testing.simulator.runs.timelines import run_timeline_seed
from testing.simulator.storage.faulty_bucket import MemoryBucket
from testing.simulator.storage.memory_engine import SimEngine
from testing.simulator.storage.power_cut_disk import SimDisk

EXACT: Final = "an answer is exact or refused"
KEPT: Final = "a kept moment loses no part"
NOT_CHOSEN: Final = "no branch is chosen unasked"
YEAR_MS: Final = 365 * 86_400_000
CLOCK_ERRORS_MS: Final = (YEAR_MS, YEAR_MS, -YEAR_MS, 3 * 3_600_000, -600_000)
WRONG_CLOCK_TIMEOUTS_MAX: Final = 3
SLACK_MS: Final = 1000
"""A leader whose own clock is wrong knows the others only within the delay of their pings."""
KEEPS: Final = ("3s", "8s", "30d")


class SharedBucket(MemoryBucket):
    """The files of all clusters of a world, with the accidents and the rules."""

    def __init__(self, world: TimelineWorld) -> None:
        super().__init__(world.unix_ms)
        self._world, self._rng = world, world.rng("shared backup")
        self._archive = Archive(self)
        self._keeps: dict[int, str] = {}
        """By timeline."""
        # While clocks jump nothing is deleted, and with lost files not all rules can be checked.
        self._kinds = ("added", *self._rng.choice(((), ("clock", "clocks"), ("clock", "clocks", "lost"))))
        self._is_spoiled = False
        """A file was lost, so moments can be missing for that reason."""
        self.deleter = 0
        """The timeline of the actor that has made the last request."""
        world.actor_factory.make_backup = self._make_actor
        world.at(1, self._disturb)

    def _make_actor(self, node: Machine, arguments: dict[str, object]) -> Actor:
        world, timeout_ms = self._world, self._world.timeout_us // 1000
        site = next(each for each in (*world.sites, *world.copies) if each.node is node)
        config = BackupConfig(url="s3://shared", keep=self._keeps.setdefault(site.timeline, self._rng.choice(KEEPS)))
        pace = Pace(
            log_ms=timeout_ms // 2, tidy_ms=timeout_ms, retry_ms_max=timeout_ms, copy_entries=8, files_per_merge=3
        )
        archive, disk = Archive(_Connection(self, site.timeline)), node.faulty_disk
        return BackupActor(world.cluster, node.member, config, archive, disk, partial(SimEngine, disk), arguments, pace)

    def _disturb(self) -> None:
        world, rng = self._world, self._rng
        world.at(world.now_us + rng.randrange(1, 4 * world.timeout_us), self._disturb)
        kind, name = rng.choice(self._kinds), rng.choice(sorted(self) or [""])
        if not name or world.logs.configurations.latest(world.sites[0].node.name).generation == 0:
            return
        world.counts[f"fault_backup_{kind}"] += 1
        self._is_spoiled |= kind == "lost"
        if kind == "lost":
            del self[name]
        elif kind == "added":
            stem = f"{name.rsplit('/', 2)[0]}/log/{rng.randint(1, 9)}-{rng.randint(9, 99)}-t{rng.randint(1, 9)}-r9-1"
            self[f"{stem}-{rng.randint(0, 1)}-00000000{names.PLAIN}"] = b""
        else:
            error_ms = rng.choice(CLOCK_ERRORS_MS)
            for node in world.nodes if kind == "clocks" else rng.sample(world.nodes, 1):
                node.wall_clock_error_ms = error_ms
                lasts_us = rng.randrange(WRONG_CLOCK_TIMEOUTS_MAX * world.timeout_us)
                world.at(world.now_us + lasts_us, setattr, node, "wall_clock_error_ms", 0)

    def delete(self, name: str) -> None:
        parsed = names.parse(name)
        history = self._archive.catalog().histories.get(parsed[0]) if parsed is not None and name in self else None
        is_last_note = history is not None and "/about/" in name and history.spans and len(history.notes("about")) == 1
        if is_last_note and not self._is_spoiled:
            raise SimulationFailed(KEPT, f"{name} is deleted before the files whose `keep` it has")
        super().delete(name)
        if history is None or history.about is None or not history.about.lineage or self._is_spoiled:
            return
        timeline, after = history.about.lineage[-1].id, self._archive.catalog().histories.get(history.generation)
        if self.deleter not in (timeline, 0) and timeline not in self._lineage(self.deleter):
            raise SimulationFailed(KEPT, f"timeline {self.deleter:x} deletes {name}, and is no descendant")
        self._world.counts["backup_deleted_by_descendant"] += self.deleter != timeline
        since_ms = self.unix_ms() - history.about.keep_ms + SLACK_MS
        for key, (place, index) in self._world.logs.places.items():
            is_lost = _has(history, index) and (after is None or not _has(after, index))
            if place == timeline and is_lost and self._began_ms(key) > since_ms:
                raise SimulationFailed(KEPT, f"entry {index} of timeline {timeline:x} has needed {name}")

    def _lineage(self, timeline: int) -> list[int]:
        abouts = [each.about for each in self._archive.catalog().histories.values() if each.about is not None]
        lineages = [[int(each.id) for each in about.lineage] for about in abouts]
        return next((ids for ids in lineages if ids[-1:] == [timeline]), [])

    def _began_ms(self, key: bytes) -> int:
        call = self._world.history.calls[int(key[4:-1])]
        return self.unix_ms() - (self._world.now_us - call.begin_us) // 1000

    def _keys(self, history: History, to: Target) -> set[bytes] | None:
        """Return the keys of a moment; None if it is refused."""
        disk = SimDisk(random.Random(0))
        with suppress(ArchiveError):
            store = Replay(self._archive, disk, partial(SimEngine, disk)).restore("restored", history.generation, to)
            self._world.counts["backup_restores"] += 1
            with closing(store.engine) as engine:
                return {key[1:] for key in engine.scan_keys(KV, KV_END)}
        self._world.counts["backup_refusals"] += 1
        return None

    def check(self) -> None:
        """Ask each generation for its revisions and for times, and the whole backup for its end."""
        has_one_keep = len(set(self._keeps.values())) == 1  # a child misses what its running parent keeps less long
        if self._world.counts["log_backup_vanished"] and has_one_keep and not self._is_spoiled:
            raise SimulationFailed(NO_FALSE_ALARM, "a member has logged backup_vanished")
        catalog, ends = self._archive.catalog(), {}
        for history in catalog.with_data():
            last = history.spans[-1].last if history.spans else None
            keys = None if last is None else self._keys(history, Target(index=last.index))
            if last is not None and keys is not None and history.about is not None:
                ends[history] = keys
                self._check_moments(history, keys, last)
        self._world.counts["backup_generations"] += len(ends)
        with suppress(ArchiveError):
            chosen = catalog.choose(Target())
            self._world.counts["backup_chosen_of_several"] += len(ends) > 1
            for history, keys in ends.items() if chosen in ends and not self._is_spoiled else ():
                if not keys <= ends[chosen]:
                    raise SimulationFailed(NOT_CHOSEN, f"{chosen.generation} lacks keys of {history.generation}")

    def _check_moments(self, history: History, keys: set[bytes], last: names.Point) -> None:
        world, now_ms = self._world, self.unix_ms()
        ordered = sorted(keys, key=lambda key: world.logs.places[key][1])
        for revision in self._rng.sample(range(1, last.revision + 1), min(4, last.revision)):
            found = self._keys(history, Target(revision=revision))
            indexes = [[world.logs.places[key][1] for key in each] for each in (found or (), keys - (found or keys))]
            if found is not None and (
                len(found) != revision - 1 or max(indexes[0], default=0) > min(indexes[1], default=last.index)
            ):
                raise SimulationFailed(EXACT, f"revision {revision} of {history.generation} has {sorted(found)}")
        for key in self._rng.sample(ordered, min(8, len(ordered))):
            unix_ms = self._began_ms(key) + self._rng.randrange(2000)
            found = self._keys(history, Target(unix_ms=unix_ms, now_ms=now_ms))
            for each in keys if found is not None else ():
                call = world.acknowledged.get(each)
                ended_ms = now_ms if call is None else now_ms - (world.now_us - call.end_us) // 1000
                is_wrong = (
                    ended_ms < unix_ms - SLACK_MS
                    if each not in (found or ())
                    else self._began_ms(each) > unix_ms + SLACK_MS
                )
                if is_wrong:
                    raise SimulationFailed(
                        EXACT, f"{each!r} at {unix_ms} of {history.generation}: {sorted(found or ())}"
                    )


def _has(history: History, index: int) -> bool:
    return any(span.first.index <= index <= span.last.index for span in history.spans)


class _Connection:
    """The bucket as one actor uses it, which tells who deletes."""

    def __init__(self, bucket: SharedBucket, timeline: int) -> None:
        self._bucket, self._timeline = bucket, timeline
        self.list, self.get, self.put, self.time_of = bucket.list, bucket.get, bucket.put, bucket.time_of

    def delete(self, name: str) -> None:
        self._bucket.deleter = self._timeline
        self._bucket.delete(name)


def run_shared_backup_seed(
    seed: int, options: Options | None = None, *, show: Show | None = None, accidents: Sequence[str] = ()
) -> Report:
    """Run one seed, with these kinds of accidents if any are given, and return its report."""
    buckets: list[SharedBucket] = []
    worlds: list[TimelineWorld] = []

    def add_bucket(world: TimelineWorld) -> None:
        worlds.append(world)
        buckets.append(SharedBucket(world))

    report = run_timeline_seed(
        seed, replace(options or Options(), ticks=200), show=show, accidents=accidents, with_backup=add_bucket
    )
    if report.failure is None:
        with reporting(worlds[0], report):
            buckets[0].check()
    return report
