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


def lease_grant(ttl_s: int, lease: int = 0, *, timeout_s: float | None = None) -> Call[LeaseResult]:
    """Grant a lease without keeping it alive. The server chooses the id unless `lease` is given.

    Without an id the grant is repeated after an unknown outcome: at worst, a lease without keys remains for `ttl_s`.
    """
    return Call(9, protobuf.integer(1, ttl_s) + protobuf.integer(2, lease), _read_lease, not lease, timeout_s)


def lease_revoke(lease: int, *, timeout_s: float | None = None) -> Call[int]:
    """Revoke a lease and delete its keys. Return the revision."""
    read = lambda body: revision_of(protobuf.decode(protobuf.COMPACT, body))  # noqa: E731 - the response has only a header
    return Call(10, protobuf.integer(1, lease), read, False, timeout_s)


def lease_keep_alive(lease: int, *, timeout_s: float | None = None) -> Call[LeaseResult]:
    """Renew a lease. `ttl_s` of the result is 0 if the lease does not exist."""
    return Call(11, protobuf.integer(1, lease), _read_lease, True, timeout_s)


def lease_time_to_live(lease: int, *, keys: bool = False, timeout_s: float | None = None) -> Call[LeaseTimeResult]:
    """Return the remaining time of a lease and, with `keys`, the keys attached to it."""
    return Call(12, protobuf.integer(1, lease) + protobuf.integer(2, keys), _read_lease_time, True, timeout_s)


def leases(*, timeout_s: float | None = None) -> Call[tuple[int, ...]]:
    """Return the ids of all leases."""
    return Call(13, b"", _read_leases, True, timeout_s)
