"""The RPCs of Auth. Those with a password have several steps, because threads check and hash passwords.

Invariants:
* a password is hashed only after the caller's permission is checked;
* a password is in no log, message or response; from cluster version 0.4 on, a token is only in its response;
* at most `PASSWORD_WORKERS_MAX` threads work on passwords, so that the event loop keeps a processor;
* at most `PASSWORD_JOBS_MAX` passwords wait; the users whose passwords they are take turns, and so do the clients that
  try one user's.
"""

import time
from base64 import b64encode
from collections.abc import Callable
from functools import partial
from typing import Final, NamedTuple

import msgpack
from google.protobuf.message import Message

from actors.gateway.core.authorization import Tokens
from actors.gateway.core.calls import Call, Steps
from actors.gateway.core.methods import (
    STORE,
    Method,
    RequiredAccess,
    Route,
    command,
    internal,
    linearizable,
    parse_to_keep,
    parsed,
)
from actors.gateway.core.router import Core
from actors.gateway.core.sharing import FairQueue, SharedLimit
from actors.gateway.services.auth.passwords import BcryptPasswords, Passwords
from actors.gateway.services.auth.tokens import SimpleTokens
from actors.runtime.effects import RunInBackground
from actors.runtime.scheduler import TurnHook
from config.auth import SIMPLE
from config.cluster import AuthConfig
from protocol import rpcs
from protocol.caller import TokenAssignment, encode_token_assignment, hash_prefix
from protocol.commands import CommandKind, ReadKind
from protocol.errors import ClientError, ErrorCode
from protocol.messages.gateway_applier import PasswordHashFinished
from protocol.protobuf import rpc_pb2 as rpc
from protocol.versions import V0_4
from storage.spool import whole

PASSWORD_WORKERS_MAX: Final = 2
PASSWORD_JOBS_MAX: Final = 1000

Signer = Callable[[str, int, bytes], str]
"""Returns a signed token for a user, an auth revision and a password hash; slow, so it runs in a thread."""


class PasswordWorkers:
    """Gives the jobs of open calls to threads."""

    def __init__(self, core: Core) -> None:
        self._core = core
        self._waiting: dict[Call, Callable[[], bytes]] = {}
        self._turns: FairQueue[Call] = FairQueue()
        self._limit: SharedLimit[Call] = SharedLimit(
            PASSWORD_JOBS_MAX, lambda call: core.calls.answer(call, ErrorCode.TOO_MANY_REQUESTS, b"")
        )
        self._running: dict[int, tuple[Call, list[Exception]]] = {}
        """By the number of the job; with the list in which its thread leaves an unexpected exception."""
        self._last_number = 0
        self._hook = TurnHook(core.scheduler, self._start)
        core.calls.rooms.append(self)
        core.handlers.add(PasswordHashFinished, self._on_finished)

    def run(self, call: Call, user: str, job: Callable[[], bytes], *, is_quick: bool = False) -> Steps:
        """Return the result of `job`, or raise its `ClientError`. A quick job runs first, and has no limit."""
        self._core.open(call)
        if not is_quick and not self._limit.take(call.credentials.holder, call):
            raise ClientError(ErrorCode.TOO_MANY_REQUESTS)
        self._waiting[call] = job
        (self._turns.appendleft if is_quick else self._turns.append)((user, *call.credentials.holder.path), call)
        self._hook.plan()
        try:
            return (yield)
        finally:  # also when the call ends without an answer, which closes its generator
            self._forget(call)

    def _forget(self, call: Call) -> None:
        self._waiting.pop(call, None)
        self._turns.discard(call)
        self._limit.release(call)

    def _start(self) -> bool:
        while self._waiting and len(self._running) < PASSWORD_WORKERS_MAX:
            call = self._turns.popleft()
            self._last_number += 1
            unexpected: list[Exception] = []
            self._running[self._last_number] = call, unexpected
            work = partial(_run, self._last_number, self._waiting[call], unexpected)
            self._core.scheduler.effects.append(RunInBackground(work, "password"))
            self._forget(call)
        return bool(self._waiting)

    def _on_finished(self, message: PasswordHashFinished) -> None:
        call, unexpected = self._running.pop(message.job_number)
        for error in unexpected:
            self._core.errors.report(error, "password")
        self._core.calls.answer(call, message.code, message.result)

    def waiting_calls(self) -> list[Call]:
        return [*self._waiting, *(call for call, _ in self._running.values())]

    def drop_closed(self) -> None:
        """Do nothing: `run` removes a job when its call ends."""


def _run(number: int, job: Callable[[], bytes], unexpected: list[Exception]) -> PasswordHashFinished:
    try:
        return PasswordHashFinished(job_number=number, code=0, result=job())
    except ClientError as error:
        return PasswordHashFinished(job_number=number, code=int(error.code), result=b"")
    except Exception as error:  # noqa: BLE001 - only this call fails
        unexpected.append(error)
        return PasswordHashFinished(job_number=number, code=int(ErrorCode.INTERNAL), result=b"")


def _method(number: int, name: str, request: type[Message], route: Route | None, json_path: str) -> Method:
    return Method(number, "etcdserverpb.Auth", name, parsed(request, route), STORE, (f"/auth/{json_path}",))


AUTHENTICATE: Final = _method(
    rpcs.AUTHENTICATE, "Authenticate", rpc.AuthenticateRequest, None, "authenticate"
)._replace(access=RequiredAccess.NOTHING)
USER_ADD: Final = _method(rpcs.USER_ADD, "UserAdd", rpc.AuthUserAddRequest, None, "user/add")
CHANGE_PASSWORD: Final = _method(
    rpcs.USER_CHANGE_PASSWORD, "UserChangePassword", rpc.AuthUserChangePasswordRequest, None, "user/changepw"
)
METHODS: Final = (
    AUTHENTICATE,
    USER_ADD,
    CHANGE_PASSWORD,
    _method(rpcs.AUTH_ENABLE, "AuthEnable", rpc.AuthEnableRequest, command(CommandKind.AUTH_ENABLE), "enable"),
    _method(rpcs.AUTH_DISABLE, "AuthDisable", rpc.AuthDisableRequest, command(CommandKind.AUTH_DISABLE), "disable"),
    _method(rpcs.AUTH_STATUS, "AuthStatus", rpc.AuthStatusRequest, linearizable(ReadKind.AUTH_STATUS), "status"),
    _method(rpcs.USER_GET, "UserGet", rpc.AuthUserGetRequest, linearizable(ReadKind.USER_GET), "user/get"),
    _method(rpcs.USER_LIST, "UserList", rpc.AuthUserListRequest, linearizable(ReadKind.USER_LIST), "user/list"),
    _method(rpcs.USER_DELETE, "UserDelete", rpc.AuthUserDeleteRequest, command(CommandKind.USER_DELETE), "user/delete"),
    _method(
        rpcs.USER_GRANT_ROLE,
        "UserGrantRole",
        rpc.AuthUserGrantRoleRequest,
        command(CommandKind.USER_GRANT_ROLE),
        "user/grant",
    ),
    _method(
        rpcs.USER_REVOKE_ROLE,
        "UserRevokeRole",
        rpc.AuthUserRevokeRoleRequest,
        command(CommandKind.USER_REVOKE_ROLE),
        "user/revoke",
    ),
    _method(rpcs.ROLE_ADD, "RoleAdd", rpc.AuthRoleAddRequest, command(CommandKind.ROLE_ADD), "role/add"),
    _method(rpcs.ROLE_GET, "RoleGet", rpc.AuthRoleGetRequest, linearizable(ReadKind.ROLE_GET), "role/get"),
    _method(rpcs.ROLE_LIST, "RoleList", rpc.AuthRoleListRequest, linearizable(ReadKind.ROLE_LIST), "role/list"),
    _method(rpcs.ROLE_DELETE, "RoleDelete", rpc.AuthRoleDeleteRequest, command(CommandKind.ROLE_DELETE), "role/delete"),
    _method(
        rpcs.ROLE_GRANT_PERMISSION,
        "RoleGrantPermission",
        rpc.AuthRoleGrantPermissionRequest,
        command(CommandKind.ROLE_GRANT_PERMISSION),
        "role/grant",
    ),
    _method(
        rpcs.ROLE_REVOKE_PERMISSION,
        "RoleRevokePermission",
        rpc.AuthRoleRevokePermissionRequest,
        command(CommandKind.ROLE_REVOKE_PERMISSION),
        "role/revoke",
    ),
)
VERIFY_PASSWORD: Final = internal("v2.VerifyPassword", None, RequiredAccess.NOTHING)
"""Takes an AuthenticateRequest, and answers the auth revision in digits if the password is right. It writes nothing."""


class Authenticator(NamedTuple):
    """How a gateway makes and checks tokens and passwords."""

    tokens: Tokens
    passwords: Passwords
    signs: bool = False
    """Whether tokens are signed (JWT), not simple ones."""
    signer: Signer | None = None
    """None if this node has no private key and can only verify tokens."""

    @classmethod
    def of(cls, config: AuthConfig) -> Authenticator:
        """Return the authenticator that the configuration describes.

        Raises:
            ConfigError: a key for signed tokens cannot be used.
        """
        options, passwords = config.token_options, BcryptPasswords(config.bcrypt_cost)
        if options.kind == SIMPLE:
            return cls(SimpleTokens(config.token_ttl_s * 1000), passwords)
        from actors.gateway.services.auth.signed_tokens import SignedTokens

        tokens = SignedTokens(options, time.time)
        return cls(tokens, passwords, True, tokens.sign if tokens.can_sign else None)


class AuthService:
    """The calls that have a password."""

    def __init__(self, core: Core, authenticator: Authenticator) -> None:
        self._core = core
        self._authenticator = authenticator
        self._passwords = authenticator.passwords
        self._workers = PasswordWorkers(core)
        core.serve_steps(AUTHENTICATE, self._authenticate)
        core.serve_steps(VERIFY_PASSWORD, self._verify_password)
        core.serve_steps(USER_ADD, self._add_user)
        core.serve_steps(CHANGE_PASSWORD, self._change_password)

    def _authenticate(self, call: Call) -> Steps:
        """Read the stored hash, check the password, make a token; start again if users have changed meanwhile."""
        core, request = self._core, parse_to_keep(rpc.AuthenticateRequest, call.body)
        name, password = request.name, request.password
        while True:
            revision, hashed = msgpack.unpackb(whole((yield from self._read_hash(call, name))))
            job = partial(self._make_token, name, password, hashed, revision)
            is_quick = self._passwords.has_verified(password, hashed)
            token = whole((yield from self._workers.run(call, name, job, is_quick=is_quick))).decode()
            if self._authenticator.signs:
                status = whole((yield from core.step(call, linearizable(ReadKind.AUTH_STATUS), b"")))
                header = rpc.AuthStatusResponse.FromString(status).header
                return rpc.AuthenticateResponse(header=header, token=token).SerializeToString()
            try:
                return (yield from self._assign_token(call, name, token, revision))
            except ClientError as error:
                if error.code is not ErrorCode.AUTH_OLD_REVISION:
                    raise

    def _assign_token(self, call: Call, name: str, prefix: str, revision: int) -> Steps:
        """Log a simple token, and return the AuthenticateResponse."""
        kind, logged = CommandKind.ASSIGN_HASHED_TOKEN, hash_prefix(prefix)
        if self._core.version < V0_4:
            kind, logged = CommandKind.ASSIGN_TOKEN, prefix
        assignment = encode_token_assignment(TokenAssignment(name, logged, revision))
        answer = yield from self._core.step(call, command(kind), assignment)
        response = rpc.AuthenticateResponse.FromString(whole(answer))
        response.token = f"{prefix}.{response.token.rpartition('.')[2]}"
        return response.SerializeToString()

    def _verify_password(self, call: Call) -> Steps:
        request = parse_to_keep(rpc.AuthenticateRequest, call.body)
        revision, hashed = msgpack.unpackb(whole((yield from self._read_hash(call, request.name))))
        if not self._passwords.has_verified(request.password, hashed):
            yield from self._workers.run(call, request.name, partial(self._match, request.password, hashed))
        return b"%d" % revision

    def _read_hash(self, call: Call, name: str) -> Steps:
        """Return the auth revision and the stored hash of a user's password, packed."""
        if len(call.body) > self._core.config.limits.max_request_bytes:
            raise ClientError(ErrorCode.REQUEST_TOO_LARGE)
        return self._core.step(call, linearizable(ReadKind.CREDENTIALS), name.encode())

    def _match(self, password: str, hashed: bytes) -> bytes:
        """Raise `ClientError` unless the password is right; runs in a thread."""
        if not self._passwords.matches(password, hashed):
            raise ClientError(ErrorCode.AUTH_FAILED)
        return b""

    def _make_token(self, name: str, password: str, hashed: bytes, revision: int) -> bytes:
        """Return a signed token, or the random prefix of a simple one; runs in a thread."""
        self._match(password, hashed)
        if not self._authenticator.signs:
            return self._passwords.token_prefix().encode()
        if self._authenticator.signer is None:
            raise ClientError(ErrorCode.TOKENS_VERIFIED_ONLY)
        return self._authenticator.signer(name, revision, hashed).encode()

    def _add_user(self, call: Call) -> Steps:
        """Add a user with the client's hash, with a new hash of the client's password, or without a password."""
        request = parse_to_keep(rpc.AuthUserAddRequest, call.body)
        if request.options.no_password:
            request.password = request.hashedPassword = ""
        elif request.password or not request.hashedPassword:
            yield from self._hash_password(call, request)
        return (yield from self._core.step(call, command(CommandKind.USER_ADD), request.SerializeToString()))

    def _change_password(self, call: Call) -> Steps:
        request = parse_to_keep(rpc.AuthUserChangePasswordRequest, call.body)
        if request.password:
            yield from self._hash_password(call, request)
        return (
            yield from self._core.step(call, command(CommandKind.USER_CHANGE_PASSWORD), request.SerializeToString())
        )

    def _hash_password(self, call: Call, request: rpc.AuthUserAddRequest | rpc.AuthUserChangePasswordRequest) -> Steps:
        """Check the caller's permission, and replace the password in `request` by its hash."""
        access = self._core.access
        if access.enabled and call.identity.user not in access.root_users:
            yield from self._core.step(call, linearizable(ReadKind.PERMIT_ROOT), b"")
        hashed = yield from self._workers.run(call, request.name, partial(self._passwords.hash, request.password))
        request.password, request.hashedPassword = "", b64encode(whole(hashed)).decode()
        return hashed
