"""Checks and translates the flags of Raft: heartbeat interval, election timeout, learners and snapshot counts."""

from typing import Final

from config.flags.given_values import Settings, adjusted
from protocol.errors import ConfigError

ELECTION_TIMEOUT_MS_MAX: Final = 50_000
RAFT_FLAGS: Final = {
    "heartbeat_interval_ms": "heartbeat-interval",
    "election_timeout_ms": "election-timeout",
    "max_learners": "max-learners",
    "snapshot_count": "snapshot-count",
    "snapshot_catchup_entries": "snapshot-catchup-entries",
}


def check_timing(settings: Settings) -> None:
    """Refuse the heartbeat intervals and election timeouts that etcd refuses, with etcd's error texts."""
    heartbeat, election = settings.number("heartbeat-interval"), settings.number("election-timeout")
    if heartbeat < 1:
        raise ConfigError(f"--heartbeat-interval must be >0 (set to {heartbeat}ms)")
    if election < 5 * heartbeat:
        raise ConfigError(
            f"--election-timeout[{election}ms] should be at least as 5 times as --heartbeat-interval[{heartbeat}ms]"
        )
    if election > ELECTION_TIMEOUT_MS_MAX:
        raise ConfigError(
            f"--election-timeout[{election}ms] is too long, and should be set less than {ELECTION_TIMEOUT_MS_MAX}ms"
        )


def raft_table(settings: Settings) -> dict[str, int | bool]:
    table = {key: settings.number(flag) for key, flag in RAFT_FLAGS.items() if flag in settings.given}
    if not table.get("snapshot_count", 1):
        del table["snapshot_count"]  # 0 means the default, as in etcd
    if "max_learners" in table:
        table["max_learners"] = adjusted(settings, "max-learners", table["max_learners"], 0)
    return {
        **table,
        "strict_reconfig_check": settings.boolean("strict-reconfig-check"),
        "learners_serve_clients": settings.boolean("learners-serve-clients"),
    }


def leases_table(settings: Settings) -> dict[str, int]:
    """Return the section `leases` of the configuration, which depends on the election timeout."""
    election = settings.number("election-timeout")
    # The configuration requires a checkpoint interval of at least 4 election timeouts; the default is 60 s.
    return {"checkpoint_interval_ms": 4 * election} if 4 * election > 60_000 else {}
