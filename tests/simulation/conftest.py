"""The seeds of the simulator's tests."""

import pytest
import seeds


@pytest.fixture(scope="session", autouse=True)
def _first_seed(request: pytest.FixtureRequest) -> None:
    seeds.first = request.config.getoption("--first-seed")
