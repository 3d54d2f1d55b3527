"""How long a node waits before it restarts dead actors, and when it stops instead."""

from config.cluster_settings import SupervisionConfig

RESTART_GROUP: tuple[str, ...] = ("wal", "applier", "raft")
"""Actors that are restarted together."""


class RestartPolicy:
    """The deaths of a node's actors. raft, wal and applier die and start together, and count as raft."""

    def __init__(self, supervision: SupervisionConfig) -> None:
        self._supervision = supervision
        self._deaths: list[float] = []
        """The times of deaths within `restart_window_ms`."""
        self._deaths_in_a_row = {"gateway": 0, "raft": 0}
        """Deaths since the last successful start."""

    def pause_after_death(self, role: str, now: float, *, has_started: bool) -> float | None:
        """Return how many seconds to wait before the restart of "gateway" or "raft"; None: the node must stop.

        `has_started`: the start before this death was successful.
        """
        supervision = self._supervision
        self._deaths = [at for at in self._deaths if now - at < supervision.restart_window_ms / 1000]
        self._deaths.append(now)
        self._deaths_in_a_row[role] = 1 if has_started else self._deaths_in_a_row[role] + 1
        if self._deaths_in_a_row[role] > supervision.max_restarts:
            return None
        doublings = min(len(self._deaths) - 1, 30)
        return min(supervision.initial_backoff_ms << doublings, supervision.max_backoff_ms) / 1000
