"""How a service declares an RPC: its names, who may call it, and the route of a request."""

from collections.abc import Callable
from enum import Enum
from typing import Final, NamedTuple

from google.protobuf.message import Message

from protocol.commands import CommandKind, ReadKind
from protocol.types import KEY_LIMIT_BYTES_MIN
from storage.mvcc.extent import Extent


class RequiredAccess(Enum):
    """What the gateway requires of the caller of a method while authentication is enabled."""

    NOTHING = "nothing"
    """Nothing; credentials are ignored."""
    STORE = "store"
    """Nothing; the store checks the request. Requests that do not reach the store need another value."""
    USER = "user"
    """Any user."""
    ROOT = "root"
    """A user with the role root, according to this gateway's copy of the auth store."""


STORE: Final = RequiredAccess.STORE


class AtLearner(Enum):
    """Whether a learner serves a method (etcd-semantics, rule 68)."""

    NEVER = "never"
    SERIALIZABLE = "serializable"
    """Only serializable reads."""
    ALWAYS = "always"


class Queue(Enum):
    """The three ways to the store."""

    COMMANDS = "commands"
    """Through the log."""
    LINEARIZABLE = "linearizable"
    """To the applier, once that has applied all that was committed when the request came."""
    SERIALIZABLE = "serializable"
    """To the applier, immediately."""


class Lookup(NamedTuple):
    """The keys of a command that the store may have to be asked about first (`actors.gateway.core.lookups`)."""

    copied_keys: tuple[bytes, ...] = ()
    """Those that it puts with `ignore_value`."""
    long_keys: tuple[bytes, ...] = ()
    """Those that it puts and that are longer than `KEY_LIMIT_BYTES_MIN`."""
    deleted_ranges: tuple[tuple[bytes, bytes], ...] = ()
    repeated_bytes: int = 0
    """What it can store of its own key again: v2 has a row for each directory above it."""


class Route(NamedTuple):
    """Where a request goes, and as which `CommandKind` or `ReadKind`."""

    queue: Queue
    kind: int
    grows_store: bool = False
    """Whether the quota applies."""
    needs_user: bool = False
    """Whether the gateway refuses it without a user, before the log."""
    is_long: bool = False
    """Whether it reads the whole store, so that the usual timeout does not apply."""
    can_scan: bool = False
    """Whether a command can read any number of rows in one piece."""
    extent: Extent | None = None
    """What a command deletes without a condition. The store counts that first, and it is added to `reads`."""
    reads: int = 0
    """The stored values that a command can read, if they are several."""
    lookup: Lookup | None = None
    copied_bytes: int = 0
    """What the store has answered for `Lookup.copied_keys`."""


def with_key(route: Route, key: bytes, *, is_copied: bool = False, repeated_bytes: int = 0) -> Route:
    """Return the route of a command that puts one key."""
    is_long = len(key) > KEY_LIMIT_BYTES_MIN
    if not is_long and not is_copied and repeated_bytes <= KEY_LIMIT_BYTES_MIN:
        return route
    return route._replace(lookup=Lookup((key,) if is_copied else (), (key,) if is_long else (), (), repeated_bytes))


_OPEN_TO_STRANGERS: Final = (
    CommandKind.ASSIGN_TOKEN,
    CommandKind.ASSIGN_HASHED_TOKEN,
    CommandKind.V2,
    CommandKind.AS_NODE,
)
"""The store would also apply their txns without keys, as etcd does, but those can take seconds."""


def command(kind: CommandKind, *, grows_store: bool = False) -> Route:
    return Route(Queue.COMMANDS, int(kind), grows_store, kind not in _OPEN_TO_STRANGERS)


def linearizable(kind: ReadKind) -> Route:
    return Route(Queue.LINEARIZABLE, int(kind))


def serializable(kind: ReadKind, *, is_long: bool = False) -> Route:
    return Route(Queue.SERIALIZABLE, int(kind), is_long=is_long)


_SMALL_REQUEST_BYTES: Final = 256
Check = Callable[[bytes, int], Route | None]
"""Gets a request and the limit of operations of a txn, and raises `ClientError` or `DecodeError` for an invalid one.

Returns the route, or None if the request needs more than one route: then the service's handler gets it (`Core.serve`).
"""


def parsed(request: type[Message], route: Route | None) -> Check:
    """Return the check of a method whose requests are valid if they can be parsed."""

    def check(body: bytes, _operations_max: int) -> Route | None:
        request.FromString(body)
        return route

    return check


def parse_to_keep[M: Message](request: type[M], body: bytes) -> M:
    """Parse a request that waits. Unknown and overwritten fields would stay in its memory, with many times their size.

    Raises:
        DecodeError: it is malformed.
    """
    padded = request.FromString(body)
    if len(body) <= _SMALL_REQUEST_BYTES:
        return padded
    padded.DiscardUnknownFields()
    return request.FromString(padded.SerializeToString())


class Method(NamedTuple):
    """One unary RPC."""

    number: int | None
    """Identifies it in the ZeroMQ protocol, and is never reused; None if only the gateway itself calls it."""
    service: str
    name: str
    check: Check
    access: RequiredAccess
    json_paths: tuple[str, ...] = ()
    """Its paths in the JSON gateway, after `/v3`."""
    at_learner: AtLearner = AtLearner.NEVER
    is_release: bool = False
    """It frees what others need, so it is never refused for its delay."""

    @property
    def path(self) -> bytes:
        return f"/{self.service}/{self.name}".encode()


def internal(
    name: str,
    route: Route | None,
    access: RequiredAccess = RequiredAccess.STORE,
    at_learner: AtLearner = AtLearner.NEVER,
) -> Method:
    """Return a method for requests that the gateway builds itself, which need no check."""
    return Method(None, "", name, lambda _body, _operations_max: route, access, (), at_learner)


class StreamMethod(NamedTuple):
    """One streaming RPC; the fields are those of `Method`. The numbers of streams begin at 101."""

    number: int | None
    service: str
    name: str
    json_paths: tuple[str, ...] = ()
    at_learner: AtLearner = AtLearner.NEVER
    is_permitted_once: bool = True
    """False if it needs no permission, or if each of its responses has a check of its own."""

    @property
    def path(self) -> bytes:
        return f"/{self.service}/{self.name}".encode()
