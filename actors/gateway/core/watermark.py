"""What clients have seen from this member, and the rule that they never see an older state afterwards.

The applier's store only moves forward, so the rule would hold by itself but for two cases:

1. *A restart.* The store then is as old as its last flush, and the member does not know which entries of its log are
   committed. After a restart of the whole node, the gateway does not even know what clients have seen. But all of it
   was committed, so a linearizable read is beyond it. Until one is answered (`is_caught_up`), serializable reads are
   made linearizable, and watches, snapshots and keep-alives wait.
2. *An early reply* shows an entry before the applier has applied it. Linearizable reads and commands follow that entry
   through raft. Other requests go to the applier directly and could overtake it, so an `AwaitEntry` precedes them.

Every answer of the applier has its store's index. `advance` notes it, and `check_read` asserts the rule.
"""

from actors.runtime.effects import Effect, Send
from protocol.errors import InvariantViolation
from protocol.message import LocalMessage
from protocol.messages.gateway_raft import AwaitEntry
from protocol.types import Index, Revision


class Watermark:
    """The newest state that a response of this gateway has shown."""

    def __init__(self) -> None:
        self.applied = Index(0)
        self.revision = Revision(0)
        """The store's revision at `applied`."""
        self.is_caught_up = False
        """Whether the store has everything that was committed when raft and the applier started."""
        self._replied_early: Index | None = None
        """The newest entry with an early reply, until the applier has been told to wait for it."""
        self._held: list[Effect] = []

    def advance(self, applied: Index, revision: Revision) -> None:
        """Note that responses show the store at `applied`.

        Raises:
            InvariantViolation: clients have seen another revision for this entry.
        """
        if applied > self.applied:
            assert revision >= self.revision, f"entry {applied} has revision {revision}, after {self.revision}"
            self.applied, self.revision = applied, revision
        elif applied == self.applied and revision != self.revision and applied:
            raise InvariantViolation(f"entry {applied} made revision {revision}, clients have seen {self.revision}")

    def reply_early(self, index: Index, revision: Revision) -> None:
        """As `advance`, for an entry that is committed but may not be applied."""
        self.advance(index, revision)
        self._replied_early = index

    @property
    def floor(self) -> Index:
        """The oldest state that a read sent now may show. Before catching up, only health checks can be that old."""
        return self.applied if self.is_caught_up else Index(0)

    def check_read(self, floor: Index, applied: Index) -> None:
        """Raise `InvariantViolation` if the answer to reads that were sent at `floor` shows an older state."""
        if applied < floor:
            raise InvariantViolation(f"reads show entry {applied}, but clients had seen {floor} before them")

    def restart(self, actor: str) -> None:
        """Begin to catch up again, because another actor of the node has started."""
        self.is_caught_up = False
        if actor == "applier":
            self._replied_early = None  # the new applier may never get this entry, and catching up covers it

    def hold(self, message: LocalMessage) -> None:
        """Send a message that shows the store to clients, such as a request for a snapshot, after catching up."""
        self._held.append(Send("applier", message))

    def release(self, effects: list[Effect]) -> list[Effect]:
        """Return the effects of a turn with what `hold` has kept, and with an `AwaitEntry` if they need one."""
        if self._held and self.is_caught_up:
            effects, self._held = effects + self._held, []
        index = self._replied_early
        if index is not None:
            for effect in effects:
                if isinstance(effect, Send) and effect.to == "applier":
                    self._replied_early = None
                    return [Send("applier", AwaitEntry.make(index=index)), *effects]
        return effects
