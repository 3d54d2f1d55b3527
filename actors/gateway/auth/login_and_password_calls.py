"""Calls with several steps: passwords are checked or hashed by threads, or this node must catch up first.

Invariants:
* a password is hashed only after the caller's permission is checked;
* a password is in no log, message or response.
"""

import time
from base64 import b64encode
from collections.abc import Callable
from functools import partial
from typing import NamedTuple, Protocol

import msgpack

from actors.gateway.auth.bcrypt_passwords import BcryptPasswords, Passwords
from actors.gateway.auth.credentials_from_headers import Credentials
from actors.gateway.auth.identity_from_credentials import Authorization
from actors.gateway.auth.password_workers import PasswordWorkers
from actors.gateway.auth.simple_tokens import SimpleTokens, Tokens
from actors.gateway.core_interface import CallHandler, PendingCall
from actors.gateway.internal_requests import InternalRequests, OnAnswer
from actors.gateway.request_batcher import RequestBatcher
from actors.gateway.rpc_table import PERMIT_ROOT, PERMIT_WATCH, Method
from config.auth_token_option import SIMPLE
from config.cluster_settings import AuthConfig
from protocol.errors import ClientError, ErrorCode
from protocol.log_entries.caller_identity import TokenAssignment, encode_token_assignment
from protocol.log_entries.command_batch import CommandKind, ReadKind
from protocol.messages.authentication import PasswordHashFinished
from protocol.protobuf import rpc_pb2 as rpc
from protocol.types import Millis
from storage.spool import Body, whole

Step = Callable[[int, bytes], None]
"""Continues a call, given the code and body of the last step's answer."""
Signer = Callable[[str, int], str]
"""Returns a signed token for a user and an auth revision; slow, so it runs in a thread."""


class Authenticator(NamedTuple):
    """How a gateway makes and checks tokens and passwords."""

    tokens: Tokens
    passwords: Passwords
    signs: bool = False
    """Whether tokens are signed (JWT), not simple ones."""
    signer: Signer | None = None
    """None if this node has no private key and can only verify tokens."""

    @classmethod
    def of(cls, config: AuthConfig) -> "Authenticator":
        """Return the authenticator that the configuration describes.

        Raises:
            ConfigError: a key for signed tokens cannot be used.
        """
        options, passwords = config.token_options, BcryptPasswords(config.bcrypt_cost)
        if options.kind == SIMPLE:
            return cls(SimpleTokens(config.token_ttl_s * 1000), passwords)
        from actors.gateway.auth.jwt_tokens import SignedTokens

        tokens = SignedTokens(options, time.time)
        return cls(tokens, passwords, True, tokens.sign if tokens.can_sign else None)


class AuthenticationCore(CallHandler, Protocol):
    """The part of `GatewayCore` that `Authentication` uses."""

    access: Authorization
    now: Millis


class Authentication:
    """Runs the steps of these calls for one gateway."""

    def __init__(
        self,
        core: AuthenticationCore,
        authenticator: Authenticator,
        internal_requests: InternalRequests,
        commands: RequestBatcher,
        reads: RequestBatcher,
    ) -> None:
        self.steps: dict[int, Step] = {}
        """The next step of each open call; it receives the answer instead of the client."""
        self._core = core
        self._internal_requests = internal_requests
        self._commands = commands
        self._reads = reads
        self._passwords = authenticator.passwords
        self._signer = authenticator.signer
        self._signs = authenticator.signs
        self.workers = PasswordWorkers(self._refuse_job, core.errors)

    # --- first steps -------------------------------------------------------------------------------

    def refused(
        self,
        code: ErrorCode,
        call_id: int,
        method: Method,
        body: bytes,
        now: Millis,
        deadline: Millis | None,
        credentials: Credentials,
    ) -> None:
        """Refuse a call; with the code `PENDING`, catch up first and then handle it from the beginning."""
        core = self._core
        self._core.now = now
        if code != ErrorCode.PENDING:
            core.finish(call_id, code, b"")
            return

        def again(outcome: int, _body: bytes) -> None:
            if outcome:
                core.finish(call_id, outcome, b"")
            else:
                core.submit(call_id, method, body, core.now, deadline, credentials._replace(has_caught_up=True))

        call = PendingCall(call_id, deadline, credentials.holder, kept_bytes=len(body) + len(credentials.token))
        self._ask(call, self._reads, ReadKind.BARRIER, b"", again)

    def refuse_anonymous(
        self, call_id: int, method: Method, body: bytes, now: Millis, deadline: Millis | None, credentials: Credentials
    ) -> None:
        """Refuse a call without a user, after this node has caught up and authentication is still enabled.

        The store would refuse it as well, but requests without credentials would fill the log of every node.
        """
        code = ErrorCode.USER_EMPTY if credentials.has_caught_up else ErrorCode.PENDING
        self.refused(code, call_id, method, body, now, deadline, credentials)

    def begin(self, call: PendingCall, kind: int, body: bytes, now: Millis) -> None:
        """Start a call with `Route.AUTHENTICATION`; `body` is known to be valid."""
        self._core.now = now
        if kind == CommandKind.ASSIGN_TOKEN:
            request = rpc.AuthenticateRequest.FromString(body)
            self._authenticate(call._replace(kept_bytes=len(request.password)), request.name, request.password)
        elif kind == ReadKind.CREDENTIALS:
            self._verify_password(call._replace(kept_bytes=len(body)), rpc.AuthenticateRequest.FromString(body))
        elif kind == CommandKind.USER_ADD:
            self._add_user(call, rpc.AuthUserAddRequest.FromString(body))
        else:
            self._change_password(call, rpc.AuthUserChangePasswordRequest.FromString(body))

    def permit_watch(self, body: bytes, now: Millis, credentials: Credentials, on_answer: OnAnswer) -> bool:
        """Ask the store whether a user is allowed to watch a range; return False if no check is necessary."""
        if self._core.access.must_authorize:
            self._internal_requests.submit(PERMIT_WATCH, body, now, credentials, on_answer)
        return self._core.access.must_authorize

    def permit_root(self, now: Millis, credentials: Credentials, on_answer: OnAnswer) -> bool:
        """Ask the store whether a user has the role root; return False if no check is necessary."""
        if self._core.access.must_authorize:
            self._internal_requests.submit(PERMIT_ROOT, b"", now, credentials, on_answer)
        return self._core.access.must_authorize

    # --- Authenticate ------------------------------------------------------------------------------

    def _authenticate(self, call: PendingCall, name: str, password: str) -> None:
        """Read the stored hash, check the password, assign a token; start again if users have changed meanwhile."""

        def on_hash(revision: int, hashed: bytes) -> None:
            check, on_done = partial(self._check, name, password, hashed, revision), partial(on_checked, revision)
            self._run_in_worker(call, name, check, on_done, quick=self._passwords.has_verified(password, hashed))

        def on_checked(revision: int, code: int, result: bytes) -> None:
            core = self._core
            if code:
                core.finish(call.call_id, code, b"")
            elif self._signs:
                self._ask(call, self._reads, ReadKind.AUTH_STATUS, b"", partial(on_header, result.decode()))
            else:
                order = encode_token_assignment(TokenAssignment(name, result.decode(), revision))
                self._ask(call, self._commands, CommandKind.ASSIGN_TOKEN, order, on_assigned)

        def on_header(token: str, code: int, body: bytes) -> None:
            answer = rpc.AuthenticateResponse(token=token)
            if not code:
                answer.header.CopyFrom(rpc.AuthStatusResponse.FromString(body).header)
            self._core.finish(call.call_id, code, b"" if code else answer.SerializeToString())

        def on_assigned(code: int, body: bytes) -> None:
            if code == ErrorCode.AUTH_OLD_REVISION:
                self._authenticate(call, name, password)
            else:
                self._core.finish(call.call_id, code, body)

        self._read_hash(call, name, on_hash)

    def _verify_password(self, call: PendingCall, request: rpc.AuthenticateRequest) -> None:
        """Answer with an error unless the password is right; this makes no token, so it writes nothing."""
        password = request.password

        def on_hash(_revision: int, hashed: bytes) -> None:
            if self._passwords.has_verified(password, hashed):
                self._core.finish(call.call_id, 0, b"")
            else:
                self._run_in_worker(call, request.name, lambda: self._match(password, hashed), on_matched)

        def on_matched(code: int, _result: bytes) -> None:
            self._core.finish(call.call_id, code, b"")

        self._read_hash(call, request.name, on_hash)

    def _read_hash(self, call: PendingCall, name: str, step: Callable[[int, bytes], None]) -> None:
        """Continue with the auth revision and the stored hash of a user's password."""

        def on_credentials(code: int, body: bytes) -> None:
            if code:
                self._core.finish(call.call_id, code, b"")
            else:
                step(*msgpack.unpackb(body))

        self._ask(call, self._reads, ReadKind.CREDENTIALS, name.encode(), on_credentials)

    def _match(self, password: str, hashed: bytes) -> bytes:
        """Raise `ClientError` unless the password is right; runs in a thread."""
        if not self._passwords.matches(password, hashed):
            raise ClientError(ErrorCode.AUTH_FAILED)
        return b""

    def _check(self, name: str, password: str, hashed: bytes, revision: int) -> bytes:
        """Return a signed token, or the random prefix of a simple one; runs in a thread."""
        self._match(password, hashed)
        if not self._signs:
            return self._passwords.token_prefix().encode()
        if self._signer is None:
            raise ClientError(ErrorCode.TOKENS_VERIFIED_ONLY)
        return self._signer(name, revision).encode()

    # --- UserAdd and UserChangePassword ------------------------------------------------------------

    def _add_user(self, call: PendingCall, request: rpc.AuthUserAddRequest) -> None:
        """Add a user with the client's hash, with a new hash of the client's password, or without a password."""
        if request.options.no_password:
            request.password = request.hashedPassword = ""
        if request.options.no_password or (request.hashedPassword and not request.password):
            self._propose(call, CommandKind.USER_ADD, request)
        else:
            self._with_hash(call, CommandKind.USER_ADD, request)

    def _change_password(self, call: PendingCall, request: rpc.AuthUserChangePasswordRequest) -> None:
        if request.password:
            self._with_hash(call, CommandKind.USER_CHANGE_PASSWORD, request)
        else:
            self._propose(call, CommandKind.USER_CHANGE_PASSWORD, request)

    def _with_hash(
        self, call: PendingCall, kind: CommandKind, request: rpc.AuthUserAddRequest | rpc.AuthUserChangePasswordRequest
    ) -> None:
        """Check the caller's permission, hash the password, then propose `request` with the hash."""
        password = request.password
        request.password = ""

        def on_permitted(code: int, _body: bytes) -> None:
            if code:
                self._core.finish(call.call_id, code, b"")
            else:
                self._run_in_worker(call, request.name, lambda: self._passwords.hash(password), on_hashed)

        def on_hashed(code: int, hashed: bytes) -> None:
            if code:
                self._core.finish(call.call_id, code, b"")
                return
            request.hashedPassword = b64encode(hashed).decode()
            self._propose(call, kind, request)

        access = self._core.access
        if access.enabled and call.identity.user not in access.root_users:
            self._ask(call, self._reads, ReadKind.PERMIT_ROOT, b"", on_permitted)
        else:
            on_permitted(0, b"")

    def _propose(
        self, call: PendingCall, kind: CommandKind, request: rpc.AuthUserAddRequest | rpc.AuthUserChangePasswordRequest
    ) -> None:
        self._core.ask(self._commands, call, kind, request.SerializeToString())

    # --- steps -------------------------------------------------------------------------------------

    def _ask(self, call: PendingCall, batcher: RequestBatcher, kind: int, body: bytes, step: Step) -> None:
        if self._core.ask(batcher, call, kind, body):
            self.steps[call.call_id] = step

    def _run_in_worker(
        self, call: PendingCall, user: str, run: Callable[[], bytes], step: Step, *, quick: bool = False
    ) -> None:
        """Call `run` in a thread; `step` receives its result, or the code of its `ClientError`.

        A `quick` job runs before all others, and is accepted even if `PASSWORD_JOBS_MAX` wait.
        """
        if self._core.ask(None, call, 0, b""):
            self.steps[call.call_id] = step
            self.workers.add(call.call_id, call.holder, user, run, quick=quick)

    def forget(self, call_id: int) -> None:
        """Drop the next step of a call that is closed."""
        if self.steps.pop(call_id, None) is not None:
            self.workers.forget(call_id)

    def _refuse_job(self, call_id: int) -> None:
        self._core.answer(call_id, ErrorCode.TOO_MANY_REQUESTS, b"")

    def on_password_hash_finished(self, message: PasswordHashFinished) -> None:
        """Handle the result of a thread."""
        self.workers.finished(message.call_id)
        if message.call_id in self.steps:
            self._core.answer(message.call_id, message.code, message.result)

    def continue_call(self, call_id: int, code: int, body: Body) -> bool:
        """Run the next step of a call that was just answered and closed; return False if it has none."""
        step = self.steps.pop(call_id, None)
        if step is None:
            return False
        step(code, whole(body))
        return True
