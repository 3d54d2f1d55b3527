"""What `actd recover` makes of the members' answers."""

from unittest import mock

import pytest

from protocol.entries import LOG_START
from protocol.errors import ActdError
from protocol.messages.peer import LogState
from tools.local_node import Node


def test_member_that_answers_from_two_addresses_is_refused() -> None:
    node = Node(mock.Mock(), {})
    fields = {"number": node.number + 1, "member": 2, "name": "n2", "leader": 0, "last": LOG_START, "commit": 0}
    node.link.receive.return_value = [
        LogState(**fields, configuration=b"", peer_urls=(f"http://{host}:2380",)) for host in ("drill", "production")
    ]
    with pytest.raises(ActdError, match="n2 answers both from http://drill"):
        node.poll(60, bool)
