"""A client that raises the NOSPACE alarm and disarms it while other clients put.

`testing.simulator.faults.injector` decides when. Invariant: after the faults have ended it disarms the alarm
again and again, because an earlier request to raise it may still be applied.
"""

import random
from typing import Final

from protocol.protobuf.rpc_pb2 import AlarmRequest, AlarmType
from testing.simulator.clients.client import SimClient
from testing.simulator.clients.kv_workload import ObservedState, Request, Workload, write_request
from testing.simulator.cluster.cluster import SimCluster

NUMBER: Final = 900
"""Higher than the numbers of all other clients of a run."""


class AlarmWorkload(Workload):
    """Requests to raise or disarm the alarm of one member."""

    raised = False
    """Whether the alarm should be raised."""
    member = 0

    def next(self, seen: ObservedState) -> Request:
        del seen
        self._request_count += 1
        action = AlarmRequest.ACTIVATE if self.raised else AlarmRequest.DEACTIVATE
        request = AlarmRequest(action=action, memberID=self.member, alarm=AlarmType.NOSPACE)
        return write_request("alarm", request, self._unique())


class AlarmClient(SimClient):
    """The client that sends these requests."""

    alarm: AlarmWorkload

    def __init__(self, world: SimCluster, rng: random.Random) -> None:
        super().__init__(world, NUMBER, rng)
        self.alarm.member = world.initial_members[0].member

    def disarm_now(self) -> None:
        """Disarm the alarm soon: while it is raised, all nodes refuse the probes."""
        self.alarm.raised = False
        self._think_us = min(self._think_us, 20_000)
        self._ask_after(0)

    def make_workload(self, rng: random.Random) -> Workload:
        self.alarm = AlarmWorkload(rng, self.number)
        return self.alarm
