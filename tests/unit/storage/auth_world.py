"""A store with users and roles, for tests of permissions."""

import random
from base64 import b64encode

from protocol.caller import Identity
from protocol.errors import ErrorCode
from protocol.protobuf import auth_pb2 as auth
from protocol.protobuf import rpc_pb2 as rpc
from testing.simulator.storage.memory_engine import SimEngine
from testing.simulator.storage.power_cut_disk import SimDisk
from testing.simulator.storage.store_driver import Answer, Request, StoreDriver

READ = auth.Permission.READ
WRITE = auth.Permission.WRITE
READWRITE = auth.Permission.READWRITE


def hashed(password: str = "right") -> str:
    return b64encode(f"hash of {password}".encode()).decode()


class AuthStoreDriver(StoreDriver):
    """A store driver with methods for users and roles."""

    def __init__(self) -> None:
        disk = SimDisk(random.Random(0))
        super().__init__(lambda: SimEngine(disk, "store"))

    def must(self, *requests: Request) -> None:
        """Apply requests and assert that they succeed."""
        assert [answer.code for answer in self.do(*requests)] == [ErrorCode.OK] * len(requests)

    def add_user(self, name: str, *roles: str, no_password: bool = False) -> None:
        options = auth.UserAddOptions(no_password=no_password)
        password = "" if no_password else hashed()
        self.must(rpc.AuthUserAddRequest(name=name, hashedPassword=password, options=options))
        for role in roles:
            self.must(rpc.AuthUserGrantRoleRequest(user=name, role=role))

    def add_role(self, name: str, *permissions: tuple[int, bytes, bytes]) -> None:
        """Add a role with permissions `(type, key, range_end)`."""
        self.must(rpc.AuthRoleAddRequest(name=name), *(grant(name, *each) for each in permissions))

    def enable(self) -> None:
        """Enable authentication with a user root, and make later requests as root."""
        self.add_user("root", "root")
        self.must(rpc.AuthEnableRequest())
        self.identity = self.identity_of("root")

    def identity_of(self, name: str) -> Identity:
        return Identity(name, self.store.auth.revision)

    def code_as(self, name: str, request: Request) -> ErrorCode:
        """Apply a request as this user; return its error code."""
        return self.do_as(self.identity_of(name), request)[0].code

    def range_as(self, name: str, key: bytes, range_end: bytes = b"") -> Answer:
        before, self.identity = self.identity, self.identity_of(name)
        try:
            return self.range(key, range_end)
        finally:
            self.identity = before


def grant(role: str, kind: int, key: bytes, range_end: bytes = b"") -> rpc.AuthRoleGrantPermissionRequest:
    permission = auth.Permission(key=key, range_end=range_end)
    permission.permType = kind  # type: ignore[assignment]
    return rpc.AuthRoleGrantPermissionRequest(name=role, perm=permission)
