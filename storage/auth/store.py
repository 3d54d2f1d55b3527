"""Users, roles and permissions, and whether authentication is enabled; replicated through the log.

Implements docs/reference/etcd-semantics.md, rules 56, 57, 59 and 61. It has password hashes but no passwords. The
gateway expires tokens. `storage.auth.permissions` decides what a user can do, by the union of the key ranges of the
user's roles (`PermittedRanges`). There `end` is None for a range without upper bound, and a single key is the range up
to its immediate successor.

Invariants: every change of a user, role or permission increments the auth revision, and so does disabling
authentication; memory and tables are equal; members that applied the same entries have the same users and roles.
"""

from base64 import b64decode
from binascii import Error as Base64Error
from bisect import bisect_right
from collections.abc import Iterable
from struct import Struct
from typing import Final, NamedTuple

from protocol.caller import FIRST_AUTH_REVISION, ROOT, TokenAssignment, password_id
from protocol.errors import ClientError, Corruption, ErrorCode
from protocol.feed import Tables
from protocol.protobuf import rpc_pb2 as rpc
from protocol.protobuf.auth_pb2 import Permission, Role, User, UserAddOptions
from protocol.types import Index
from storage.engine.engine import Engine
from storage.key_ranges import KeyRange, merge_ranges
from storage.mvcc.records import (
    AUTH_KEY,
    PASSWORD_SINCE,
    PASSWORD_SINCE_END,
    ROLE,
    ROLE_END,
    USER,
    USER_END,
    request_bounds,
)
from storage.mvcc.write_batch import UnwrittenChanges

_STATE: Final = Struct(">BBQ")
_STATE_FORMAT: Final = 1
_EVERYTHING: Final = Permission(permType=Permission.READWRITE, range_end=b"\x00")
"""The permission that RoleGet shows for the role root. It is not stored."""


class PermittedRanges:
    """A set of key ranges, merged so that they neither overlap nor touch."""

    __slots__ = ("_ends", "_starts")

    def __init__(self, ranges: Iterable[KeyRange]) -> None:
        merged = merge_ranges(ranges)
        self._starts = [start for start, _ in merged]
        self._ends = [end for _, end in merged]

    def __len__(self) -> int:
        return len(self._starts)

    def range_containing(self, key: bytes) -> KeyRange | None:
        """Return the range that contains `key`, or None."""
        index = bisect_right(self._starts, key) - 1
        if index < 0:
            return None
        end = self._ends[index]
        return (self._starts[index], end) if end is None or key < end else None

    def gaps(self) -> list[KeyRange]:
        """Return the ranges that are not in the set."""
        pairs = zip([b"", *self._ends], [*self._starts, None], strict=True)
        return [(start, end) for start, end in pairs if start is not None and start != end]

    def within(self, start: bytes, end: bytes | None) -> list[KeyRange]:
        """Return the parts of a range that are in the set."""
        return merge_ranges(
            (max(start, first), min([each for each in (end, last) if each is not None], default=None))
            for first, last in zip(self._starts, self._ends, strict=True)
        )

    def cover(self, start: bytes, end: bytes | None) -> bool:
        """Return whether the set contains the whole range; for an empty range, whether it contains `start`."""
        index = bisect_right(self._starts, start) - 1
        if index < 0:
            return False
        last = self._ends[index]
        if last is None:
            return True
        return start < last and end is not None and end <= last


class TokenChanges(NamedTuple):
    """The hash of a new token. An empty `token` removes all tokens of the user; an empty `user` removes all tokens."""

    user: str
    token: str


class Restrictions(NamedTuple):
    """The users that may have lost a right or a password since an auth revision."""

    since: int
    users: tuple[str, ...]
    """The empty name stands for requests without a user."""


class Grants(NamedTuple):
    """The ranges that a user can read and write through all its roles."""

    read: PermittedRanges
    write: PermittedRanges


class AuthStore:
    """The auth store of one member. It adds its changes to those of the entry being applied."""

    def __init__(self, engine: Engine, unwritten: UnwrittenChanges) -> None:
        self._unwritten = unwritten
        self.enabled, self.revision = auth_state_of(engine)
        self.changed = False
        """Whether something changed since `take_token_changes` that the gateway must know."""
        self._token_changes: list[TokenChanges] = []
        self._grants: dict[str, Grants] = {}
        """Cache by user; cleared with every change. Requests without a user have the name ""."""
        self._restricted: set[str] = set()
        self._restricted_since = self.revision
        self.users: dict[str, User] = {}
        self.roles: dict[str, Role] = {}
        for key, data in engine.scan(USER, USER_END):
            self.users[key[1:].decode()] = User.FromString(data)
        for key, data in engine.scan(ROLE, ROLE_END):
            self.roles[key[1:].decode()] = Role.FromString(data)
        self._changed_users: set[str] = set()
        self.notes_passwords = False
        """Whether the cluster version has `password_since`."""
        self.password_since = {
            key.removeprefix(PASSWORD_SINCE).decode(): int.from_bytes(data, "big")
            for key, data in engine.scan(PASSWORD_SINCE, PASSWORD_SINCE_END)
        }
        """By user: the auth revision of its password. A token that was checked before it can have ended."""

    # --- queries -----------------------------------------------------------------------------------

    def has_role(self, user: str, role: str) -> bool:
        found = self.users.get(user)
        return found is not None and role in found.roles

    @property
    def root_users(self) -> tuple[str, ...]:
        """Names of the users with the role root, sorted."""
        return tuple(sorted(name for name, user in self.users.items() if ROOT in user.roles))

    def grants_of(self, user: str) -> Grants:
        """Return the ranges that a user can read and write. Roles that no longer exist grant nothing."""
        return self._grants.get(user) or self._find_grants(user, self.users[user].roles)

    def grants_without_user(self, role: str) -> Grants:
        """Return the ranges that requests without credentials can read and write. `role` must always be the same."""
        return self._grants.get("") or self._find_grants("", (role,))

    def _find_grants(self, user: str, roles: Iterable[str]) -> Grants:
        read: list[KeyRange] = []
        write: list[KeyRange] = []
        for name in roles:
            for permission in self.roles.get(name, Role()).keyPermission:
                span = request_bounds(permission.key, permission.range_end)
                if permission.permType in (Permission.READ, Permission.READWRITE):
                    read.append(span)
                if permission.permType in (Permission.WRITE, Permission.READWRITE):
                    write.append(span)
        made = self._grants[user] = Grants(PermittedRanges(read), PermittedRanges(write))
        return made

    def take_token_changes(self) -> list[TokenChanges]:
        """Return the changes to tokens since the last call, in order."""
        self.changed = False
        token_changes, self._token_changes = self._token_changes, []
        return token_changes

    def take_restrictions(self) -> Restrictions:
        """Return the restrictions since the last call, or since the store was opened."""
        taken = Restrictions(self._restricted_since, tuple(sorted(self._restricted)))
        self._restricted_since, self._restricted = self.revision, set()
        return taken

    def take_password_ids(self, *, of_all: bool) -> dict[str, str]:
        """Return the `password_id` of all users, or of those that changed since the last call; "" for a deleted one."""
        names, self._changed_users = list(self.users) if of_all else sorted(self._changed_users), set()
        return {name: password_id(self.users[name].password) if name in self.users else "" for name in names}

    def status(self) -> bytes:
        """Return an AuthStatusResponse without its header."""
        return rpc.AuthStatusResponse(enabled=self.enabled, authRevision=self.revision).SerializeToString()

    def show_user(self, name: str) -> bytes:
        """Return an AuthUserGetResponse without its header."""
        return rpc.AuthUserGetResponse(roles=self._user(name).roles).SerializeToString()

    def show_users(self) -> bytes:
        """Return an AuthUserListResponse without its header."""
        return rpc.AuthUserListResponse(users=_sorted_names(self.users)).SerializeToString()

    def show_role(self, name: str) -> bytes:
        """Return an AuthRoleGetResponse without its header."""
        role = self._role(name)
        shown = [_EVERYTHING] if name == ROOT else role.keyPermission
        return rpc.AuthRoleGetResponse(perm=shown).SerializeToString()

    def show_roles(self) -> bytes:
        """Return an AuthRoleListResponse without its header."""
        return rpc.AuthRoleListResponse(roles=_sorted_names(self.roles)).SerializeToString()

    def password_hash(self, name: str) -> bytes:
        """Return the password hash of a user.

        Raises:
            ClientError: authentication is disabled, or the user does not exist or has no password.
        """
        if not self.enabled:
            raise ClientError(ErrorCode.AUTH_NOT_ENABLED)
        user = self.users.get(name)
        if user is None:
            raise ClientError(ErrorCode.AUTH_FAILED)
        if user.options.no_password:
            raise ClientError(ErrorCode.NO_PASSWORD_USER)
        return user.password

    # --- authentication ----------------------------------------------------------------------------

    def enable(self) -> None:
        """Enable authentication; no effect if it is enabled.

        Raises:
            ClientError: the user root does not exist or lacks the role root, so no user could disable it again.
        """
        if self.enabled:
            return
        if ROOT not in self.users:
            raise ClientError(ErrorCode.ROOT_USER_NOT_EXIST)
        if not self.has_role(ROOT, ROOT):
            raise ClientError(ErrorCode.ROOT_ROLE_NOT_EXIST)
        self.enabled = True
        self._save_state()

    def disable(self) -> None:
        if not self.enabled:
            return
        self.enabled = False
        self._token_changes.append(TokenChanges("", ""))
        self._increment_revision()

    def replace(self, tables: Tables) -> None:
        """Take the users, the roles and the revision of another store. All tokens and permits end."""
        users = {name: User.FromString(row) for name, row in tables.users.items()}
        roles = {name: Role.FromString(row) for name, row in tables.roles.items()}
        for name in sorted(self.users.keys() | users.keys()):
            self._put_user(name, users.get(name))
            self._log_out(name)
        for name in sorted(self.roles.keys() | roles.keys()):
            self._put_role(name, roles.get(name))
        self._restricted.add("")
        self.enabled, self.revision = tables.is_auth_enabled, tables.auth_revision
        self._save_state()

    def assign_token(self, assignment: TokenAssignment, index: Index) -> str:
        """Return the `hash_token` of a new token for a user whose password was checked; the prefix is hashed already.

        Raises:
            ClientError: authentication is disabled, or users or roles have changed since the check, so it must be
                repeated.
        """
        if not self.enabled:
            raise ClientError(ErrorCode.AUTH_NOT_ENABLED)
        if assignment.revision != self.revision:
            raise ClientError(ErrorCode.AUTH_OLD_REVISION)
        user = self.users.get(assignment.user)
        if user is None or user.options.no_password:
            raise ClientError(ErrorCode.AUTH_FAILED)
        token = f"{assignment.prefix}.{index}"
        self._token_changes.append(TokenChanges(assignment.user, token))
        self.changed = True
        return token

    # --- users -------------------------------------------------------------------------------------

    def add_user(self, request: rpc.AuthUserAddRequest) -> None:
        """Add a user without roles."""
        if not request.name:
            raise ClientError(ErrorCode.USER_EMPTY)
        if request.name in self.users:
            raise ClientError(ErrorCode.USER_ALREADY_EXISTS)
        user = User(name=request.name.encode(), options=UserAddOptions(no_password=request.options.no_password))
        if not request.options.no_password:
            user.password = _decode_hash(request.hashedPassword)
        self._put_user(request.name, user)
        self._increment_revision()
        self._note_password(request.name)

    def delete_user(self, name: str) -> None:
        """Delete a user and its tokens."""
        if self.enabled and name == ROOT:
            raise ClientError(ErrorCode.INVALID_AUTH_MANAGEMENT)
        self._user(name)
        self._put_user(name, None)
        self._log_out(name)
        self._increment_revision()
        self._note_password(name)

    def change_password(self, request: rpc.AuthUserChangePasswordRequest) -> None:
        """Replace a user's password hash and remove its tokens. A user without password stays without."""
        user = self._user(request.name)
        if not user.options.no_password:
            user.password = _decode_hash(request.hashedPassword)
        self._put_user(request.name, user)
        self._log_out(request.name)
        self._increment_revision()
        self._note_password(request.name)

    def grant_role(self, request: rpc.AuthUserGrantRoleRequest) -> None:
        """Grant a role to a user; no effect if the user has it. The role root need not exist."""
        user = self._user(request.user)
        if request.role != ROOT:
            self._role(request.role)
        if request.role in user.roles:
            return
        roles = sorted([*user.roles, request.role], key=str.encode)
        user.roles[:] = roles
        self._put_user(request.user, user)
        self._increment_revision()

    def revoke_role(self, request: rpc.AuthUserRevokeRoleRequest) -> None:
        if self.enabled and request.name == ROOT and request.role == ROOT:
            raise ClientError(ErrorCode.INVALID_AUTH_MANAGEMENT)
        user = self._user(request.name)
        if not self._remove_role(request.name, user, request.role):
            raise ClientError(ErrorCode.ROLE_NOT_GRANTED)
        self._increment_revision()

    # --- roles -------------------------------------------------------------------------------------

    def add_role(self, name: str) -> None:
        if not name:
            raise ClientError(ErrorCode.ROLE_EMPTY)
        if name in self.roles:
            raise ClientError(ErrorCode.ROLE_ALREADY_EXISTS)
        self._put_role(name, Role(name=name.encode()))
        self._increment_revision()

    def delete_role(self, name: str) -> None:
        """Delete a role and revoke it from all users."""
        if self.enabled and name == ROOT:
            raise ClientError(ErrorCode.INVALID_AUTH_MANAGEMENT)
        self._role(name)
        self._put_role(name, None)
        self._restrict_role(name)
        for user_name, user in self.users.items():
            self._remove_role(user_name, user, name)
        self._increment_revision()

    def grant_permission(self, request: rpc.AuthRoleGrantPermissionRequest) -> None:
        """Grant a role a permission on a key or range, or change the type of the permission on the same range."""
        if not request.HasField("perm"):
            raise ClientError(ErrorCode.PERMISSION_NOT_GIVEN)
        given = request.perm
        if not given.key or (given.range_end and given.range_end != b"\x00" and given.range_end <= given.key):
            raise ClientError(ErrorCode.INVALID_AUTH_MANAGEMENT)
        role = self._role(request.name)
        for permission in role.keyPermission:
            if (permission.key, permission.range_end) == (given.key, given.range_end):
                if given.permType not in (permission.permType, Permission.READWRITE):
                    self._restrict_role(request.name)
                permission.permType = given.permType
                break
        else:
            ordered = sorted([*role.keyPermission, given], key=lambda permission: permission.key)
            role = Role(name=role.name, keyPermission=ordered)
        self._put_role(request.name, role)
        self._increment_revision()

    def revoke_permission(self, request: rpc.AuthRoleRevokePermissionRequest) -> None:
        """Revoke a role's permission on exactly this key or range."""
        role = self._role(request.role)
        kept = [
            permission
            for permission in role.keyPermission
            if (permission.key, permission.range_end) != (request.key, request.range_end)
        ]
        if len(kept) == len(role.keyPermission):
            raise ClientError(ErrorCode.PERMISSION_NOT_GRANTED)
        self._put_role(request.role, Role(name=role.name, keyPermission=kept))
        self._restrict_role(request.role)
        self._increment_revision()

    # --- tables ------------------------------------------------------------------------------------

    def _user(self, name: str) -> User:
        user = self.users.get(name)
        if user is None:
            raise ClientError(ErrorCode.USER_NOT_FOUND)
        return user

    def _role(self, name: str) -> Role:
        role = self.roles.get(name)
        if role is None:
            raise ClientError(ErrorCode.ROLE_NOT_FOUND)
        return role

    def _remove_role(self, name: str, user: User, role: str) -> bool:
        if role not in user.roles:
            return False
        user.roles.remove(role)
        self._put_user(name, user)
        self._restricted.add(name)
        return True

    def _log_out(self, name: str) -> None:
        self._token_changes.append(TokenChanges(name, ""))
        self._restricted.add(name)

    def _note_password(self, name: str) -> None:
        if not self.notes_passwords:
            return
        row = self.revision.to_bytes(8, "big") if name in self.users else None
        self._unwritten.changes[PASSWORD_SINCE + name.encode()] = row
        self.password_since[name] = self.revision
        if row is None:
            del self.password_since[name]

    def _restrict_role(self, role: str) -> None:
        """Note the users of a role. Requests without a user can have any role, by a setting."""
        self._restricted.update(["", *[name for name, user in self.users.items() if role in user.roles]])

    def _put_user(self, name: str, user: User | None) -> None:
        self._changed_users.add(name)
        if user is None:
            del self.users[name]
        else:
            self.users[name] = user
        self._unwritten.changes[USER + name.encode()] = None if user is None else user.SerializeToString()

    def _put_role(self, name: str, role: Role | None) -> None:
        if role is None:
            del self.roles[name]
        else:
            self.roles[name] = role
        self._unwritten.changes[ROLE + name.encode()] = None if role is None else role.SerializeToString()

    def _increment_revision(self) -> None:
        self.revision += 1
        self._save_state()

    def _save_state(self) -> None:
        self._grants.clear()
        self.changed = True
        self._unwritten.changes[AUTH_KEY] = _STATE.pack(_STATE_FORMAT, self.enabled, self.revision)

    def check(self, engine: Engine) -> None:
        """Assert that memory and tables are equal; only between entries."""
        stored = {key: User.FromString(data) for key, data in engine.scan(USER, USER_END)}
        assert stored == {USER + name.encode(): user for name, user in self.users.items()}, "users differ"
        roles = {key: Role.FromString(data) for key, data in engine.scan(ROLE, ROLE_END)}
        assert roles == {ROLE + name.encode(): role for name, role in self.roles.items()}, "roles differ"
        assert auth_state_of(engine) == (self.enabled, self.revision), "the auth state differs"


def auth_state_of(engine: Engine) -> tuple[bool, int]:
    """Return whether authentication is enabled, and the revision of the rights. Raise `Corruption` if damaged."""
    if (data := engine.get(AUTH_KEY)) is None:
        return False, FIRST_AUTH_REVISION
    if len(data) != _STATE.size or data[0] != _STATE_FORMAT:
        raise Corruption(f"auth state of {len(data)} bytes and format {data[:1].hex()}")
    _, enabled, revision = _STATE.unpack(data)
    return bool(enabled), revision


def _decode_hash(hashed: str) -> bytes:
    """Return the hash in a request. etcd reports invalid base64 with this error."""
    try:
        return b64decode(hashed, validate=True)
    except (Base64Error, ValueError) as error:
        raise ClientError(ErrorCode.NO_PASSWORD_USER) from error


def _sorted_names(names: dict[str, User] | dict[str, Role]) -> list[str]:
    return sorted(names, key=str.encode)
