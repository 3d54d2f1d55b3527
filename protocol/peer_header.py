"""The header of packets between members, the version of the peer protocol, and which headers are refused.

A packet is one ZeroMQ frame: a `PeerHeader` of fixed size, then encoded messages, each after its length.
The first packet of a connection has no messages: its header identifies the sender. If the header of another one has a
named timeline, which release 0.3 never has, the last message is the checksum of all before it.
"""

import struct
from typing import Final, NamedTuple

from protocol.errors import PeerFault
from protocol.timeline import NO_TIMELINE, TimelineId
from protocol.types import NO_MEMBER, NO_STORE, ClusterId, MemberId, StoreId

PEER_WIRE_VERSION: Final = 5
"""It no longer changes, because `protocol.versions` says what members can send each other."""
ACTOR_NAME_BYTES_MAX: Final = 24
_HEADER: Final = struct.Struct(">4sHQQQQQ24s")
_MAGIC: Final = b"actp"
PEER_HEADER_BYTES: Final = _HEADER.size


class PeerHeader(NamedTuple):
    """Header of every peer packet: cluster, sender with its data directory and its timeline, and receiver."""

    version: int
    cluster: ClusterId
    sender: MemberId
    receiver: MemberId
    store: StoreId
    timeline: TimelineId
    """Release 0.3 sends a number below 2**32 here, and does not read it."""
    actor: str
    """The receiving actor: "raft", "snapshot_sender" or "snapshot_receiver"."""

    def pack(self) -> bytes:
        assert len(self.actor) <= ACTOR_NAME_BYTES_MAX, f"the name {self.actor} is too long for a peer header"
        return _HEADER.pack(
            _MAGIC,
            self.version,
            self.cluster,
            self.sender,
            self.receiver,
            self.store,
            self.timeline,
            self.actor.encode(),
        )

    @classmethod
    def unpack(cls, data: bytes) -> PeerHeader:
        """Return the header in `data`.

        Raises:
            PeerFault: `data` is not a peer header.
        """
        try:
            magic, version, cluster, sender, receiver, store, timeline, actor = _HEADER.unpack(data)
            name = actor.rstrip(b"\0").decode("ascii")
        except (struct.error, UnicodeDecodeError) as error:
            raise PeerFault("not a peer header") from error
        if magic != _MAGIC:
            raise PeerFault("not a peer header")
        return cls(version, cluster, sender, receiver, store, timeline, name)


ANONYMOUS_HEADER: Final = PeerHeader(
    PEER_WIRE_VERSION, ClusterId(0), NO_MEMBER, NO_MEMBER, NO_STORE, NO_TIMELINE, "raft"
).pack()
"""The header of packets for whoever is at an address."""


def is_from_joining_node(header: PeerHeader) -> bool:
    """Return whether the sender does not know its cluster and member id yet."""
    return header.version == PEER_WIRE_VERSION and not (header.cluster or header.sender or header.receiver)


def refusal(header: PeerHeader, cluster: ClusterId, member: MemberId, *, hears_twin: bool = False) -> str:
    """Return why a packet with this header is not for `member` of `cluster`, as a text for operators; "" if it is.

    `hears_twin`: the node has moved, and must learn whether the one at its old address still runs.
    """
    if header.version != PEER_WIRE_VERSION:
        return f"peer wire version {header.version}, this node speaks {PEER_WIRE_VERSION}"
    if header.cluster != cluster:
        return (
            f"you belong to cluster {header.cluster:x}, this is {cluster:x}: compare the nodes and the token in both "
            "cluster files"
        )
    if header.receiver != member:
        return f"you look for member {header.receiver:x}, this is {member:x}: compare the peer addresses"
    if header.sender == NO_MEMBER:
        return "the packet names no sender"  # it would pass for a message of the node's own actors
    if header.sender == member and not hears_twin:
        return f"member {member:x} runs twice: two nodes have one id"
    return ""
