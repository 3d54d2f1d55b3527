"""What `actd recover` makes of the members' answers."""

from unittest import mock

import pytest

from commands.local_node import Node
from protocol.entries import LOG_START
from protocol.errors import NodeError
from protocol.messages.peer import LogState
from raft.configuration import Configuration, MemberRecord

DRILL, PRODUCTION = ("http://drill:2380",), ("http://production:2380",)


@pytest.mark.parametrize(("named", "senders"), [({}, (DRILL, PRODUCTION)), ({"n2": DRILL}, (PRODUCTION,))])
def test_member_that_runs_twice_is_refused(named: dict, senders: tuple) -> None:
    node = Node(mock.Mock(), named)
    table = Configuration((2,), members={2: MemberRecord("n2", PRODUCTION, (), 1)}).encode()
    fields = {"number": node.number + 1, "member": 2, "name": "n2", "leader": 0, "last": LOG_START, "commit": 0}
    node.link.receive.return_value = [LogState(**fields, configuration=table, peer_urls=each) for each in senders]
    with pytest.raises(NodeError, match="n2 is at http://drill:2380, but answers from http://production"):
        node.poll(60, bool)
