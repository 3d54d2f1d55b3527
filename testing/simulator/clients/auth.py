"""Clients that log in and use fresh, old and no tokens, and root, which changes users and permissions."""

import random
from hashlib import blake2b
from typing import Any, Final

from actors.gateway.core.credentials import NO_CREDENTIALS, Credentials
from actors.gateway.services.auth.service import Authenticator
from actors.gateway.services.auth.tokens import SimpleTokens
from actors.gateway.services.table import METHODS
from actors.runtime.actor import Source
from config.cluster import ClusterConfig
from protocol.errors import WIRE_ERRORS, ErrorCode
from protocol.protobuf import auth_pb2 as auth
from protocol.protobuf import rpc_pb2 as rpc
from testing.simulator.checks.auth_model import UNIQUE_SUFFIX_BYTES
from testing.simulator.cluster.actor_factory import ProductionActorFactory
from testing.simulator.cluster.actor_process import MailboxItem, Process
from testing.simulator.cluster.machine import Machine
from testing.simulator.cluster.transport import Answer, Connection, Transport
from testing.simulator.cluster.world import World

FIRST_CALL_ID: Final = 1 << 41
USERS: Final = ("u0", "u1", "u2")
ROLES: Final = ("r0", "r1")
KEYS: Final = (b"a", b"a\0", b"b", b"c")
ANSWER_US_MAX: Final = 8_000_000
MEMBER_CHECK_INTERVAL_US: Final = 500_000
"""Interval at which a client checks whether its gateway still runs."""
_SUFFIX_FIELD_TAG: Final = b"\xc2\x3e"
"""Tag of field 1000, length-delimited. etcd's messages do not define it, and parsers keep unknown fields."""
_NOT_RETRYABLE: Final = WIRE_ERRORS[ErrorCode.EMPTY_KEY]
_SETUP_DONE: Final = (ErrorCode.OK, ErrorCode.USER_ALREADY_EXISTS, ErrorCode.ROLE_ALREADY_EXISTS)


class SimPasswords:
    """Replaces bcrypt by a cheap hash, and the random source by a seeded one."""

    def __init__(self, rng: random.Random) -> None:
        self._rng = rng

    def hash(self, password: str) -> bytes:
        return blake2b(password.encode(), digest_size=8).digest()

    def matches(self, password: str, hashed: bytes) -> bool:
        return self.hash(password) == hashed

    def has_verified(self, password: str, hashed: bytes) -> bool:
        """Return False: there is no cache, because hashing is cheap here."""
        return False

    def token_prefix(self) -> str:
        return f"{self._rng.getrandbits(64):x}"


class GatewayStep:
    """Carries an `AuthCall` through a gateway's mailbox, in place of a `Call`."""

    def __init__(self, call: AuthCall) -> None:
        self.call = call
        self.client = call.client.number


class AuthCall:
    """One request of a client, with the code of its response if there was one."""

    def __init__(self, call_id: int, client: AuthClient, name: str, body: bytes, credentials: Credentials) -> None:
        self.call_id = call_id
        self.client = client
        self.name = name
        self.body = body
        self.credentials = credentials
        self.node = ""
        self.code: int | None = None

    @property
    def unique_suffix(self) -> bytes:
        """The last bytes of the request, by which its command is found in the log."""
        return self.body[-UNIQUE_SUFFIX_BYTES:]


class AuthActorFactory(ProductionActorFactory):
    """The production actors, with gateways that serve `AuthClient` and use `SimPasswords`."""

    def __init__(self, config: ClusterConfig) -> None:
        super().__init__(config)
        self.calls: dict[int, AuthCall] = {}

    def make_authenticator(self, node: Machine) -> Authenticator:
        passwords = SimPasswords(random.Random(node.rng.getrandbits(64)))
        return Authenticator(SimpleTokens(60_000), passwords)

    def submit(self, connection: Connection, call: Any) -> None:
        auth_call: AuthCall = call.call
        method = METHODS[f"/etcdserverpb.{auth_call.name}".encode()]
        connection.submit(auth_call.call_id, method, auth_call.body, 5000, auth_call.credentials)

    def drain_answers(self, transport: Transport) -> list[Answer]:
        for call_id, code, body in super().drain_answers(transport):
            self.calls[call_id].client.answered(self.calls[call_id], code, body)
        return []


class AuthClient:
    """A client: root, which creates users and changes permissions, or a user that puts."""

    def __init__(self, world: World, actor_factory: AuthActorFactory, number: int) -> None:
        self.user = "root" if not number else USERS[number - 1]
        self.served: set[str] = set()
        """The nodes that have answered it since the faults ended."""
        self.stopped = False
        self.open: AuthCall | None = None
        self._world = world
        self._actor_factory = actor_factory
        self.number = number
        self._rng = world.rng(f"auth:{number}")
        self._request_count = 0
        self._tokens: list[str] = []
        self._set_up = self._setup_requests() if not number else []

    @staticmethod
    def _setup_requests() -> list[tuple[str, Any]]:
        users = [("Auth/UserAdd", rpc.AuthUserAddRequest(name=name, password=name)) for name in ("root", *USERS)]
        roles = [("Auth/RoleAdd", rpc.AuthRoleAddRequest(name=name)) for name in ROLES]
        root = ("Auth/UserGrantRole", rpc.AuthUserGrantRoleRequest(user="root", role="root"))
        return [*users, *roles, root, ("Auth/AuthEnable", rpc.AuthEnableRequest())]

    def later(self, delay_us: int) -> None:
        """Send the next request after `delay_us`."""
        self._world.at(self._world.now_us + 1 + delay_us, self._act)

    def _act(self) -> None:
        if self.stopped or self.open is not None:
            return
        node = self._rng.choice(self._world.nodes)
        process = node.processes.get("gateway")
        if process is None or not process.alive:
            self.later(self._rng.randrange(20_000, 200_000))
            return
        name, request, credentials = self._choose()
        self._request_count += 1
        unique_suffix = b"m%d.%d" % (self.number, self._request_count)
        unique_suffix += b"." * (UNIQUE_SUFFIX_BYTES - len(unique_suffix))
        if isinstance(request, rpc.PutRequest):
            request.value = unique_suffix
        body = request.SerializeToString()
        if not isinstance(request, rpc.PutRequest):
            body += _SUFFIX_FIELD_TAG + bytes([len(unique_suffix)]) + unique_suffix
        call_id = FIRST_CALL_ID + len(self._actor_factory.calls)
        call = self.open = self._actor_factory.calls[call_id] = AuthCall(call_id, self, name, body, credentials)
        call.node = node.name
        self._world.trace.note(self._world.now_us, "-", f"auth{self.number}", name, body)
        process.deliver(MailboxItem(Source("client"), b"", GatewayStep(call)))  # type: ignore[arg-type]
        self._world.at(
            self._world.now_us + MEMBER_CHECK_INTERVAL_US, self._check_call, call, process, self._world.now_us
        )

    def _check_call(self, call: AuthCall, gateway: Process, began_us: int) -> None:
        """Abandon a call if its gateway has died or `ANSWER_US_MAX` has passed."""
        if self.open is not call:
            return
        if gateway.alive and self._world.now_us < began_us + ANSWER_US_MAX:
            self._world.at(self._world.now_us + MEMBER_CHECK_INTERVAL_US, self._check_call, call, gateway, began_us)
            return
        self.open = None
        self.later(0)

    def _choose(self) -> tuple[str, Any, Credentials]:
        rng = self._rng
        if self._set_up:
            return *self._set_up[0], NO_CREDENTIALS
        if not self._tokens or rng.random() < 0.1:
            request = rpc.AuthenticateRequest(name=self.user, password=self.user)
            return "Auth/Authenticate", request, NO_CREDENTIALS
        stale = rng.random() < 0.1
        credentials = Credentials(rng.choice(self._tokens) if stale else self._tokens[-1])
        if rng.random() < 0.03:
            credentials = NO_CREDENTIALS
        if self.user == "root" and rng.random() < 0.7:
            return *self._random_change(), credentials
        return "KV/Put", rpc.PutRequest(key=rng.choice(KEYS)), credentials

    def _random_change(self) -> tuple[str, Any]:
        rng = self._rng
        user, role, key = rng.choice(USERS), rng.choice(ROLES), rng.choice(KEYS)
        end = rng.choice((b"", b"", b"\0", b"d"))
        permission = auth.Permission(key=key, range_end=end)
        permission.permType = rng.randrange(3)  # type: ignore[assignment]
        return rng.choice(
            [
                ("Auth/UserGrantRole", rpc.AuthUserGrantRoleRequest(user=user, role=role)),
                ("Auth/UserGrantRole", rpc.AuthUserGrantRoleRequest(user=user, role=role)),
                ("Auth/UserRevokeRole", rpc.AuthUserRevokeRoleRequest(name=user, role=role)),
                ("Auth/UserChangePassword", rpc.AuthUserChangePasswordRequest(name=user, password=user)),
                ("Auth/RoleGrantPermission", rpc.AuthRoleGrantPermissionRequest(name=role, perm=permission)),
                ("Auth/RoleGrantPermission", rpc.AuthRoleGrantPermissionRequest(name=role, perm=permission)),
                ("Auth/RoleRevokePermission", rpc.AuthRoleRevokePermissionRequest(role=role, key=key, range_end=end)),
            ]
        )

    def answered(self, call: AuthCall, code: int, body: bytes) -> None:
        """Handle a response, and plan the next request."""
        call.code = code
        if self.open is not call:
            return
        self.open = None
        if self._set_up and (code in _SETUP_DONE or (code == ErrorCode.USER_EMPTY and len(self._set_up) == 1)):
            self._set_up.pop(0)
        elif call.name == "Auth/Authenticate" and not code:
            self._tokens.append(rpc.AuthenticateResponse.FromString(body).token)
        elif code == ErrorCode.INVALID_AUTH_TOKEN and call.credentials.token == self._tokens[-1]:
            self._tokens.pop()
        if not self._world.faults_active and not WIRE_ERRORS.get(ErrorCode(code), _NOT_RETRYABLE).retryable:
            self.served.add(call.node)
        self.later(self._rng.randrange(5_000, 120_000))
