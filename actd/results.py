"""The results of calls: immutable and typed."""

import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Literal

from pydantic import BaseModel, ConfigDict


def construct_unchecked[M: BaseModel](cls: type[M], fields: dict[str, Any]) -> M:
    """Return a result from fields that already have the right types, defaults included.

    Does the same as `cls.model_construct(**fields)` in a quarter of the time, which dominates the cost of small
    responses.
    """
    result = cls.__new__(cls)
    put = object.__setattr__
    put(result, "__dict__", fields)
    put(result, "__pydantic_fields_set__", set(fields))
    put(result, "__pydantic_extra__", None)
    put(result, "__pydantic_private__", None)
    return result


class Result(BaseModel):
    """Base class of the results. `revision` is the revision of the store when the call was served."""

    model_config = ConfigDict(frozen=True)

    revision: int = 0


def printable(data: bytes) -> str:
    """Return bytes as UTF-8 text. Bytes that are not UTF-8 become escapes."""
    return data.decode(errors="backslashreplace")


class KeyValue(BaseModel):
    """One key with its value and revisions. `print` shows `key: value`."""

    model_config = ConfigDict(frozen=True)

    key: bytes = b""
    value: bytes = b""
    create_revision: int = 0
    mod_revision: int = 0
    version: int = 0
    lease: int = 0

    @property
    def text(self) -> str:
        """The value as UTF-8 text."""
        return self.value.decode()

    @property
    def key_text(self) -> str:
        """The key as UTF-8 text."""
        return self.key.decode()

    def json(self) -> Any:  # type: ignore[override]  # pydantic's is deprecated, and dumps the whole pair
        """Return the value parsed as JSON, or raise a `ValueError` that names the key."""
        try:
            return json.loads(self.value)
        except ValueError as error:
            raise ValueError(f"the value of {printable(self.key)} is not JSON: {error}") from None

    def __str__(self) -> str:
        return f"{printable(self.key)}: {printable(self.value)}"


class WatchEvent(BaseModel):
    """One change. `print` shows `put key: value` or `delete key`.

    `kind` is "put" or "delete". `previous` is the pair before the change, if it was requested. The pair of a deletion
    has only `key` and `mod_revision`.
    """

    model_config = ConfigDict(frozen=True)

    kind: Literal["put", "delete"] = "put"
    pair: KeyValue = KeyValue()
    previous: KeyValue | None = None

    @property
    def key(self) -> bytes:
        """The key that changed."""
        return self.pair.key

    @property
    def value(self) -> bytes:
        """The new value; empty for a deletion."""
        return self.pair.value

    @property
    def revision(self) -> int:
        """The revision of the change."""
        return self.pair.mod_revision

    def json(self) -> Any:  # type: ignore[override]  # as in `KeyValue`
        """Return the new value parsed as JSON; None for a deletion."""
        return self.pair.json() if self.kind == "put" else None

    def __str__(self) -> str:
        return f"put {self.pair}" if self.kind == "put" else f"delete {printable(self.key)}"


class PutResult(Result):
    """The result of a put. `previous` is the old pair, if it was requested and existed."""

    previous: KeyValue | None = None


class LeaseResult(Result):
    """A lease with its TTL in seconds; 0: the lease does not exist."""

    lease: int = 0
    ttl_s: int = 0


class LeaseTimeResult(LeaseResult):
    """The remaining time of a lease (`ttl_s`; -1: it does not exist), the granted time, and its keys if requested."""

    granted_ttl_s: int = 0
    keys: tuple[bytes, ...] = ()


class RangeResult(Result):
    """Pairs of a range, which can be iterated and counted: `for pair in client.get_prefix("service/"): ...`.

    `count` is the number of all keys in the range, `more` whether `limit` omitted some.
    """

    pairs: tuple[KeyValue, ...] = ()
    more: bool = False
    count: int = 0

    def __iter__(self) -> Iterator[KeyValue]:  # type: ignore[override]  # pydantic iterates over the fields
        return iter(self.pairs)

    def __len__(self) -> int:
        return len(self.pairs)

    def __str__(self) -> str:
        return "\n".join(map(str, self.pairs))


class DeleteResult(Result):
    """The number of deleted keys, and their pairs if requested."""

    deleted: int = 0
    previous: tuple[KeyValue, ...] = ()


class TxnResult(Result):
    """Whether the conditions were true, and one result for each operation of the branch that ran.

    Its truth value is `succeeded`: `if txn.commit(): ...`.
    """

    succeeded: bool = False
    results: tuple[PutResult | RangeResult | DeleteResult | TxnResult, ...] = ()

    def __bool__(self) -> bool:
        return self.succeeded


class CompactResult(Result):
    """The result of a compaction."""


class StatusResult(Result):
    """The status of one member."""

    member_id: int = 0
    version: str = ""
    db_size_bytes: int = 0
    db_size_in_use_bytes: int = 0
    leader: int = 0
    raft_index: int = 0
    raft_term: int = 0
    raft_applied_index: int = 0
    errors: tuple[str, ...] = ()
    is_learner: bool = False
    storage_version: str = ""
    db_size_quota_bytes: int = 0
    downgrade_target: str = ""
    """Target version of a downgrade in progress, or ""."""


class SavedSnapshot(BaseModel):
    """A snapshot file of a member's store. `etcdctl`, etcd and `commands.restore` can read it."""

    model_config = ConfigDict(frozen=True)

    path: Path
    size_bytes: int
    """Size of the file, including the digest at its end."""
    sha256: bytes
    """Digest of the content before it."""
    storage_version: str


class Member(BaseModel):
    """One member of the cluster."""

    model_config = ConfigDict(frozen=True)

    id: int = 0
    name: str = ""
    peer_urls: tuple[str, ...] = ()
    client_urls: tuple[str, ...] = ()
    is_learner: bool = False


class Alarm(BaseModel):
    """An active alarm. `member_id` is 0 if the member is unknown."""

    model_config = ConfigDict(frozen=True)

    member_id: int = 0
    kind: int = 0
    """1: NOSPACE, 2: CORRUPT."""


class AuthStatusResult(Result):
    """Whether authentication is enabled, and the auth revision.

    Each change of users, roles or permissions increases the auth revision.
    """

    enabled: bool = False
    auth_revision: int = 0


class Permission(BaseModel):
    """A permission on a key or on `[key, range_end)`. A `range_end` of one zero byte means all keys from `key` on."""

    model_config = ConfigDict(frozen=True)

    kind: Literal["read", "write", "readwrite"] = "read"
    key: bytes = b""
    range_end: bytes = b""


class HashResult(Result):
    """A member's hash of the key-value data up to `hash_revision`."""

    hash: int = 0
    compact_revision: int = 0
    hash_revision: int = 0
