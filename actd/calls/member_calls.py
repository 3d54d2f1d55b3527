"""One function per RPC of the Cluster service: it returns the encoded request and the decoder of the response."""

from collections.abc import Iterable

from actd.calls import protobuf
from actd.calls.call import Call
from actd.results import Member


def _read_members(body: bytes) -> tuple[Member, ...]:
    fields = protobuf.decode(protobuf.MEMBERS, body)
    return tuple(Member(**member) for member in fields.get("members", ()))


def _read_added(body: bytes) -> Member:
    return Member(**protobuf.decode(protobuf.MEMBER_ADDED, body).get("member", {}))


def members(*, linearizable: bool = True) -> Call[tuple[Member, ...]]:
    """List the members."""
    return Call(8, protobuf.integer(1, linearizable), _read_members, True)


def member_add(peer_urls: Iterable[str], *, learner: bool = False) -> Call[Member]:
    """Add a member with these peer URLs."""
    return Call(41, _texts(1, peer_urls) + protobuf.integer(2, learner), _read_added, repeatable=False)


def member_remove(member: int) -> Call[tuple[Member, ...]]:
    """Remove a member permanently."""
    return Call(42, protobuf.integer(1, member), _read_members, repeatable=False)


def member_update(member: int, peer_urls: Iterable[str]) -> Call[tuple[Member, ...]]:
    """Change the peer URLs of a member."""
    return Call(43, protobuf.integer(1, member) + _texts(2, peer_urls), _read_members, repeatable=False)


def member_promote(member: int) -> Call[tuple[Member, ...]]:
    """Make a learner a voting member."""
    return Call(44, protobuf.integer(1, member), _read_members, repeatable=False)


def _texts(number: int, values: Iterable[str]) -> bytes:
    return b"".join(protobuf.message(number, value.encode()) for value in values)
