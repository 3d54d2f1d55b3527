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


def members(*, linearizable: bool = True, timeout_s: float | None = None) -> Call[tuple[Member, ...]]:
    """Return the members of the cluster."""
    return Call(8, protobuf.integer(1, linearizable), _read_members, True, timeout_s)


def member_add(peer_urls: Iterable[str], *, learner: bool = False, timeout_s: float | None = None) -> Call[Member]:
    """Add a member with its peer URLs and return it. Start its node afterwards."""
    return Call(41, _texts(1, peer_urls) + protobuf.integer(2, learner), _read_added, False, timeout_s)


def member_remove(member: int, *, timeout_s: float | None = None) -> Call[tuple[Member, ...]]:
    """Remove a member permanently; its node stops. Return the remaining members."""
    return Call(42, protobuf.integer(1, member), _read_members, False, timeout_s)


def member_update(member: int, peer_urls: Iterable[str], *, timeout_s: float | None = None) -> Call[tuple[Member, ...]]:
    """Change the peer URLs of a member. Return the members."""
    return Call(43, protobuf.integer(1, member) + _texts(2, peer_urls), _read_members, False, timeout_s)


def member_promote(member: int, *, timeout_s: float | None = None) -> Call[tuple[Member, ...]]:
    """Make a learner a voting member, once its log is up to date. Return the members."""
    return Call(44, protobuf.integer(1, member), _read_members, False, timeout_s)


def _texts(number: int, values: Iterable[str]) -> bytes:
    return b"".join(protobuf.message(number, value.encode()) for value in values)
