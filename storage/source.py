"""What a store keeps about the source that it follows (`protocol.feed`).

The source's alarms and applied batches decide what its entries do. They are apart from the cluster's own, because the
members of both can have the same ids.
"""

from typing import Final

from protocol.feed import Feed, SourceState
from storage.alarms import ALARM_END, ALARM_PREFIX, AlarmStore
from storage.dedup import AppliedBatches
from storage.engine.engine import Engine, deletions
from storage.mvcc.records import META, WINDOW_END, WINDOW_PREFIX

SOURCE_PREFIX: Final = META + b"source/"
"""The key of the state. With the keys of alarms and windows after it, it makes those of the source."""
SOURCE_END: Final = META + b"source0"


class SourceStore:
    """The source of one open store."""

    def __init__(self, engine: Engine) -> None:
        stored = engine.get(SOURCE_PREFIX)
        self._state = SourceState() if stored is None else SourceState.unpack(stored)
        self.is_following, self.differs = self._state.is_following, self._state.differs
        self.alarms = AlarmStore(engine, SOURCE_PREFIX)
        self.batches = AppliedBatches(engine, SOURCE_PREFIX)

    @property
    def has_followed(self) -> bool:
        return self._state.number > 0

    @property
    def mode(self) -> tuple[bool, bool]:
        """What the gateway must learn at once."""
        return self.is_following, self.differs

    def admit(self, feed: Feed, changes: dict[bytes, bytes | None]) -> bool:
        """Record the feed in `changes` and return True, or return False if it was made for another state."""
        if feed.number != self._state.number or self.is_following == (feed.action == "begin"):
            return False
        if feed.action == "part":
            return True
        self.is_following, self.differs = feed.action != "end", feed.differs
        self._state = SourceState(
            is_following=self.is_following, number=feed.number + 1, position=feed.position, differs=feed.differs
        )
        changes[SOURCE_PREFIX] = self._state.pack()
        return True

    def state(self, revision: int, compacted: int) -> SourceState:
        current = {"revision": revision, "compacted": max(compacted, 0), "alarms": list(self.alarms.raised)}
        return self._state.model_copy(update=current)


def following_rows(engine: Engine, position: bytes) -> dict[bytes, bytes | None]:
    """Return the changes that make the copy of a source's store that of a cluster which follows it from `position`."""
    changes = deletions(engine, SOURCE_PREFIX, SOURCE_END)
    for key, row in [*engine.scan(ALARM_PREFIX, ALARM_END), *engine.scan(WINDOW_PREFIX, WINDOW_END)]:
        changes[key], changes[SOURCE_PREFIX + key] = None, row
    changes[SOURCE_PREFIX] = SourceState(is_following=True, position=position).pack()
    return changes
