"""The rules about lease times, checked with the log and the times at which entries were written and committed.

A promise counts from the time when the client sent its request, so network delays do not break it. A leader whose clock
jumps ahead may end leases earlier by the same time, as in etcd. Clock drift is allowed for. The limit for how long a
lease may live after its TTL is checked in `tests/lease_model.py`.
"""

from collections import defaultdict
from dataclasses import dataclass
from typing import Any, Final

from protocol.entries import EntryKind
from protocol.message import Message
from protocol.messages.raft_applier import ApplyEntries
from protocol.messages.raft_wal import PersistEntries
from testing.simulator.checks.log_replay import Replay
from testing.simulator.clients.history import Call, History
from testing.simulator.clients.leases import FENCED_KEY
from testing.simulator.clients.method_table import RESPONSES
from testing.simulator.cluster.actor_process import Process
from testing.simulator.cluster.node import SimNode
from testing.simulator.cluster.world import World
from testing.simulator.runs.failures import SimulationFailed

CLOCK_RESOLUTION_US: Final = 2_000
"""Machines count milliseconds."""


class LogTimes:
    """When each lease upkeep entry was first written, and when each entry was first known to be committed."""

    def __init__(self, world: World) -> None:
        self._world = world
        self.written: dict[tuple[int, int], tuple[int, SimNode]] = {}
        """By index and term: time and node of the first write. That node is the leader."""
        self.committed_us: dict[int, int] = {}
        world.listeners.append(self.on_message)

    def on_message(self, process: Process, message: Message) -> None:
        """Record the times of a local message that is sent."""
        if isinstance(message, PersistEntries):
            for entry in message.entries:
                if entry.kind == EntryKind.LEASE_UPKEEP:
                    self.written.setdefault(
                        (entry.index, entry.term), (self._world.now_us, self._world.node_of(process))
                    )
        elif isinstance(message, ApplyEntries):
            for entry in message.entries:
                self.committed_us.setdefault(entry.index, self._world.now_us)


@dataclass(frozen=True)
class Promise:
    """The response to `call` promises that the lease exists until `until_us`."""

    call: Call
    until_us: int


class LeaseChecker:
    """Checks all lease calls of a run."""

    def __init__(self, world: World, times: LogTimes, replay: Replay) -> None:
        self._world = world
        self._times = times
        self._replay = replay
        self._drift = 2 * world.clock_drift
        self._promises: dict[int, list[Promise]] = defaultdict(list)
        self._revokes: dict[int, int] = {}
        """Lease to the time at which a client first requested its end."""
        self.counts = {
            "lease_ended_by_clock_jump": 0,
            "lease_promises": 0,
            "lease_expired": 0,
            "lease_reported_expired": 0,
            "lease_fenced": 0,
        }

    def check(self) -> dict[str, int]:
        """Check all calls; return counters for the report.

        Raises:
            SimulationFailed: a rule was broken.
        """
        history = self._world.history
        for call in history.calls:
            if call.request.method == "revoke":
                self._revokes.setdefault(_lease_of(call), call.begin_us)
        for call in history.calls:
            if call.request.method in ("grant", "keep_alive") and call.code == 0:
                self._add_promise(call, RESPONSES[call.request.method].FromString(call.body))
        self._check_ends()
        for call in history.calls:
            if call.request.method in ("keep_alive", "time_to_live") and call.code == 0:
                self._check_reported_ttl(call, RESPONSES[call.request.method].FromString(call.body))
        self._check_fences()
        return self.counts

    def _add_promise(self, call: Call, response: Any) -> None:
        """Record the promise of a response to a grant or keep-alive. It counts from the time of the request."""
        if not response.TTL:
            return
        lease, length_us = _lease_of(call), response.TTL * 1_000_000
        length_us -= length_us * self._drift // 1000 + CLOCK_RESOLUTION_US
        self._promises[lease].append(Promise(call, call.begin_us + length_us))
        self.counts["lease_promises"] += 1
        ended = self._replay.ends.get(lease)
        if call.request.method == "keep_alive" and ended is not None:
            known_us = self._times.committed_us.get(ended, call.end_us)
            if known_us < call.begin_us:
                raise SimulationFailed(
                    "ended lease stays ended", f"call {call.id} was promised lease {lease:x}, which had ended"
                )

    def _check_ends(self) -> None:
        """Check that no leader has declared a lease expired before the end of a promise."""
        entries = self._world.logs.committed.entries
        for lease in self._replay.expired_leases:
            self.counts["lease_expired"] += 1
            entry = entries[self._replay.ends[lease]]
            written_us, leader = self._times.written[entry.index, entry.term]
            stalled_us, recovered_us = self._last_stall(leader, written_us)
            for promise in self._promises[lease]:
                clock_jump_us = leader.clock.jumped_us(promise.call.begin_us, written_us)
                self.counts["lease_ended_by_clock_jump"] += promise.until_us > written_us
                until_us = promise.until_us - clock_jump_us
                if until_us > written_us:
                    raise SimulationFailed("no lease expires early", self._describe_promise(lease, promise, written_us))
                if until_us > stalled_us and written_us < recovered_us:
                    text = (
                        f"{leader.name} stalled at {stalled_us}, {self._describe_promise(lease, promise, written_us)}"
                    )
                    raise SimulationFailed("stalled leader expires no lease", text)

    def _last_stall(self, leader: SimNode, at_us: int) -> tuple[int, int]:
        """Return the start of the last long stall of a leader's applier, and until when it must not expire leases."""
        election_timeout_us = self._world.config.raft.election_timeout_ms * 1000
        stalls = [
            (each.until_us, each.from_us)
            for each in leader.watchdog.stalls
            if each.actor == "applier"
            and each.until_us - each.from_us > 2 * election_timeout_us
            and each.until_us <= at_us
            and (each.process.alive or each.process.died_us >= each.until_us)  # the next applier knows of no stall
        ]
        until_us, from_us = max(stalls, default=(0, 0))
        return from_us, until_us + election_timeout_us * 9 // 10

    def _check_reported_ttl(self, call: Call, response: Any) -> None:
        """Check that a reported TTL is not shorter than a promise that was made before the request."""
        lease = _lease_of(call)
        over = response.TTL <= 0 if call.request.method == "keep_alive" else response.TTL < 0
        self.counts["lease_reported_expired"] += over
        if over and self._revokes.get(lease, call.end_us) < call.end_us:
            return
        reported_until_us = call.end_us if over else call.end_us + (response.TTL + 1) * 1_000_000
        if call.request.method == "time_to_live" and response.grantedTTL < response.TTL:
            raise SimulationFailed("remaining TTL is at most the granted TTL", f"call {call.id} got {response}")
        for promise in self._promises[lease]:
            # The response may come from any member, so the longest clock jump counts.
            clock_jump_us = max(node.clock.jumped_us(promise.call.begin_us, call.end_us) for node in self._world.nodes)
            until_us = promise.until_us - clock_jump_us
            if promise.call.end is not None and promise.call.end < call.begin and until_us > reported_until_us:
                raise SimulationFailed(
                    "reported TTL is not too short", self._describe_promise(lease, promise, reported_until_us)
                )

    def _check_fences(self) -> None:
        """Check that the tokens of the writes under the lock never decrease."""
        past, token = self._replay.model.past, 0
        for revision in sorted(past):
            pair = past[revision].get(FENCED_KEY)
            if pair is None or pair.mod_revision != revision:
                continue
            written_token = int(pair.value.split()[0])
            if written_token < token:
                raise SimulationFailed(
                    "fencing token never decreases",
                    f"revision {revision} is written under {written_token} after {token}",
                )
            token = written_token

    def _describe_promise(self, lease: int, promise: Promise, at_us: int) -> str:
        call, until_us = promise.call, promise.until_us
        return f"lease {lease:x} ended at {at_us}, call {call.id} at {call.begin_us} got a promise until {until_us}"


def _lease_of(call: Call) -> int:
    return int(call.request.message.ID)


def count_fenced_writes(history: History) -> int:
    """Return how many writes under the lock were refused because their owner had lost the lock."""
    count = 0
    for call in history.calls:
        if call.request.method == "txn" and call.code == 0:
            request: Any = call.request.message
            answered: Any = RESPONSES["txn"].FromString(call.body)
            put = request.success[0].request_put
            count += put.key == FENCED_KEY and not answered.succeeded
    return count
