"""The header of peer packets."""

import pytest

from actors.roles import ROLES
from protocol.errors import PeerFault
from protocol.peer_header import PeerHeader
from protocol.timeline import NO_TIMELINE
from protocol.types import ClusterId, MemberId, StoreId


@pytest.mark.parametrize("actor", sorted(ROLES))
def test_header_for_every_actor_is_decoded(actor: str) -> None:
    header = PeerHeader(1, ClusterId(2**63), MemberId(3), MemberId(4), StoreId(5), NO_TIMELINE, actor)
    assert PeerHeader.unpack(header.pack()) == header


def test_invalid_header_raises_peer_fault() -> None:
    for data in (b"", b"GET / HTTP/1.1\r\n", b"\0" * 70, b"x" * 70):
        with pytest.raises(PeerFault):
            PeerHeader.unpack(data)
