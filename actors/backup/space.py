"""How much of the member's volume a copy or a verification may take."""

from collections.abc import Callable

from protocol.errors import DiskFailed
from storage.engine.disk import Disk
from storage.volumes import UNLIMITED_BYTES


class Space:
    """That is half of the free space, and less than would raise the alarm NOSPACE, which stops all writes."""

    def __init__(self, disk: Disk) -> None:
        self.spare_bytes: Callable[[int], int] = lambda _headroom_bytes: UNLIMITED_BYTES
        """As in `Volumes`; set by the process."""
        self.headroom_bytes = 0
        self.step_bytes = 0
        """What a replayed store and the member's own can take between two checks; set by the process."""
        self._disk = disk

    def check(self, *, is_replay: bool = False) -> Callable[..., None]:
        """Return a function that raises `DiskFailed` when the share of the work that begins now is gone."""
        free, spare = self._disk.free_bytes(), self.spare_bytes(self.headroom_bytes)
        share = min(spare * 3 // 4, spare - self.step_bytes * is_replay)
        bytes_min = max(free // 2, free - share if spare > 0 else 0)  # else the alarm is due anyway

        def check(_size: int = 0) -> None:
            if self._disk.free_bytes() < bytes_min:
                raise DiskFailed("it would take too much of the free disk space; make room on the member's disk")

        check()
        return check
