"""Translates the flags for limits of requests and connections, the quota, and the interval of hash checks."""

from typing import Final

from config.flags.given_values import Settings, adjusted

REQUEST_BYTES_MAX: Final = 32 << 20
STREAMS_MAX: Final = 4_294_967_295
"""etcd's default, which means no limit. actd then uses its own default."""


def limits_table(settings: Settings) -> dict[str, int]:
    """Return the limits. A limit of 0 streams or a timeout of 0 means the default, as in etcd."""
    table = {"max_txn_ops": settings.number("max-txn-ops")}
    table["max_request_bytes"] = adjusted(
        settings, "max-request-bytes", settings.number("max-request-bytes"), 1024, REQUEST_BYTES_MAX
    )
    if settings.number("max-concurrent-streams") not in (0, STREAMS_MAX):
        table["max_concurrent_streams"] = settings.number("max-concurrent-streams")
    table["keepalive_idle_ms"] = max(0, settings.milliseconds("grpc-keepalive-interval"))
    if timeout_ms := settings.milliseconds("grpc-keepalive-timeout"):
        table["keepalive_timeout_ms"] = adjusted(settings, "grpc-keepalive-timeout", timeout_ms, 1000)
    return table


def storage_table(settings: Settings) -> dict[str, int]:
    """Return the quota and the interval of hash checks, unless they have etcd's defaults."""
    table = {}
    if settings.is_non_default("quota-backend-bytes"):
        table["quota_bytes"] = max(0, settings.number("quota-backend-bytes"))
    if (
        settings.is_non_default("corrupt-check-time")
        and (interval_ms := settings.milliseconds("corrupt-check-time")) > 0
    ):
        table["hash_check_interval_ms"] = interval_ms
    return table
