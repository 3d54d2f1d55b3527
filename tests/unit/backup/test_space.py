"""A copy or a verification leaves the member room for its writes."""

from unittest.mock import Mock

import pytest

from actors.backup.space import Space
from protocol.errors import DiskFailed


@pytest.mark.parametrize(("headroom", "allowed"), [(0, 500), (600, 300), (1200, 500)])
def test_work_ends_before_it_would_raise_the_alarm(headroom: int, allowed: int) -> None:
    space = Space(disk := Mock(free_bytes=lambda: 1000))
    space.spare_bytes, space.headroom_bytes = lambda kept: 1000 - kept, headroom
    check = space.check()
    disk.free_bytes = lambda: 1000 - allowed
    check()
    disk.free_bytes = lambda: 999 - allowed
    with pytest.raises(DiskFailed):
        check()
