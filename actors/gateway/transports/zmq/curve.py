"""The CURVE keys of the ZeroMQ endpoint: the node's own, and the allowed keys of clients.

Invariants: key files are read again when they change; an unreadable key file allows no key.
"""

import itertools
import os
from contextlib import suppress
from pathlib import Path
from typing import Final

import structlog
import zmq

from config.tls import CurveConfig
from protocol.curve import KeyFile, read_key_file
from protocol.errors import ConfigError
from protocol.files import is_dir

KEY_FILES_MAX: Final = 10_000


def make_keys() -> KeyFile:
    public, secret = zmq.curve_keypair()
    return KeyFile(public, secret)


class KnownKeys:
    """The allowed public keys: those in the `*.key` files of a directory, or the node's own.

    Args:
        directory: the directory of the files; None: only `own` is allowed.
        own: the public key of this node.
    """

    def __init__(self, directory: Path | None, own: bytes) -> None:
        self._directory = directory
        self._seen: list[tuple[str, int, int, int]] | None = None
        self._log = structlog.get_logger().bind(keys=str(directory))
        self._names: dict[bytes, str] = {own: "own"} if directory is None else {}

    def name_of(self, public: bytes) -> str | None:
        """Return the name of the key's owner; None if the key is not allowed."""
        self._refresh()
        return self._names.get(public)

    def _refresh(self) -> None:
        if self._directory is None:
            return
        seen = []
        with suppress(OSError), os.scandir(self._directory) as entries:
            for entry in itertools.islice(entries, KEY_FILES_MAX):
                if entry.name.endswith(".key"):
                    with suppress(OSError):
                        status = entry.stat()
                        seen.append((entry.name, status.st_ino, status.st_ctime_ns, status.st_size))
        seen.sort()
        if seen == self._seen:
            return
        self._seen = seen
        self._names = {}
        for name, *_ in seen:
            try:
                file = read_key_file(self._directory / name)
            except ConfigError as error:
                self._log.warning("curve_key_unusable", reason=str(error))
                continue
            self._names[file.public] = name.removesuffix(".key")
        self._log.info("curve_keys_read", count=len(self._names))


def check_curve(config: CurveConfig) -> None:
    """Check the configured keys before the node starts.

    Raises:
        ConfigError: a key cannot be used; the text names the file.
    """
    if not config.enabled:
        return
    if not zmq.has("curve"):
        raise ConfigError("curve: this libzmq was built without CURVE; install pyzmq from PyPI")
    load_own_keys(config)
    if config.client_keys_dir and not is_dir(Path(config.client_keys_dir)):
        raise ConfigError(f"client_keys_dir {config.client_keys_dir}: there is no such directory")


def load_own_keys(config: CurveConfig) -> KeyFile:
    """Return the key pair of this node.

    Raises:
        ConfigError: the key file cannot be used; the text names it.
    """
    keys = read_key_file(Path(config.secret_key_file))
    if not keys.secret:
        raise ConfigError(f"secret_key_file {config.secret_key_file}: there is no secret key in it")
    if zmq.curve_public(keys.secret) != keys.public:
        raise ConfigError(f"secret_key_file {config.secret_key_file}: public and secret key do not belong together")
    return keys
