"""Permission checks: docs/reference/etcd-semantics.md, rules 58 to 60 and 64, with users that have the permission and
users that lack it.
"""

import itertools

import pytest
from auth_world import READ, READWRITE, WRITE, AuthStoreDriver, grant
from hypothesis import given, settings
from hypothesis import strategies as st

from protocol.caller import Identity, encode_with_identity
from protocol.commands import CommandKind, ReadKind
from protocol.entries import EntryKind, GrantedLease
from protocol.errors import ErrorCode
from protocol.protobuf import rpc_pb2 as rpc
from protocol.types import LeaseId
from protocol.versions import V0_4
from raft.configuration import Configuration
from storage.auth.store import Grants, PermittedRanges
from storage.mvcc.records import request_bounds
from testing.simulator.storage.store_driver import Request

OK, DENIED = ErrorCode.OK, ErrorCode.PERMISSION_DENIED


@pytest.fixture
def world() -> AuthStoreDriver:
    """Authentication is enabled. `reader`, `writer` and `both` have permissions on [m, n), `alone` has both on `k`."""
    made = AuthStoreDriver()
    for name, kind in (("reader", READ), ("writer", WRITE), ("both", READWRITE)):
        made.add_role(name, (kind, b"m", b"n"))
        made.add_user(name, name)
    made.add_role("alone", (READWRITE, b"k", b""))
    made.add_user("alone", "alone")
    made.add_user("nothing")
    for key in (b"k", b"k\0", b"ka", b"l", b"m", b"m1", b"n"):
        made.put(key)
    made.enable()
    return made


def test_request_without_user_or_with_old_auth_revision_is_refused(world: AuthStoreDriver) -> None:
    """Rule 58: this includes old requests of root and requests of deleted users."""
    put = rpc.PutRequest(key=b"m")
    now = world.store.auth.revision
    assert world.do_as(None, put)[0].code == ErrorCode.USER_EMPTY
    assert world.do_as(Identity("root", now - 1), put)[0].code == ErrorCode.AUTH_OLD_REVISION
    assert world.do_as(Identity("both", now - 1), put)[0].code == ErrorCode.AUTH_OLD_REVISION
    assert world.do_as(Identity("gone", now), put)[0].code == DENIED
    assert world.do_as(Identity("gone", now), rpc.AuthUserDeleteRequest(name="x"))[0].code == ErrorCode.USER_NOT_FOUND
    assert world.do_as(Identity("root", now - 1), rpc.AuthRoleAddRequest(name="x"))[0].code == OK


@pytest.mark.parametrize(
    ("request_", "allowed"),
    [
        (rpc.PutRequest(key=b"m"), "writer both"),
        (rpc.PutRequest(key=b"m", prev_kv=True), "both"),
        (rpc.PutRequest(key=b"n"), ""),
        (rpc.DeleteRangeRequest(key=b"m1"), "writer both"),
        (rpc.DeleteRangeRequest(key=b"m1", prev_kv=True), "both"),
        (rpc.DeleteRangeRequest(key=b"m", range_end=b"n"), "writer both"),
        (rpc.DeleteRangeRequest(key=b"m", range_end=b"n\0"), ""),
        (rpc.DeleteRangeRequest(key=b"m", range_end=b"\0"), ""),
        (rpc.CompactionRequest(revision=2), ""),
        (rpc.LeaseGrantRequest(ID=5, TTL=9), "reader writer both alone nothing"),
        (rpc.AuthUserAddRequest(name="x"), ""),
        (rpc.AuthRoleAddRequest(name="x"), ""),
        (rpc.AuthDisableRequest(), ""),
    ],
)
def test_command_requires_permission(world: AuthStoreDriver, request_: Request, allowed: str) -> None:
    for name in ("reader", "writer", "both", "alone", "nothing"):
        code = world.code_as(name, request_)
        assert code == (OK if name in allowed.split() else DENIED), name
        if isinstance(request_, rpc.LeaseGrantRequest):
            world.must(rpc.LeaseRevokeRequest(ID=5))
    assert world.code_as("root", request_) == OK


def operation(**request: object) -> rpc.RequestOp:
    return rpc.RequestOp(**request)  # type: ignore[arg-type]


GET_M = operation(request_range=rpc.RangeRequest(key=b"m"))
PUT_M = operation(request_put=rpc.PutRequest(key=b"m"))
PUT_L = operation(request_put=rpc.PutRequest(key=b"l"))


@pytest.mark.parametrize(
    ("txn", "allowed"),
    [
        (rpc.TxnRequest(success=[PUT_M]), "writer both"),
        (rpc.TxnRequest(success=[PUT_M, GET_M]), "both"),
        (rpc.TxnRequest(compare=[rpc.Compare(key=b"m", result=rpc.Compare.GREATER)], success=[PUT_M]), "both"),
        (rpc.TxnRequest(compare=[rpc.Compare(key=b"l")], success=[PUT_M]), ""),
        (rpc.TxnRequest(compare=[rpc.Compare(key=b"m", range_end=b"z")], success=[PUT_M]), ""),
        (rpc.TxnRequest(success=[PUT_M], failure=[PUT_L]), ""),
        (rpc.TxnRequest(success=[operation(request_txn=rpc.TxnRequest(success=[PUT_M]))]), "writer both"),
        (rpc.TxnRequest(success=[operation(request_txn=rpc.TxnRequest(failure=[PUT_L]))]), ""),
        (rpc.TxnRequest(success=[operation(request_delete_range=rpc.DeleteRangeRequest(key=b"m"))]), "writer both"),
    ],
)
def test_txn_requires_permissions_for_all_its_parts(world: AuthStoreDriver, txn: rpc.TxnRequest, allowed: str) -> None:
    """Compares are reads, and both branches are checked."""
    for name in ("reader", "writer", "both", "nothing"):
        assert world.code_as(name, txn) == (OK if name in allowed.split() else DENIED), name


def test_range_must_be_covered_by_union_of_roles(world: AuthStoreDriver) -> None:
    """Rule 59: adjacent ranges are joined; a gap of one key is not covered."""
    world.add_role("left", (READ, b"a", b"c"))
    world.add_role("right", (READ, b"c", b"e"), (READ, b"f", b"\0"), (READ, b"e", b""))
    world.add_user("u", "left", "right")
    assert world.range_as("u", b"a", b"e\0").code == OK
    assert world.range_as("u", b"a", b"e\0\0").code == DENIED
    assert world.range_as("u", b"f", b"\0").code == OK
    assert world.range_as("u", b"a", b"\0").code == DENIED
    world.must(grant("left", READ, b"e", b"f"))
    assert world.range_as("u", b"a", b"\0").code == OK


def test_permission_on_one_key_does_not_cover_longer_range(world: AuthStoreDriver) -> None:
    """Every range that contains more than the key is refused (GHSA-xg4h-6gfc-h4m8)."""
    assert world.range_as("alone", b"k").response.count == 1
    for key, end in ((b"k", b"k\0\0"), (b"k", b"ka"), (b"k", b"l"), (b"k", b"\0"), (b"\0", b"\0"), (b"j", b"k\0")):
        assert world.range_as("alone", key, end).code == DENIED, (key, end)
        world.identity = world.identity_of("alone")
        asked = rpc.RangeRequest(key=key, range_end=end)
        assert world.read(ReadKind.PERMIT_RANGE, asked, rpc.RangeResponse).code == DENIED
        compare = rpc.Compare(key=key, range_end=end)
        assert world.txn_read(rpc.TxnRequest(compare=[compare])).code == DENIED
        assert world.delete(key, end).code == DENIED
    for neighbour in (b"k\0", b"ka", b"j", b"l"):
        assert world.range_as("alone", neighbour).code == DENIED
    assert world.range_as("alone", b"k", b"k\0").response.count == 1


def test_lease_requests_require_permissions_on_attached_keys(world: AuthStoreDriver) -> None:
    """Rule 60: to use or revoke a lease requires write permission on all its keys; to list leases requires read
    permission.
    """
    world.must(rpc.LeaseGrantRequest(ID=7, TTL=60), rpc.LeaseGrantRequest(ID=8, TTL=60))
    world.must(rpc.PutRequest(key=b"l", lease=7))
    assert world.code_as("both", rpc.PutRequest(key=b"m", lease=7)) == DENIED
    assert world.code_as("both", rpc.PutRequest(key=b"m", lease=8)) == OK
    assert world.code_as("reader", rpc.LeaseRevokeRequest(ID=8)) == DENIED
    assert world.code_as("both", rpc.LeaseRevokeRequest(ID=7)) == DENIED
    assert world.do_as(None, rpc.LeaseRevokeRequest(ID=8))[0].code == ErrorCode.USER_EMPTY
    world.identity = world.identity_of("both")
    assert world.read(ReadKind.LEASES, rpc.LeaseLeasesRequest(), rpc.LeaseLeasesResponse).code == DENIED
    world.identity = world.identity_of("root")
    listed = world.read(ReadKind.LEASES, rpc.LeaseLeasesRequest(), rpc.LeaseLeasesResponse).response
    assert [each.ID for each in listed.leases] == [7, 8]
    world.must(rpc.LeaseRevokeRequest(ID=7))
    world.identity = world.identity_of("reader")
    assert world.read(ReadKind.LEASES, rpc.LeaseLeasesRequest(), rpc.LeaseLeasesResponse).code == OK
    assert world.code_as("both", rpc.LeaseRevokeRequest(ID=8)) == OK


@pytest.mark.parametrize(
    ("attached", "code"),
    [
        (b"k", OK),
        (b"k m m1 m2 mz", OK),
        (b"j k m", DENIED),
        (b"k ka m", DENIED),
        (b"k m n", DENIED),
        (b"k m z", DENIED),
    ],
)
def test_every_attached_key_is_checked(world: AuthStoreDriver, attached: bytes, code: ErrorCode) -> None:
    world.add_user("two", "both", "alone")
    world.identity = world.identity_of("root")
    world.must(rpc.LeaseGrantRequest(ID=7, TTL=60), *(rpc.PutRequest(key=key, lease=7) for key in attached.split()))
    assert world.code_as("two", rpc.PutRequest(key=b"m5", lease=7)) == code


def test_name_that_is_no_user_changes_no_lease(world: AuthStoreDriver) -> None:
    """A certificate outlives its user. Members of release 0.3 accept these, so the cluster version decides."""
    assert world.code_as("deleted", rpc.LeaseGrantRequest(ID=7, TTL=60)) == OK
    world.apply(EntryKind.CONFIGURATION, Configuration((1,), version=V0_4).encode())
    assert world.code_as("deleted", rpc.LeaseGrantRequest(ID=8, TTL=60)) == DENIED
    assert world.code_as("deleted", rpc.LeaseRevokeRequest(ID=7)) == DENIED
    world.identity = world.identity_of("deleted")
    renewal = world.read(ReadKind.LEASE_KEEP_ALIVE, rpc.LeaseKeepAliveRequest(ID=7), rpc.LeaseKeepAliveResponse)
    assert (renewal.code, world.code_as("nothing", rpc.LeaseRevokeRequest(ID=7))) == (DENIED, OK)


def test_txn_checks_keys_of_each_lease_once(world: AuthStoreDriver) -> None:
    """A lease can have as many keys as the user has permissions, and each put of a txn can name it."""
    world.must(rpc.LeaseGrantRequest(ID=7, TTL=60), rpc.PutRequest(key=b"m", lease=7))
    reports = []
    world.store.engine.on_progress = lambda: reports.append(1)
    puts = [rpc.RequestOp(request_put=rpc.PutRequest(key=b"m%d" % number, lease=7)) for number in range(100)]
    assert world.code_as("both", rpc.TxnRequest(success=puts)) == OK
    of_user = len(reports)
    reports.clear()
    for operation in puts:
        operation.request_put.key += b"-"
    assert world.code_as("root", rpc.TxnRequest(success=puts)) == OK
    assert of_user - len(reports) < 20, "nothing is checked for root"


def test_lease_expiry_requires_no_permission(world: AuthStoreDriver) -> None:
    """Rule 64: leases expire without a user."""
    world.must(rpc.LeaseGrantRequest(ID=7, TTL=60), rpc.PutRequest(key=b"l", lease=7))
    world.upkeep([GrantedLease(LeaseId(7), world.store.applied)])
    assert world.range(b"l").response.count == 0


@pytest.mark.parametrize(
    ("kind", "request_", "response", "allowed"),
    [
        (ReadKind.USER_GET, rpc.AuthUserGetRequest(name="both"), rpc.AuthUserGetResponse, "both"),
        (ReadKind.ROLE_GET, rpc.AuthRoleGetRequest(role="both"), rpc.AuthRoleGetResponse, "both"),
        (ReadKind.USER_LIST, rpc.AuthUserListRequest(), rpc.AuthUserListResponse, ""),
        (ReadKind.ROLE_LIST, rpc.AuthRoleListRequest(), rpc.AuthRoleListResponse, ""),
        (ReadKind.HASH_KV, rpc.HashKVRequest(), rpc.HashKVResponse, ""),
        (ReadKind.AUTH_STATUS, rpc.AuthStatusRequest(), rpc.AuthStatusResponse, "reader both nothing"),
        (ReadKind.RANGE, rpc.RangeRequest(key=b"m"), rpc.RangeResponse, "reader both"),
        (ReadKind.PERMIT_ROOT, rpc.RangeRequest(), rpc.RangeResponse, ""),
    ],
)
def test_read_requires_permission(
    world: AuthStoreDriver, kind: ReadKind, request_: rpc.RangeRequest, response: type, allowed: str
) -> None:
    """Users can see themselves and their own roles; only root sees the others."""
    for name in ("reader", "both", "nothing"):
        world.identity = world.identity_of(name)
        assert world.read(kind, request_, response).code == (OK if name in allowed.split() else DENIED), name
    world.identity = world.identity_of("root")
    assert world.read(kind, request_, response).code == OK
    world.identity = None
    code = world.read(kind, request_, response).code
    assert code == (OK if kind is ReadKind.AUTH_STATUS else ErrorCode.USER_EMPTY)


def test_unknown_kind_requires_root(world: AuthStoreDriver) -> None:
    """A new kind without an entry in the tables is refused to other users."""
    permissions, reader = world.store.permissions, world.store.engine
    with pytest.raises(Exception, match="permission denied"):
        permissions.check_command(world.identity_of("both"), 999, b"", reader)
    with pytest.raises(Exception, match="permission denied"):
        permissions.check_read(world.identity_of("both"), 999, b"", reader)
    permissions.check_command(world.identity_of("root"), 999, b"", reader)


def test_identity_is_ignored_while_authentication_is_disabled(world: AuthStoreDriver) -> None:
    """Requests with a token from before AuthDisable succeed."""
    world.must(rpc.AuthDisableRequest())
    assert world.do_as(Identity("gone", 1), rpc.PutRequest(key=b"k"))[0].code == OK
    world.identity = Identity("gone", 1)
    assert world.range(b"k").code == OK
    assert encode_with_identity(Identity("a", 9), int(CommandKind.PUT), b"p") == b"\x94\xa1a\x09\x01\xc4\x01p"


KEYS = [bytes(letters) for size in (1, 2) for letters in itertools.product(b"\x00ab", repeat=size)]
ENDS = [b"", b"\0", *KEYS]


@settings(max_examples=300, deadline=None)
@given(st.lists(st.tuples(st.sampled_from(KEYS), st.sampled_from(ENDS)), max_size=5), st.sampled_from(KEYS),
       st.sampled_from(ENDS))  # fmt: skip
def test_permitted_ranges_cover_exactly_their_keys(
    ranges: list[tuple[bytes, bytes]], key: bytes, range_end: bytes
) -> None:
    """Compares with a model that lists all keys up to three bytes."""
    keys = [bytes(letters) for size in (1, 2, 3) for letters in itertools.product(b"\x00ab\xff", repeat=size)]

    def named(wanted: bytes, end: bytes) -> set[bytes]:
        first, last = request_bounds(wanted, end)
        return {each for each in keys if first <= each and (last is None or each < last)}

    granted = set().union(*(named(*each) for each in ranges)) if ranges else set()
    wanted = named(key, range_end)
    covers = PermittedRanges([request_bounds(*each) for each in ranges]).cover(*request_bounds(key, range_end))
    if covers:
        assert wanted <= granted
    elif wanted:
        assert not wanted <= granted


@pytest.mark.parametrize("ranges", [0, 1, 16, 17])
def test_lease_is_denied_exactly_if_one_of_its_keys_is_outside_of_all_ranges(
    world: AuthStoreDriver, ranges: int
) -> None:
    """Few ranges and many are checked in different ways."""
    spans = [(b"%c" % (3 * at + 1), b"%c" % (3 * at + 3)) for at in range(ranges)]
    world.store.auth._grants["both"] = Grants(PermittedRanges(()), PermittedRanges(spans))
    for number in range(56):
        key, lease = b"%c" % number, number + 1
        world.must(rpc.LeaseGrantRequest(ID=lease, TTL=60))
        world.must(*[rpc.PutRequest(key=each, lease=lease) for each in (b"\1", key)])
        is_inside = any(start <= key < end for start, end in spans)
        assert world.code_as("both", rpc.LeaseRevokeRequest(ID=lease)) == (OK if is_inside else DENIED)
