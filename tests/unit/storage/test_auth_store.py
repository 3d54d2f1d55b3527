"""The auth store: docs/reference/etcd-semantics.md, rules 56, 57, 61 and 63."""

import pytest
from auth_world import READ, READWRITE, WRITE, AuthStoreDriver, grant, hashed

from protocol.caller import Identity, TokenAssignment, encode_token_assignment, hash_token
from protocol.commands import CommandKind, Origin, ReadKind, encode_batch
from protocol.entries import EntryKind
from protocol.errors import ErrorCode
from protocol.protobuf import auth_pb2 as auth
from protocol.protobuf import rpc_pb2 as rpc
from protocol.types import Incarnation
from protocol.versions import V0_3, V0_4, Version
from raft.configuration import Configuration
from storage.auth.store import TokenChanges
from testing.simulator.storage.store_driver import MEMBER, Request


@pytest.fixture
def world() -> AuthStoreDriver:
    return AuthStoreDriver()


def revision(world: AuthStoreDriver) -> int:
    return int(world.read(ReadKind.AUTH_STATUS, rpc.AuthStatusRequest(), rpc.AuthStatusResponse).response.authRevision)


def test_auth_enable_requires_user_root_with_role_root(world: AuthStoreDriver) -> None:
    """Rule 56: a second AuthEnable changes nothing; AuthDisable increments the auth revision."""
    assert world.one(rpc.AuthEnableRequest()).code == ErrorCode.ROOT_USER_NOT_EXIST
    world.add_user("root")
    assert world.one(rpc.AuthEnableRequest()).code == ErrorCode.ROOT_ROLE_NOT_EXIST
    world.must(rpc.AuthUserGrantRoleRequest(user="root", role="root"))
    before = revision(world)
    world.must(rpc.AuthEnableRequest())
    assert revision(world) == before
    world.identity = world.identity_of("root")
    world.must(rpc.AuthEnableRequest())
    assert revision(world) == before
    world.must(rpc.AuthDisableRequest())
    world.identity = None
    assert revision(world) == before + 1
    world.must(rpc.AuthDisableRequest())
    assert revision(world) == before + 1


def test_every_change_increments_only_the_auth_revision(world: AuthStoreDriver) -> None:
    """Rule 57: the auth revision starts at 1; the store's revision does not change."""
    assert revision(world) == 1
    changes: list[Request] = [
        rpc.AuthUserAddRequest(name="u", hashedPassword=hashed()),
        rpc.AuthRoleAddRequest(name="r"),
        grant("r", READ, b"a"),
        rpc.AuthUserGrantRoleRequest(user="u", role="r"),
        rpc.AuthUserChangePasswordRequest(name="u", hashedPassword=hashed("other")),
        rpc.AuthUserRevokeRoleRequest(name="u", role="r"),
        rpc.AuthRoleRevokePermissionRequest(role="r", key=b"a"),
        rpc.AuthRoleDeleteRequest(role="r"),
        rpc.AuthUserDeleteRequest(name="u"),
    ]
    for number, change in enumerate(changes, 2):
        answer = world.one(change)
        assert answer.code == ErrorCode.OK
        assert answer.response.header.revision == 1
        assert revision(world) == number
    world.must(rpc.AuthRoleAddRequest(name="r"), rpc.AuthUserAddRequest(name="u"))
    world.must(rpc.AuthUserGrantRoleRequest(user="u", role="r"))
    before = revision(world)
    world.must(rpc.AuthUserGrantRoleRequest(user="u", role="r"))
    assert revision(world) == before, "a role that the user has already changes nothing"


@pytest.mark.parametrize(
    ("request_", "code"),
    [
        (rpc.AuthUserAddRequest(), ErrorCode.USER_EMPTY),
        (rpc.AuthUserAddRequest(name="u"), ErrorCode.USER_ALREADY_EXISTS),
        (rpc.AuthUserAddRequest(name="x", hashedPassword="%"), ErrorCode.NO_PASSWORD_USER),
        (rpc.AuthUserDeleteRequest(name="x"), ErrorCode.USER_NOT_FOUND),
        (rpc.AuthUserChangePasswordRequest(name="x"), ErrorCode.USER_NOT_FOUND),
        (rpc.AuthUserGrantRoleRequest(user="x", role="r"), ErrorCode.USER_NOT_FOUND),
        (rpc.AuthUserGrantRoleRequest(user="u", role="x"), ErrorCode.ROLE_NOT_FOUND),
        (rpc.AuthUserRevokeRoleRequest(name="u", role="x"), ErrorCode.ROLE_NOT_GRANTED),
        (rpc.AuthUserRevokeRoleRequest(name="x", role="r"), ErrorCode.USER_NOT_FOUND),
        (rpc.AuthRoleAddRequest(), ErrorCode.ROLE_EMPTY),
        (rpc.AuthRoleAddRequest(name="r"), ErrorCode.ROLE_ALREADY_EXISTS),
        (rpc.AuthRoleDeleteRequest(role="x"), ErrorCode.ROLE_NOT_FOUND),
        (rpc.AuthRoleGrantPermissionRequest(name="r"), ErrorCode.PERMISSION_NOT_GIVEN),
        (grant("x", READ, b"a"), ErrorCode.ROLE_NOT_FOUND),
        (grant("r", READ, b""), ErrorCode.INVALID_AUTH_MANAGEMENT),
        (grant("r", READ, b"b", b"a"), ErrorCode.INVALID_AUTH_MANAGEMENT),
        (grant("r", READ, b"b", b"b"), ErrorCode.INVALID_AUTH_MANAGEMENT),
        (rpc.AuthRoleRevokePermissionRequest(role="r", key=b"a", range_end=b"c"), ErrorCode.PERMISSION_NOT_GRANTED),
        (rpc.AuthRoleRevokePermissionRequest(role="x", key=b"a"), ErrorCode.ROLE_NOT_FOUND),
    ],
)
def test_invalid_auth_request_returns_error_and_changes_nothing(
    world: AuthStoreDriver, request_: Request, code: ErrorCode
) -> None:
    """The error has etcd's code, and the auth revision does not change."""
    world.add_role("r", (READ, b"a", b""))
    world.add_user("u", "r")
    before = revision(world)
    assert world.one(request_).code == code
    assert revision(world) == before


def test_users_and_roles_are_listed_by_name(world: AuthStoreDriver) -> None:
    """The roles of a user are sorted too. RoleGet shows the permission on all keys for the role root."""
    for name in ("b", "a", "root"):
        world.add_role(name)
        world.add_user(name)
    for role in ("root", "b", "a"):
        world.must(rpc.AuthUserGrantRoleRequest(user="b", role=role))
    assert world.read(ReadKind.USER_LIST, rpc.AuthUserListRequest(), rpc.AuthUserListResponse).response.users == [
        "a",
        "b",
        "root",
    ]
    shown = world.read(ReadKind.USER_GET, rpc.AuthUserGetRequest(name="b"), rpc.AuthUserGetResponse).response
    assert shown.roles == ["a", "b", "root"]
    shown = world.read(ReadKind.ROLE_GET, rpc.AuthRoleGetRequest(role="root"), rpc.AuthRoleGetResponse).response
    assert list(shown.perm) == [auth.Permission(permType=READWRITE, range_end=b"\0")]
    roles = world.read(ReadKind.ROLE_LIST, rpc.AuthRoleListRequest(), rpc.AuthRoleListResponse).response.roles
    assert roles == ["a", "b", "root"]


def test_permission_on_same_range_changes_its_type(world: AuthStoreDriver) -> None:
    """Rule 61: key and range end identify a permission."""
    world.add_role("r", (READ, b"b", b""), (READ, b"a", b"c"), (WRITE, b"b", b""), (WRITE, b"a", b"d"))
    shown = world.read(ReadKind.ROLE_GET, rpc.AuthRoleGetRequest(role="r"), rpc.AuthRoleGetResponse).response
    assert [(each.permType, each.key, each.range_end) for each in shown.perm] == [
        (READ, b"a", b"c"),
        (WRITE, b"a", b"d"),
        (WRITE, b"b", b""),
    ]


def test_root_cannot_be_removed_while_authentication_is_enabled(world: AuthStoreDriver) -> None:
    """Rule 61: user root, role root and the grant between them can be removed only after AuthDisable."""
    world.add_role("root")
    world.enable()
    doomed: list[Request] = [
        rpc.AuthUserDeleteRequest(name="root"),
        rpc.AuthRoleDeleteRequest(role="root"),
        rpc.AuthUserRevokeRoleRequest(name="root", role="root"),
    ]
    for request in doomed:
        assert world.one(request).code == ErrorCode.INVALID_AUTH_MANAGEMENT
    world.must(rpc.AuthDisableRequest())
    world.identity = None
    world.must(*reversed(doomed))


def test_deleted_role_is_revoked_from_all_users(world: AuthStoreDriver) -> None:
    world.add_role("r")
    world.add_role("s")
    world.add_user("u", "r", "s")
    world.add_user("v", "r")
    world.must(rpc.AuthRoleDeleteRequest(role="r"))
    for name, roles in (("u", ["s"]), ("v", [])):
        shown = world.read(ReadKind.USER_GET, rpc.AuthUserGetRequest(name=name), rpc.AuthUserGetResponse).response
        assert shown.roles == roles


@pytest.mark.parametrize("crash", [False, True])
def test_auth_state_survives_restart(world: AuthStoreDriver, crash: bool) -> None:
    """Users, roles, permissions, the auth revision and whether authentication is enabled are stored."""
    world.add_role("r", (READ, b"a", b"b"))
    world.add_user("u", "r")
    world.enable()
    before = (world.store.auth.users, world.store.auth.roles, world.store.auth.revision)
    world.restart(crash=crash)
    assert (world.store.auth.users, world.store.auth.roles, world.store.auth.revision) == before
    assert world.store.auth.enabled
    assert world.range_as("u", b"a").code == ErrorCode.OK
    assert world.do_as(None, rpc.PutRequest(key=b"a"))[0].code == ErrorCode.USER_EMPTY


def assign_token(
    world: AuthStoreDriver, assignment: TokenAssignment, kind: CommandKind = CommandKind.ASSIGN_HASHED_TOKEN
) -> tuple[ErrorCode, str]:
    """Apply a token assignment; return its error code and token."""
    world.batch_number += 1
    command: list[int | bytes] = [int(kind), encode_token_assignment(assignment)]
    applied = world.apply(EntryKind.COMMANDS, encode_batch(Origin(MEMBER, Incarnation(1), world.batch_number), command))
    code, body = applied.results[0]
    return ErrorCode(code), rpc.AuthenticateResponse.FromString(body).token


def test_token_contains_its_entry_and_is_reported_until_removed(world: AuthStoreDriver) -> None:
    """Rule 63: a token is prefix, dot and index. A new password, a deleted user and AuthDisable remove tokens."""
    assert assign_token(world, TokenAssignment("u", "x", 1))[0] == ErrorCode.AUTH_NOT_ENABLED
    world.add_user("u")
    world.enable()
    world.store.auth.take_token_changes()
    now = world.store.auth.revision
    code, token = assign_token(world, TokenAssignment("u", "abc", now))
    assert (code, token) == (ErrorCode.OK, f"abc.{world.store.applied}")
    assert world.store.auth.take_token_changes() == [TokenChanges("u", token)]
    world.must(rpc.AuthUserChangePasswordRequest(name="u", hashedPassword=hashed("other")))
    assert world.store.auth.take_token_changes() == [TokenChanges("u", "")]
    assert assign_token(world, TokenAssignment("u", "abc", now))[0] == ErrorCode.AUTH_OLD_REVISION
    assert assign_token(world, TokenAssignment("x", "abc", now + 1))[0] == ErrorCode.AUTH_FAILED
    world.must(rpc.AuthUserDeleteRequest(name="u"))
    assert world.store.auth.take_token_changes() == [TokenChanges("u", "")]
    world.must(rpc.AuthDisableRequest())
    assert world.store.auth.take_token_changes() == [TokenChanges("", "")]


def test_plain_token_is_assigned_only_before_cluster_version_0_4(world: AuthStoreDriver) -> None:
    """The gateway gets its hash, and learns when the version rises."""
    world.apply(EntryKind.CONFIGURATION, Configuration((1,), version=V0_3).encode())
    world.add_user("u")
    world.enable()
    store = world.store.auth
    store.take_token_changes()
    plain = TokenAssignment("u", "abc", store.revision)
    assert assign_token(world, plain, CommandKind.ASSIGN_TOKEN)[0] == ErrorCode.OK
    assert store.take_token_changes() == [TokenChanges("u", hash_token(f"abc.{world.store.applied}"))]
    world.apply(EntryKind.CONFIGURATION, Configuration((1,), version=V0_4).encode())
    assert store.changed
    assert assign_token(world, plain, CommandKind.ASSIGN_TOKEN)[0] == ErrorCode.AUTH_OLD_REVISION
    assert store.take_token_changes() == []


def test_auth_enable_applies_to_next_command_of_same_batch(world: AuthStoreDriver) -> None:
    """Commands after AuthEnable in the same entry need a user; commands after AuthDisable do not."""
    world.add_user("root", "root")
    put = rpc.PutRequest(key=b"k", value=b"v")
    codes = [answer.code for answer in world.do(put, rpc.AuthEnableRequest(), put, rpc.AuthDisableRequest())]
    assert codes == [ErrorCode.OK, ErrorCode.OK, ErrorCode.USER_EMPTY, ErrorCode.USER_EMPTY]
    root = world.identity_of("root")
    codes = [answer.code for answer in world.do_as(root, put, rpc.AuthDisableRequest(), put)]
    assert codes == [ErrorCode.OK] * 3
    assert world.one(put).code == ErrorCode.OK


def test_role_change_applies_to_next_command_of_same_batch(world: AuthStoreDriver) -> None:
    """Requests authenticated before a change of permissions are checked after it (etcd#14571)."""
    world.add_role("r", (READWRITE, b"k", b""))
    world.add_user("u", "r")
    world.enable()
    requests: list[Request] = [
        rpc.PutRequest(key=b"k", value=b"1"),
        rpc.AuthUserRevokeRoleRequest(name="u", role="r"),
        rpc.PutRequest(key=b"k", value=b"2"),
    ]
    root = world.identity_of("root")
    assert [answer.code for answer in world.do_as(root, *requests)] == [
        ErrorCode.OK,
        ErrorCode.OK,
        ErrorCode.AUTH_OLD_REVISION,
    ]
    assert world.do_as(Identity("u", root.revision), requests[0])[0].code == ErrorCode.AUTH_OLD_REVISION
    assert world.code_as("u", requests[0]) == ErrorCode.PERMISSION_DENIED


@pytest.mark.parametrize("version", [V0_3, V0_4])
@pytest.mark.parametrize("change", [rpc.AuthRoleAddRequest(name="r"), rpc.LeaseGrantRequest(ID=1, TTL=5)])
def test_identity_from_before_a_new_password_changes_nothing_also_after_a_restart(
    world: AuthStoreDriver, version: Version, change: Request
) -> None:
    world.apply(EntryKind.CONFIGURATION, Configuration((MEMBER,), version=version).encode())
    world.add_user("root")
    world.must(rpc.AuthUserGrantRoleRequest(user="root", role="root"), rpc.AuthEnableRequest())
    world.identity = world.identity_of("root")
    world.must(rpc.AuthUserChangePasswordRequest(name="root", hashedPassword=hashed("new")))
    world.restart()
    assert world.one(change).code == (ErrorCode.AUTH_OLD_REVISION if version == V0_4 else ErrorCode.OK)
    world.identity = world.identity_of("root")
    world.must(rpc.AuthUserAddRequest(name="u"), rpc.AuthUserDeleteRequest(name="u"))
