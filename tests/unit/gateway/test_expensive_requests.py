"""No request blocks the gateway: its work is spread over several turns and grows linearly with its size.

The requests are those that `python -m tools.request_costs` measures on a node. Work is counted in function calls.
"""

import pytest
from metered_gateway import Client, metered_gateway

from testing.fuzz.expensive_requests import EXPENSIVE_REQUESTS, ExpensiveRequest

pytestmark = pytest.mark.sources
SIZE = 8_000
CALLS_PER_TURN_MAX = 140_000
"""Some tens of milliseconds: two time slices of 10 ms, and the step that each has begun."""
CALLS_MIN = 50_000
"""Less work than this is not compared."""


@pytest.mark.parametrize("kind", EXPENSIVE_REQUESTS, ids=lambda kind: kind.name)
@pytest.mark.slow
def test_work_of_request_is_spread_over_turns_and_grows_linearly(kind: ExpensiveRequest) -> None:
    """Each turn is short, and four times the bytes cause about four times the work."""
    total, longest = [], []
    with metered_gateway() as gateway:
        for size in (SIZE // 4, SIZE, 4 * SIZE):
            client = Client(gateway, kind, size)
            turns = list(gateway.turns(client))
            client.close()
            total.append(sum(turns))
            longest.append(max(turns))
        gateway.turn()
    assert longest[2] < CALLS_PER_TURN_MAX
    assert total[2] < 8 * max(total[1], CALLS_MIN)
