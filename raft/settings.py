"""The timeouts and limits that the owner of a member chooses."""

from typing import Final, Self

from pydantic import BaseModel, ConfigDict, Field, model_validator

REPAIR_WINDOW_S: Final = 3600
"""The time in which `max_repairs` counts, and in which a second lost disk waits for a person."""


class RaftConfig(BaseModel):
    """Times and sizes of raft."""

    model_config = ConfigDict(frozen=True, extra="forbid")

    heartbeat_interval_ms: int = Field(100, ge=1, description="interval of an idle leader's heartbeats")
    election_timeout_ms: int = Field(
        1000, ge=5, description="time without a leader after which a follower campaigns; random, 1x to 2x"
    )
    lazy_replication_delay_ms: int = Field(
        20,
        ge=0,
        description="longest delay of entries for a lazy follower: one without clients that the quorum does not need",
    )
    snapshot_count: int = Field(10_000, ge=1, description="raft entries after which the log is compacted")
    snapshot_catchup_entries: int = Field(
        5_000, ge=0, description="entries kept after a log compaction, for slow followers"
    )
    max_log_bytes: int = Field(
        64 << 20, ge=1 << 20, description="log kept in memory; above it the log is compacted early"
    )
    max_append_bytes: int = Field(256 << 10, ge=1, description="entries in one append message, unless one is larger")
    max_append_entries: int = Field(128, ge=1, description="entries in one append message")
    max_inflight_appends: int = Field(64, ge=1, description="unacknowledged appends to one follower")
    max_inflight_bytes: int = Field(16 << 20, ge=1, description="bytes of unacknowledged entries to one follower")
    max_unapplied_entries: int = Field(
        5_000, ge=1, description="committed but unapplied entries; above it: too many requests"
    )
    max_unapplied_bytes: int = Field(64 << 20, ge=1, description="the same in bytes")
    max_uncommitted_bytes: int = Field(64 << 20, ge=1, description="proposed but uncommitted bytes at the leader")
    strict_reconfig_check: bool = Field(
        True, description="refuse membership changes that could lose the quorum; etcd's strict-reconfig-check"
    )
    max_learners: int = Field(1, ge=0, description="maximum number of learners; etcd's max-learners")
    spare_after_ms: int = Field(
        300_000, ge=1, description="time without a reply after which a spare takes the place of a voter"
    )
    max_repairs: int = Field(
        3, ge=0, le=100, description="how often in an hour a damaged member repairs itself before it stops; 0: never"
    )
    disposable_disks: bool = Field(
        False, description="disks are replaced on purpose, so a second lost disk within an hour waits for nobody"
    )
    learners_serve_clients: bool = Field(
        False, description="a learner serves clients as a follower does, also watches and linearizable reads"
    )

    @model_validator(mode="after")
    def _relations(self) -> Self:
        if self.election_timeout_ms < 5 * self.heartbeat_interval_ms:
            raise ValueError(
                f"election_timeout_ms ({self.election_timeout_ms}) must be at least 5 x heartbeat_interval_ms "
                f"({self.heartbeat_interval_ms}); raise the first or lower the second"
            )
        return self

    @property
    def lease_ttl_s_min(self) -> int:
        """Etcd's minimum: one and a half election timeouts, rounded up to whole seconds."""
        return -(-3 * self.election_timeout_ms // 2000)
