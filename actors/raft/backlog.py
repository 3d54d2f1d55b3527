"""Reads the applier's backlog for followers that have got a snapshot and need entries that the log has cut since.

Each of them has a window: a `Log` that slides over the backlog. As `Progress.backlog` it is the source of ordinary
appends, so a follower knows nothing of all this.
Invariants: a window has only committed entries, at most `max_inflight_bytes` and one read; it does not begin after the
snapshot or the last entry that the follower has acknowledged, whichever is later.
"""

from dataclasses import dataclass
from typing import Final

from actors.raft.effects import ActorEffects
from actors.runtime.effects import Send
from protocol.entries import LogPosition
from protocol.messages.raft_applier import BacklogRead, DropBacklog, ReadBacklog
from protocol.types import NO_MEMBER, Index, MemberId, Millis
from raft.core import Raft
from raft.log import Log
from raft.progress import Progress

KEPT_ELECTION_TIMEOUTS: Final = 60
"""A window outlasts this long a silence of its follower, or a relapse after it has caught up."""
REPORT_INTERVAL_MS: Final = 10_000


@dataclass(slots=True)
class Window:
    """The part of the backlog that is in memory for one follower."""

    log: Log
    needed_at: Millis
    reported_at: Millis
    is_reading: bool = False


class BacklogReader:
    """The windows of a leader."""

    def __init__(self, actor: ActorEffects) -> None:
        self.is_kept = False
        """Whether the applier keeps a backlog."""
        self._actor = actor
        self._windows: dict[MemberId, Window] = {}

    def begin(self, follower: MemberId, snapshot: LogPosition, now: Millis) -> None:
        self._windows[follower] = Window(Log(snapshot), now, now)

    def end(self, core: Raft, follower: MemberId) -> None:
        self._windows.pop(follower, None)
        progress = _progress_of(core, follower)
        if progress is not None:
            progress.backlog = None

    def end_turn(self, core: Raft, sending_to: MemberId | None) -> None:
        """Move the windows, and end those that are not needed; with the last one the backlog ends."""
        timeout_ms = core.config.election_timeout_ms
        for follower, window in list(self._windows.items()):
            progress = _progress_of(core, follower)
            is_active = progress is not None and progress.replied_since(Millis(core.now - timeout_ms))
            if follower == sending_to or (is_active and progress and progress.matched < core.log.mark.index):
                window.needed_at = core.now
            is_deposed = core.leader not in (NO_MEMBER, core.member)
            if is_deposed or core.now - window.needed_at > KEPT_ELECTION_TIMEOUTS * timeout_ms:
                self.end(core, follower)
            elif progress is not None:
                self._slide(core, progress, window)
        if not self._windows and sending_to is None:
            self.is_kept = False
            self._actor.emit(Send("applier", DropBacklog()))

    def on_read(self, message: BacklogRead, core: Raft, now: Millis) -> None:
        window = self._windows.get(message.follower)
        if window is None or not message.entries:
            self.end(core, message.follower)
            return
        window.is_reading = False
        if message.previous.index > window.log.last.index:
            window.log = Log(message.previous)
        window.log.append(message.entries[window.log.last.index - message.previous.index :])
        window.log.persisted(window.log.last)
        if now - window.reported_at >= REPORT_INTERVAL_MS:
            window.reported_at = now
            behind = core.log.last.index - window.log.mark.index
            self._actor.log("backlog_being_sent", {"peer": f"{message.follower:x}", "entries_left": behind})

    def _slide(self, core: Raft, progress: Progress, window: Window) -> None:
        log, cut = window.log, core.log.mark.index
        # A follower without a store cannot apply entries: it would drop them, while they compete with its snapshot.
        progress.backlog = None if progress.lacks_store else log
        acknowledged = min(progress.matched, log.last.index)
        term = log.term_at(acknowledged)
        if term is not None:
            log.cut(LogPosition(term, acknowledged))
        if not window.is_reading and log.last.index < cut and log.bytes_in_memory < core.config.max_inflight_bytes:
            window.is_reading = True
            after = max(log.last.index, min(progress.matched, Index(cut - 1)))
            needed_after = min(each.log.mark.index for each in self._windows.values())
            read = ReadBacklog(follower=progress.member, after=after, needed_after=needed_after)
            self._actor.emit(Send("applier", read))


def _progress_of(core: Raft, follower: MemberId) -> Progress | None:
    return None if core.leading is None else core.leading.progress.get(follower)
