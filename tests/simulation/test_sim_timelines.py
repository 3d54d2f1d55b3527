"""The rule of the mode with several clusters that the product is known to break."""

import pytest
from seeds import seeds

from testing.simulator.runs.options import Options
from testing.simulator.runs.timelines import run_timeline_seed


@pytest.mark.slow
@pytest.mark.xfail(strict=True, raises=AssertionError, reason="an empty node takes the first repair that is granted")
def test_emptied_member_never_joins_a_recovered_copy() -> None:
    options = Options(nodes=3, faults=frozenset())
    for seed in seeds(500):
        assert not run_timeline_seed(seed, options, accidents=("copy", "lost_disk")).known_failures
