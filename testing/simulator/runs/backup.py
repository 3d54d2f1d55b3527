"""Run one seed of another mode with a backup into a bucket that fails, delays and repeats.

The rules: every restorable entry and revision restores to what the cluster had; a deletion takes no moment that is to
be kept; the metrics claim only what is restorable; after the faults the backup has everything, and then stays quiet.
"""

import random
from contextlib import closing
from dataclasses import replace
from functools import partial
from typing import Final

from actors.backup.actor import BackupActor
from actors.backup.pace import Pace
from actors.runtime.actor import Actor
from backup.archive import Archive
from backup.catalog import ArchiveError, History, Target
from backup.replay import Replay
from backup.witnesses import is_check
from config.backup import BackupConfig
from protocol.documents.status import BackupProgress
from protocol.entries import has_doubtful_time, time_of
from protocol.message import Message
from protocol.messages.raft_backup import BACKUP, BackupReported
from storage.mvcc.records import KV, key_value_bytes
from storage.mvcc.store import MvccStore
from storage.mvcc.values import with_value
from storage.snapshot_dirs import SNAPSHOT_DIR
from testing.simulator.checks.compared_store_rows import compared_rows
from testing.simulator.checks.log_replay import Replay as ModelReplay
from testing.simulator.cluster.actor_process import Process
from testing.simulator.cluster.machine import Machine
from testing.simulator.cluster.network import NO_NETWORK_FAULTS
from testing.simulator.cluster.settings import draw_config, draw_extreme_settings
from testing.simulator.cluster.world import World
from testing.simulator.faults.plan import FaultPlan
from testing.simulator.runs import repair
from testing.simulator.runs.auth import run_auth_seed
from testing.simulator.runs.failures import SimulationFailed
from testing.simulator.runs.leases import run_lease_seed
from testing.simulator.runs.options import Options
from testing.simulator.runs.phases import LIVE_WITHIN_TIMEOUTS, run_seed, time_limit_us
from testing.simulator.runs.repair import run_repair_seed
from testing.simulator.runs.report import Report, reporting
from testing.simulator.runs.status_lines import Show
from testing.simulator.storage.faulty_bucket import BucketFaults, FaultyBucket, MemoryBucket
from testing.simulator.storage.memory_engine import SimEngine
from testing.simulator.storage.power_cut_disk import SimDisk

STORIES: Final = (run_seed, run_lease_seed, run_auth_seed, run_repair_seed)
NO_FALSE_ALARM: Final = "only a lost file is reported as vanished"
QUIET_TIMEOUTS: Final = 4
AGING: Final = Options(ticks=400, clients=1, fault_plan=FaultPlan(NO_NETWORK_FAULTS, {"false_refusal": 0.1}))
"""Half the seeds of the first story. The others seldom delete a copy: the time across an election makes none old."""
AGING_PERIOD_TIMEOUTS: Final = 6
"""In those, the bucket has faults for one in so many election timeouts, or hardly a copy would be finished."""
Rows = list[tuple[bytes, bytes]]


class WatchedBucket(MemoryBucket):
    """The files of a run, and the rules for each change of them."""

    def __init__(self, world: World, config: BackupConfig) -> None:
        super().__init__(world.unix_ms)
        self.changed_us = 0
        self._world, self._config = world, config
        self._archive = Archive(self)
        self._ever: set[int] = set()
        """The entries that have been restorable."""
        self._revision = 0
        """The highest revision that has been restorable."""
        world.listeners.append(self._on_send)

    def history(self) -> History | None:
        histories = self._archive.catalog().with_data()
        if len(histories) > 1:
            raise SimulationFailed("a cluster keeps its generation", f"{[each.generation for each in histories]}")
        return histories[0] if histories else None

    def restorable(self) -> set[int]:
        history = self.history()
        spans = history.spans if history else []
        self._revision = max([self._revision, *(span.last.revision for span in spans)])
        return {index for span in spans for index in range(span.first.index, span.last.index + 1)}

    def put(self, name: str, data: bytes) -> None:
        super().put(name, data)
        self.changed_us = self.changed_us if "/seen/" in name else self._world.now_us
        self._world.counts["backup_merged"] += name.endswith(".zip")
        self._ever |= self.restorable()

    def delete(self, name: str) -> None:
        super().delete(name)
        self._world.counts["backup_copies_deleted"] += "/copies/" in name
        entries = self._world.logs.committed.entries
        times = {index: 0 if has_doubtful_time(entry) else time_of(entry) or 0 for index, entry in entries.items()}
        kept_after_ms = max(times.values()) - self._config.keep_ms
        for index in sorted(self._ever - self.restorable()):
            if times[index] > kept_after_ms or index == max(self._ever):
                raise SimulationFailed("a kept moment loses no part", f"entry {index} has needed {name}")

    def _on_send(self, process: Process, message: Message) -> None:
        if isinstance(message, BackupReported):
            claimed = BackupProgress.model_validate(message.progress).to_revision or 0
            if claimed > self._revision:
                text = f"{process!r} reports revision {claimed}, the bucket has {self._revision}"
                raise SimulationFailed("the backup has what it reports", text)


class BackupRun:
    """Adds a backup to a world, and checks it at the end."""

    def __init__(self, world: World, *, is_aging: bool) -> None:
        assert world.config.backup is not None, "the world has a backup"
        self.world, self._config = world, world.config.backup
        self.bucket = WatchedBucket(world, self._config)
        rng, timeout_ms = world.rng("backup"), world.config.raft.election_timeout_ms
        self._faults = BucketFaults(
            rng, 2000 * timeout_ms, lambda delay_us, run: world.at(world.now_us + delay_us, run)
        )
        self._faults.is_active = lambda: (
            world.faults_active
            and bool(world.fault_plan.kinds)
            and (not is_aging or world.now_us // (1000 * timeout_ms) % AGING_PERIOD_TIMEOUTS == 0)
        )
        self._pace = Pace(
            log_ms=timeout_ms // rng.choice((2, 5, 10)),
            tidy_ms=timeout_ms // 2,
            upload_ms=timeout_ms // 2,
            retry_ms_max=timeout_ms,
            copy_entries=5 if is_aging else rng.choice((5, 20, 60)),
            first_verification_ms=timeout_ms,
            files_per_merge=3,
        )
        world.actor_factory.make_backup = self._make_actor

    def _make_actor(self, node: Machine, arguments: dict[str, object]) -> Actor:
        disk = node.faulty_disk
        archive = Archive(FaultyBucket(self.bucket, self._faults, disk.wait))
        open_engine = partial(SimEngine, disk, cpu=node.cpu)
        return BackupActor(
            self.world.cluster, node.member, self._config, archive, disk, open_engine, arguments, self._pace
        )

    def await_everything(self) -> None:
        """Wait until the last entry is restorable, and nothing has been uploaded for a while."""
        world = self.world
        quiet_us = QUIET_TIMEOUTS * world.config.raft.election_timeout_ms * 1000
        end_us = world.now_us + time_limit_us(world, LIVE_WITHIN_TIMEOUTS)
        while True:
            # The hash checks at the end of the log wait for the next write, and each copied store causes one.
            last = needed = world.logs.committed.last
            while is_check(world.logs.committed.entries[needed]):
                needed -= 1
            has_all = any(index in self.bucket.restorable() for index in range(needed, last + 1))
            if has_all and world.now_us - self.bucket.changed_us > quiet_us:
                break
            if world.now_us > end_us:
                rule = "an idle cluster uploads nothing" if has_all else "the backup catches up"
                raise SimulationFailed(rule, f"at entry {world.logs.committed.last}: {sorted(self.bucket)[-3:]}")
            world.run_until(world.now_us + quiet_us // 8)
        for node in world.nodes:
            left = [name for name in node.disk.list(SNAPSHOT_DIR) if name.startswith(BACKUP)]
            if left and BACKUP not in node.processes:
                raise SimulationFailed("the backup leaves nothing on a disk", f"{node.name} has {left}")

    def check_restores(self, *, has_model: bool) -> None:
        """Compare each restorable entry with a store that has applied the log, and each revision with the model."""
        world, history, restorable = self.world, self.bucket.history(), self.bucket.restorable()
        world.counts["fault_bucket"] = self._faults.hits
        if history is None:
            return
        world.counts["backup_gaps"] = max(0, len(history.spans) - 1)
        if world.counts["backup_gaps"] and not world.fault_plan.kinds:
            raise SimulationFailed("no gap without faults", f"{history.spans}")
        disk, model = SimDisk(random.Random(0)), ModelReplay()
        replay = Replay(Archive(self.bucket), disk, partial(SimEngine, disk))
        truth = MvccStore(SimEngine(disk, "truth"), world.cluster, world.nodes[0].member)

        def restore(to: Target) -> MvccStore:
            world.counts["backup_restores"] += 1
            try:
                return replay.restore("restored", history.generation, to)
            except ArchiveError as error:
                raise SimulationFailed("what is restorable restores", f"{to}: {error}") from error

        for index, entry in sorted(world.logs.committed.entries.items()):
            truth.apply(entry)
            if has_model:
                model.add(entry)
            if index in restorable and _rows(restore(Target(index=index))) != _rows(truth):
                raise SimulationFailed("a restore has the cluster's state", f"entry {index} restores to other rows")
        for revision in [each for span in history.spans for each in range(span.first.revision, span.last.revision + 1)]:
            store = restore(Target(revision=revision))
            with closing(store.engine) as engine:
                pairs = [key_value_bytes(with_value(engine, record)) for _, record in engine.scan(KV, KV + b"\xff" * 8)]
            expected = model.model.past[revision] if has_model else {}
            is_equal = not has_model or pairs == [expected[key].SerializeToString() for key in sorted(expected)]
            if store.revision != revision or not is_equal:
                raise SimulationFailed("a restore has the cluster's state", f"revision {revision} has other keys")
        if world.counts["log_backup_verification_failed"]:
            raise SimulationFailed("a sound backup is verified", "a member has logged backup_verification_failed")
        if world.counts["log_backup_vanished"]:
            raise SimulationFailed(NO_FALSE_ALARM, "a member has logged backup_vanished")


def _rows(store: MvccStore) -> Rows:
    """Return keys, history, leases, users and all else that members have in common."""
    while store.compacting:
        store.compact_step(1000)
    return compared_rows(store.engine)


def run_backup_seed(seed: int, options: Options | None = None, *, show: Show | None = None) -> Report:
    """Run one seed with a backup and return its report. A broken rule is in the report."""
    options, rng = options or Options(), random.Random(f"{seed}/backup story")
    run_story = STORIES[seed % len(STORIES)]
    options = AGING if options == Options() and seed % (2 * len(STORIES)) == 0 else options
    extreme = set(draw_extreme_settings(seed, options.extreme_settings)) - {"raft.heartbeat_interval_ms"}
    node_count = rng.choice((3, 3, 5) if run_story is run_repair_seed else (1, 3, 3, 3, 5))
    config = options.config or draw_config(seed, options.nodes or node_count, extreme)
    is_aging = options is AGING
    keep = rng.choice(("1s", "3s") if is_aging else ("1s", "3s", "30d"))
    backup = BackupConfig(url="s3://simulated", keep=keep, verify_every="3s")
    runs: list[BackupRun] = []
    options = replace(
        options,
        config=config.model_copy(update={"backup": config.backup or backup}),
        on_world=lambda world: runs.append(BackupRun(world, is_aging=is_aging)),
    )
    if run_story is run_repair_seed:  # a wrong value is also in the copies, so no restore could be compared
        story = rng.choice([each for each in repair.STORIES if each != "wrong_value"])
        report = run_repair_seed(seed, options, show=show, story=story)
    else:
        report = run_story(seed, options, show=show)
    report.extreme_settings = sorted(extreme)
    if report.failure is None:
        (run,), calls = runs, (report.calls, report.acknowledged)
        with reporting(run.world, report):
            if not run.world.counts["stopped_without_quorum"]:
                run.await_everything()
            run.check_restores(has_model=run_story is not run_auth_seed)
        report.calls, report.acknowledged = calls
    return report
