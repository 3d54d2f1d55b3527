"""CURVE keys of a client: its own key pair and the public keys of the servers.

`Client(endpoints, curve=CurveKeys.load("alice.key_secret", "n1.key"))`
"""

from collections.abc import Mapping
from dataclasses import dataclass
from os import PathLike
from pathlib import Path

from actd.endpoints import parse_endpoint
from protocol.curve import is_key, read_key_file
from protocol.errors import ConfigError


@dataclass(frozen=True)
class CurveKeys:
    """The keys with which client and server authenticate each other. Each key is 40 characters of Z85.

    Args:
        public: the client's public key; the nodes must know it.
        secret: the client's secret key.
        servers: one public key for all servers, or the key of each endpoint.
    """

    public: bytes
    secret: bytes
    servers: bytes | Mapping[str, bytes]

    def __post_init__(self) -> None:
        servers = [self.servers] if isinstance(self.servers, bytes) else list(self.servers.values())
        if not servers or not all(is_key(key) for key in (self.public, self.secret, *servers)):
            raise ValueError("CURVE keys are 40 characters of Z85 each")
        if not isinstance(self.servers, bytes):
            object.__setattr__(self, "servers", {parse_endpoint(name): key for name, key in self.servers.items()})

    def __repr__(self) -> str:
        return f"CurveKeys(public={self.public.decode()!r})"

    @classmethod
    def load(
        cls, own: str | PathLike[str], servers: str | PathLike[str] | Mapping[str, str | PathLike[str]]
    ) -> CurveKeys:
        """Return the keys in files written by `actd keygen curve` or `zmq.auth`.

        Args:
            own: the client's `.key_secret` file.
            servers: one `.key` file for all servers, or one for each endpoint.

        Raises:
            ValueError: a file cannot be read or contains no such key; the message names the file.
        """
        try:
            mine = read_key_file(Path(own))
            if isinstance(servers, Mapping):
                theirs: bytes | dict[str, bytes] = {
                    endpoint: read_key_file(Path(path)).public for endpoint, path in servers.items()
                }
            else:
                theirs = read_key_file(Path(servers)).public
        except ConfigError as error:
            raise ValueError(str(error)) from error
        if not mine.secret:
            raise ValueError(f"{own}: the file contains no secret key")
        return cls(mine.public, mine.secret, theirs)

    def server_key(self, endpoint: str) -> bytes:
        """Return the public key of the server at `endpoint`."""
        if isinstance(self.servers, bytes):
            return self.servers
        return self.servers[endpoint]
