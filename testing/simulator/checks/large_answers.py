"""The rules for the responses to bursts: lists are complete, and no response depends on the calls beside it."""

import json
from dataclasses import dataclass, field
from typing import Final

from protocol.errors import ErrorCode
from protocol.protobuf import rpc_pb2 as rpc
from storage.mvcc.range import SORTED_BYTES_MAX
from storage.spool import whole
from storage.v2.apply import unpack_v2_response
from storage.v2.records import INDEXES_PER_REVISION
from testing.bursts import PREFIX
from testing.simulator.checks.log_replay import MinPositions, Replay, describe_call
from testing.simulator.checks.store_model import KvModel
from testing.simulator.clients.history import Call, History
from testing.simulator.runs.failures import SimulationFailed

ESTIMATE_FACTOR: Final = 2
"""A member may refuse a response that is this much smaller than its limit: it estimates, and v2 answers in JSON."""


@dataclass
class BurstReplay(Replay):
    """A replay that also checks v2 listings of keys of v3, and leaves lists of leases to `check_large_answers`."""

    lease_sets: list[frozenset[int]] = field(default_factory=lambda: [frozenset()])
    """The leases after each position."""

    def note_position(self) -> None:
        """Record the state after one more command."""
        super().note_position()
        self.lease_sets.append(frozenset(self.model.leases))

    def check_read(self, call: Call, min_positions: MinPositions) -> None:
        least = min_positions.at_begin[call.id]
        if call.request.method == "leases":
            listed = [lease.ID for lease in rpc.LeaseLeasesResponse.FromString(call.body).leases]
            _require(call, len(set(listed)) == len(listed) and set(listed) in self.lease_sets, f"the leases {listed}")
        elif call.request.method == "v2_read":
            response = unpack_v2_response(call.body)
            revision = response.etcd_index // INDEXES_PER_REVISION
            nodes = json.loads(whole(response.text)).get("node", {}).get("nodes", [])
            shown = sorted((node["key"].encode(), node["value"].encode()) for node in nodes)
            stored = sorted((key, pair.value) for key, pair in self.model.past[revision].items() if PREFIX in key)
            is_right = shown == stored and revision >= self.revisions[least]
            _require(call, is_right, f"{len(shown)} files at revision {revision}, which has {len(stored)}")
        else:
            super().check_read(call, min_positions)


def check_large_answers(
    history: History, replay: Replay, response_bytes_max: int, *, disks_fail: bool, bugs: int
) -> None:
    """Check the keys of leases, and that only a response that is too large by itself is refused as too large.

    If `disks_fail`, a large response can also be lost with its spool. Each of the `bugs`, which are injected
    exceptions that no failed read accounts for, can lose one response.

    Raises:
        SimulationFailed: a rule is broken.
    """
    states = replay.model.past.values()
    attached: dict[int, list[list[bytes]]] = {}
    for call in history.calls:
        request = call.request.message
        if call.code == ErrorCode.OK and call.request.method == "time_to_live":
            if request.ID not in attached:
                attached[request.ID] = [
                    sorted(k for k, pair in live.items() if pair.lease == request.ID) for live in states
                ]
            keys = sorted(rpc.LeaseTimeToLiveResponse.FromString(call.body).keys)
            _require(call, keys in attached[request.ID], f"{len(keys)} keys, which the lease never had together")
        elif call.code == ErrorCode.RESPONSE_TOO_LARGE or (call.code == ErrorCode.RESPONSE_LOST and not disks_fail):
            size = _largest_response_bytes(call, replay)
            if size * ESTIMATE_FACTOR < response_bytes_max and not _sorts_too_much(call, replay):
                if call.code == ErrorCode.RESPONSE_LOST and bugs > 0:
                    bugs -= 1
                    continue
                text = (
                    f"{describe_call(call)} {ErrorCode(call.code or 0).name}, but its response has at most {size} bytes"
                )
                raise SimulationFailed("an answer does not depend on its neighbours", text)


def _largest_response_bytes(call: Call, replay: Replay) -> int:
    """Return the size of the response to a write, or a bound for the response to a read at any revision."""
    if call.request.writes:
        outcomes = replay.outcomes.get(call.request.body, [])
        return max((each.response.ByteSize() for each in outcomes if each.response is not None), default=0)
    return _largest_store_bytes(replay) * len(getattr(call.request.message, "success", "1"))


def _sorts_too_much(call: Call, replay: Replay) -> bool:
    """Return whether a call sorts by value while the values can exceed the memory for that."""
    request = call.request.message
    ranges = [each.request_range for each in request.success] if call.request.method == "txn" else [request]
    by_value = any(getattr(each, "sort_target", None) == rpc.RangeRequest.VALUE for each in ranges)
    return by_value and _largest_store_bytes(replay) > SORTED_BYTES_MAX


def _largest_store_bytes(replay: Replay) -> int:
    everything = rpc.RangeRequest(key=b"\0", range_end=b"\0")
    largest = max(replay.model.past.values(), key=lambda live: sum(len(pair.value) for pair in live.values()))
    return KvModel(live=largest).range(everything).ByteSize()


def _require(call: Call, holds: bool, text: str) -> None:
    if not holds:
        raise SimulationFailed("responses match the model", f"{describe_call(call)} {text}")
