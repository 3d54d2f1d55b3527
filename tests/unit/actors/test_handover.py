"""A leader hands over only to a voter that has been fitter for some seconds, and then rests."""

from unittest.mock import Mock

import pytest

from actors.raft.handover import ROUNDS, Handover
from protocol.messages.peer import Fitness
from protocol.types import NO_MEMBER, Millis

pytestmark = pytest.mark.sources
WELL = Fitness(hears_all=True, url=1, recipients=1)
DEAF, FAILING, REKEYED = (
    WELL._replace(**each) for each in ({"hears_all": False}, {"fails_backup": True}, {"recipients": 2})
)


@pytest.mark.parametrize(
    ("own", "others", "excluded"),
    [
        (WELL, [WELL, DEAF], []),
        (DEAF, [DEAF], []),
        (FAILING, [WELL._replace(keeps_up=True)], [{1, 3}]),
        (WELL, [WELL._replace(keeps_up=True), DEAF._replace(keeps_up=True)], [{1, 3}]),
        (DEAF, [DEAF._replace(keeps_up=True)], [{1, 3}]),
        (WELL._replace(keeps_up=True), [WELL._replace(keeps_up=True)], []),
        (DEAF, [WELL], [{1, 3}]),
        (FAILING, [WELL, WELL], []),
        (FAILING._replace(hears_all=False), [WELL], [{1, 3}]),
        (FAILING, [WELL, WELL._replace(misses_backup=True)], [{1, 2}]),
        (WELL, [WELL, REKEYED], []),
        (WELL, [WELL._replace(recipients=0)] * 2, []),
        (WELL, [REKEYED, REKEYED], [{1}] * 2 * ROUNDS),
        (WELL._replace(recipients=0), [WELL, WELL], [{1}] * 2 * ROUNDS),
        (FAILING, [WELL, WELL._replace(misses_backup=True, url=2)], []),
        (Fitness(hears_all=True), [WELL._replace(misses_backup=True)] * 2, [{1}]),
    ],
)
def test_transfers(own: Fitness, others: list[Fitness], excluded: list[set[int]]) -> None:
    handover, core = Handover(Mock()), Mock(configuration=Mock(voters=(1, 2, 3), members=dict.fromkeys((1, 2, 3))))
    core.transfer.target, start = NO_MEMBER, core.transfer.start_to_whole
    for second in range(2 * ROUNDS):
        assert second >= ROUNDS or len(excluded) > 1 or not start.called
        handover.after_round(core, own, dict(enumerate(others, 2)), Millis(1000 * second))
    assert [call.kwargs["without"] for call in start.call_args_list] == excluded
