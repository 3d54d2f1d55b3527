"""Checks and translates --auto-compaction-mode and --auto-compaction-retention."""

from typing import Any

from config.flags import go_value_parsers
from config.flags.given_values import Settings
from protocol.errors import ConfigError


def compaction_table(settings: Settings) -> dict[str, Any]:
    """Return the settings for automatic compaction. As in etcd, a number without a unit means hours."""
    mode, retention = settings.text("auto-compaction-mode"), settings.text("auto-compaction-retention")
    source = f"{settings.source('auto-compaction-retention')}={retention}"
    plain = retention.isascii() and retention.isdigit()
    if retention in ("", "0"):
        return {}
    if mode == "revision" and plain:
        return {"auto_mode": mode, "auto_retention_revisions": int(retention)} if int(retention) else {}
    try:
        kept_ms = int(retention) * 3_600_000 if plain else go_value_parsers.nanoseconds(retention) // 1_000_000
    except ValueError:
        raise ConfigError(f"{source}: must be a duration such as 30m, or a number of hours") from None
    if kept_ms < 0:
        raise ConfigError(f"{source}: must not be negative")
    if mode == "revision":
        # etcd keeps as many revisions as the duration has nanoseconds, so it never compacts.
        settings.warn("flag has no effect", flag=source, reason="the mode revision needs a number of revisions")
        return {}
    return {"auto_mode": mode, "auto_retention_ms": kept_ms} if kept_ms else {}
