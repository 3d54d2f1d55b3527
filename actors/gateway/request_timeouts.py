"""How long a request can take before its client is told that it has timed out."""

from typing import Final

from config.cluster_settings import RaftConfig
from protocol.log_entries.command_batch import ReadKind

_LONG_KINDS: Final = (ReadKind.DEFRAGMENT, ReadKind.HASH, ReadKind.HASH_KV)
LONG_TIMEOUTS_MS: Final[dict[int, int]] = {int(kind): 3_600_000 for kind in _LONG_KINDS}
"""Timeouts of requests that read the whole store; etcd has none for them."""
REQUEST_TIMEOUT_BASE_MS: Final = 5000


def request_timeout_ms(config: RaftConfig) -> int:
    """Return the timeout of all other requests: the base and two election timeouts (etcd-semantics, rule 13)."""
    return REQUEST_TIMEOUT_BASE_MS + 2 * config.election_timeout_ms
