"""One function per RPC of the Lease service: it returns the encoded request and the decoder of the response."""

from actd.calls import protobuf
from actd.calls.call import Call, revision_of, without_header
from actd.results import LeaseResult, LeaseTimeResult


def _read_lease(body: bytes) -> LeaseResult:
    fields = protobuf.decode(protobuf.LEASE, body)
    return LeaseResult(revision=revision_of(fields), **without_header(fields))


def _read_lease_time(body: bytes) -> LeaseTimeResult:
    fields = protobuf.decode(protobuf.LEASE_TIME_TO_LIVE, body)
    return LeaseTimeResult(revision=revision_of(fields), **without_header(fields))


def _read_leases(body: bytes) -> tuple[int, ...]:
    return tuple(lease.get("lease", 0) for lease in protobuf.decode(protobuf.LEASES, body).get("leases", ()))


def lease_grant(ttl_s: int, lease: int = 0) -> Call[LeaseResult]:
    """Grant a lease. The server chooses the id if `lease` is 0.

    Such a grant is repeated after an unknown outcome: at worst, a lease without keys remains until it expires.
    """
    return Call(9, protobuf.integer(1, ttl_s) + protobuf.integer(2, lease), _read_lease, repeatable=not lease)


def lease_revoke(lease: int) -> Call[int]:
    """Revoke a lease and delete its keys. The response is the revision."""
    read = lambda body: revision_of(protobuf.decode(protobuf.COMPACT, body))  # noqa: E731 - the response has only a header
    return Call(10, protobuf.integer(1, lease), read, repeatable=False)


def lease_keep_alive(lease: int) -> Call[LeaseResult]:
    """Renew a lease."""
    return Call(11, protobuf.integer(1, lease), _read_lease, repeatable=True)


def lease_time_to_live(lease: int, *, keys: bool = False) -> Call[LeaseTimeResult]:
    """Return the remaining time of a lease."""
    return Call(12, protobuf.integer(1, lease) + protobuf.integer(2, keys), _read_lease_time, repeatable=True)


def leases() -> Call[tuple[int, ...]]:
    """List the ids of all leases."""
    return Call(13, b"", _read_leases, repeatable=True)
