"""The feeder's process: tasks that block, each in its thread, and the reports of their problems.

After the switch or the promotion it stays for a week, to tell if the source runs again.
"""

import math
import os
import shutil
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from typing import Final

import structlog

from actors.feeder import peers
from actors.feeder.client import LocalClient, NodeUnreachable
from actors.feeder.comparison import CompactionHashes, compare, compare_with_copy, is_small
from actors.feeder.etcd import FENCE_STANDS, TIMELY_S, EtcdFeeds, is_fenced
from actors.feeder.learner import ASK_INTERVAL_S, ATTACH_AGAIN, COPY_ANEW, Learner
from actors.feeder.position import Position, SourceProblem, feed_after
from actors.feeder.settings import ENDED_SETTINGS, FeederSettings, read_settings
from actors.feeder.standby import WHICH_IS_RIGHT, BackupFeeds, Delay, ends_of
from actors.feeder.transport import EtcdTransport, listen
from actors.runtime.process import LOCKED_DIR, ProcessContext
from actors.supervisor.data_dir import FEEDER_DIR, FEEDER_SETTINGS
from backup.reading import open_archive
from protocol.documents.feeder import FeederReport
from protocol.errors import NodeError
from protocol.feed import SourceState
from protocol.files import exists
from storage.bbolt import BoltFile
from storage.engine.disk import PosixDisk, mapped
from storage.etcd.requests import AppliedRules
from storage.wal.end import END_FILE
from storage.wal.reader import WAL_DIR

TURN_S: Final = 0.05
REFRESH_S: Final = 0.5
"""An idle feeder reads the state and reports so often."""
LISTING_S: Final = 1.0
SILENT_S: Final = 10.0
REOPEN_S: Final = 20.0
"""An archive remembers a damaged file, but a mirror may just have been writing that."""
CLOCKS_S_MAX: Final = 60.0
COMPARISON_S: Final = 60.0
COMPARISON_SHARE: Final = 50
"""The pause after a comparison is at least so many times its duration, because it reads the whole store."""
AFTER_END_S: Final = 7 * 86_400
AFTER_END_INTERVAL_S: Final = 5.0
SOURCE_IS_BACK: Final = (
    "the former source's backup has grown since the promotion, so clients can see two stores; if this was a drill, "
    f"make the standby again with empty directories. Otherwise stop that cluster, and delete {FEEDER_SETTINGS} here"
)


class Feeder:
    """What the feeders of both sources share. A task returns the seconds until its next run."""

    def __init__(self, settings: FeederSettings) -> None:
        self.settings = settings
        self.node = LocalClient(LOCKED_DIR)
        self.state: SourceState | None = None
        self.current_at = 0.0
        self.has_seen_end = False
        self.failures: dict[str, str] = {}
        """By task."""
        self._log = structlog.get_logger(actor="feeder")
        self._started_at = time.monotonic()
        self._read_at = 0.0
        self._logged: tuple[str, ...] = ()

    def spawn(self, task: Callable[[], float]) -> None:
        def repeat() -> None:
            while True:
                pause_s = REFRESH_S
                try:
                    pause_s = task()
                    self.failures.pop(task.__name__, None)
                except NodeUnreachable:
                    pass  # the node reports that itself
                except NodeError as error:
                    self.failures[task.__name__] = str(error)
                except Exception:  # noqa: BLE001 - the supervisor starts the next feeder
                    self._log.exception("feeder_failed")
                    os._exit(1)
                time.sleep(pause_s)

        threading.Thread(target=repeat, daemon=True).start()

    def read_state(self) -> SourceState:
        """Return the state that the last feed has left, or a newer one."""
        if self.state is None or time.monotonic() > self._read_at + REFRESH_S:
            self.state, self._read_at = self.node.state(), time.monotonic()
        return self.state

    def problems(self) -> Iterator[str]:
        yield from list(self.failures.values())

    @property
    def lag_s(self) -> float:
        has_ended = self.state is not None and not self.state.is_following
        return 0 if has_ended else time.monotonic() - max(self.current_at, self._started_at)

    @property
    def is_needless(self) -> bool:
        if self.state is None:
            return False
        position = Position.of(self.state)
        is_over = not self.state.is_following and time.time() > position.ended_s + AFTER_END_S
        return is_over or not position.source or position.learner != self.settings.learner

    def report(self) -> float:
        problems = tuple(dict.fromkeys(self.problems()))
        for problem in problems:
            if problem.partition(";")[2] not in [each.partition(";")[2] for each in self._logged]:  # the remedy
                self._log.error("feeder_problem", reason=problem)
        if self._logged and not problems:
            self._log.info("feeder_recovered")
        self._logged = problems
        report = FeederReport(
            current_at=max(self.current_at, 0), lag_s=self.lag_s, problems=problems, has_seen_end=self.has_seen_end
        )
        self.node.call("Report", report.model_dump_json().encode())
        return TURN_S if self.state and self.state.is_following and is_fenced(self.state) else REFRESH_S


class EtcdFeeder(Feeder):
    """Follows etcd as its learner."""

    def __init__(self, settings: FeederSettings, rules: AppliedRules) -> None:
        super().__init__(settings)
        directory = LOCKED_DIR / FEEDER_DIR
        listener = listen(settings.learner_url)
        learner = Learner(PosixDisk(directory), settings.cluster, settings.learner)
        self._transport = EtcdTransport(settings, learner, directory)
        self._feeds = EtcdFeeds(learner, rules, lambda name: BoltFile(mapped(directory / name)))
        self._compactions = CompactionHashes(self.node, settings)
        self._hashing_s = 0.0
        self._unfenced_at = time.monotonic()
        self._transport.start(listener)
        for task in (self._feed, self._compare, self._watch):
            self.spawn(task)

    def _feed(self) -> float:
        transport = self._transport
        if transport.crash is not None:
            raise RuntimeError("a connection's thread has ended") from transport.crash
        state = self.read_state()
        position = Position.of(state)
        if not state.is_following or self.is_needless:
            transport.close()
            if not state.is_following:  # before that, the folder can be that of the next feeder
                with transport.lock:  # etcd logs tokens, and 3.4 also passwords
                    (LOCKED_DIR / FEEDER_DIR / END_FILE).unlink(missing_ok=True)
                    shutil.rmtree(LOCKED_DIR / FEEDER_DIR / WAL_DIR, ignore_errors=True)
            return REFRESH_S
        if not transport.has_members:
            transport.members = position.members
        with transport.lock:
            first, entries = self._feeds.take(state)
        self.current_at, until_ms = self._feeds.current_at, int((time.time() + TIMELY_S) * 1000)
        version = transport.version.get("etcdcluster", "").rpartition(".")[0] or position.version
        if transport.learner.problem.endswith(COPY_ANEW) and not position.mismatch:  # it must outlast this process
            feed = feed_after(state, {"mismatch": transport.learner.problem.partition(";")[0]})
        elif (transport.members, version) != (position.members, position.version):
            feed = feed_after(state, {"members": transport.members, "version": version})
        elif not (made := self._feeds.make(state, first, entries, time.monotonic())):
            return TURN_S
        else:
            feed = made.model_copy(update={"timely_until_ms": until_ms})
        self.state = self.node.feed(feed) or self.node.state()
        return 0 if not entries or not feed.is_timely or Position.of(self.state).index < entries[-1].index else TURN_S

    def _compare(self) -> float:
        state, began = self.state, time.monotonic()
        if state is None or not state.is_following or is_fenced(state) or began - self.current_at > REFRESH_S * 2:
            return REFRESH_S
        position, leader = Position.of(state), self._transport.learner.leader
        members = sorted(position.others, key=lambda each: each.id == leader)
        if position.mismatch or position.is_bumped:
            return COMPARISON_S
        try:
            if is_small(self.node):
                compare(self.node, self.settings, members)
            else:
                self._compactions.advance(members)
                self._hashing_s = max(self._hashing_s, time.monotonic() - began)
                if self._compactions.is_waiting or not state.compacted:
                    return LISTING_S
        except NodeError as error:  # `status` shows the age of the last result, and `switch` compares by itself
            self._log.warning("hashes_not_compared", reason=str(error))
        took_s, self._hashing_s = max(self._hashing_s, time.monotonic() - began), 0
        return max(COMPARISON_S, COMPARISON_SHARE * took_s)

    def _watch(self) -> float:
        state = self.state
        if state is None or not is_fenced(state):
            self.has_seen_end, self._unfenced_at, self._feeds.stopped = False, time.monotonic(), []
            return TURN_S
        members = Position.of(state).others
        if not state.is_following:
            time.sleep(AFTER_END_INTERVAL_S)
            for member in members:
                with suppress(SourceProblem):
                    peers.members_of(self.settings, [member])
                    raise NodeError(f"etcd's member {member.title} runs again, with old data; stop and disable it")
            return 0
        if Position.of(state).is_undone and is_fenced(fresh := self.node.state()):
            with self._transport.lock:
                self._feeds.lift_late_fence(fresh, time.monotonic())
        # While a stream is open, the last entries can be unread. But its link can have failed.
        streams, gone = self._transport.streams.copy(), Position.of(state).gone
        timed_out_at = self._transport.timed_out_at.copy()
        is_late = time.monotonic() > self.current_at + 2 * ASK_INTERVAL_S
        runs = dict.fromkeys(members, True) | peers.running([at for at in members if is_late or at.id not in streams])
        for each in members:
            may_be_cut_off = timed_out_at.get(each.id, 0) > self._unfenced_at
            if runs[each] is not None or (each.title in gone and not may_be_cut_off):
                runs[each] = runs[each] or each.id in streams
        with self._transport.lock:
            self._feeds.cut_off_at = max([self._feeds.cut_off_at, *timed_out_at.values()])
            has_all_stopped = set(runs.values()) == {False}
            self.has_seen_end = self._feeds.has_seen_end(state, runs, time.monotonic()) and has_all_stopped
        return TURN_S

    def problems(self) -> Iterator[str]:
        yield from super().problems()
        transport, learner = self._transport, self._transport.learner
        if transport.is_closed:
            return
        own = [each for each in transport.members if each.id == learner.member]
        if transport.has_members and own and not own[0].is_learner:
            yield (
                "somebody has promoted the feeder, so etcd counts on a vote that it never gives; restart no member, "
                f"run `etcdctl member remove {learner.member:x}` while this node runs, and then {ATTACH_AGAIN}. If "
                "etcd has lost its leader by that, start its newest member with --force-new-cluster"
            )
        if self.state is not None and (mismatch := Position.of(self.state).mismatch):
            yield f"{mismatch}; {COPY_ANEW}"
        if self.current_at > self._unfenced_at + SILENT_S:
            yield FENCE_STANDS
        if learner.problem:
            yield learner.problem
        elif learner.is_full:
            yield "the feeder takes no more entries; make room on its disk, and see `actdctl doctor`"
        elif transport.has_members and not own and learner.leader not in transport.streams:
            yield f"etcd has removed the feeder; {ATTACH_AGAIN}"
        elif self.lag_s > SILENT_S and not learner.readings and not self.has_seen_end:
            reason = transport.failure or f"it does not connect to {self.settings.learner_url}"
            yield f"no leader of etcd answers ({reason}); check etcd, the firewall and the peer certificate"


class BackupFeeder(Feeder):
    """Follows a continuous backup."""

    def __init__(self, settings: FeederSettings) -> None:
        super().__init__(settings)
        self._feeds = BackupFeeds(open_archive(settings.url, settings.identities))
        self._found: list[str] = []
        self._delay = Delay()
        self._opened_at = time.monotonic()
        self.spawn(self._feed)
        self.spawn(self._compare)

    def _compare(self) -> float:
        if self.state and self.state.is_following:
            compare_with_copy(self.node, self.state, self._feeds.archive, self._feeds.history)
        return LISTING_S

    def _feed(self) -> float:
        if self._found and time.monotonic() > self._opened_at + REOPEN_S:
            self._feeds = BackupFeeds(open_archive(self.settings.url, self.settings.identities))
            self._opened_at = time.monotonic()
        state, feeds, began = self.read_state(), self._feeds, time.monotonic()
        position = Position.of(state)
        if not position.source:
            return REFRESH_S
        if not state.is_following:
            self._found = [each for each in self._found if each == SOURCE_IS_BACK]
            with suppress(NodeError):  # the bucket can be lost with its site
                feeds.look(position)
                since_ms = 0 if position.ends else position.ended_s * 1000  # the promotion could not read the ends
                ends = ends_of([each for each in feeds.histories if each.end.unix_ms >= since_ms])
                self._found = [SOURCE_IS_BACK] * bool(set(ends) - set(position.ends))
            return AFTER_END_INTERVAL_S
        feeds.look(position)
        listing_s = time.monotonic() - began
        self._found = list(feeds.problems(state))
        while state.is_following and not (position := Position.of(state)).is_paused:
            feed = feeds.make(state, self._delay.due_ms(feeds.history, position.delay_s, time.time(), time.monotonic()))
            if feed is None:
                if feeds.held_ms > (time.time() + CLOCKS_S_MAX) * 1000:
                    self._found.append("the source's next write has a time in the future; check the clocks of both")
                self.current_at = self.current_at if self._found else began
                break
            state = self.state = self.node.feed(feed) or self.node.state()
        return max(LISTING_S - (time.monotonic() - began), listing_s)

    def problems(self) -> Iterator[str]:
        yield from super().problems()
        if self.state is not None and (mismatch := Position.of(self.state).mismatch):
            yield f"{mismatch}; {WHICH_IS_RIGHT}"
        if not (self.current_at and 0 < self.lag_s < SILENT_S):  # a full copy can arrive before the log up to it
            yield from self._found
        if self.state is not None and self.state.is_following and Position.of(self.state).is_paused:
            yield "a promotion has paused the standby; finish it, or go on with `actd standby URL`"


def run(context: ProcessContext) -> int:
    """Feed the cluster until the settings change, or nothing is left to do."""
    settings, retry_at = read_settings(LOCKED_DIR), math.inf
    if settings is None:
        return 0
    try:
        feeder: Feeder = (
            BackupFeeder(settings) if settings.url else EtcdFeeder(settings, AppliedRules.of(context.config))
        )
    except (NodeError, OSError) as error:
        feeder, retry_at = Feeder(settings), time.monotonic() + SILENT_S
        remedy = "if that lasts, repeat the command that has made it"
        with suppress(NodeError):
            if not feeder.read_state().is_following:
                remedy = f"it would only watch the former source, so you can delete {FEEDER_SETTINGS}"
        feeder.failures["start"] = f"the feeder cannot start: {error}; {remedy}"
    feeder.spawn(feeder.report)
    while read_settings(LOCKED_DIR) == settings and time.monotonic() < retry_at:
        if feeder.is_needless:
            (LOCKED_DIR / FEEDER_SETTINGS).unlink()
            shutil.rmtree(LOCKED_DIR / FEEDER_DIR, ignore_errors=True)
            if feeder.state and ((position := Position.of(feeder.state)).source or position.ended_s):
                (LOCKED_DIR / FEEDER_DIR).mkdir(mode=0o700, exist_ok=True)  # its unit can have the first command
        if feeder.state and Position.of(feeder.state).ended_s and not exists(LOCKED_DIR / ENDED_SETTINGS):
            settings.write(LOCKED_DIR, ENDED_SETTINGS)
        context.supervisor_link.progress.turned()
        time.sleep(REFRESH_S)
    return 0
