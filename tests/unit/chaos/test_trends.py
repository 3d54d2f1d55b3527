"""`trend_of` separates flat series from growing ones."""

import math
import random

import pytest

from testing.chaos.verdict.trends import Series, Tolerance, trend_of

TOLERANCE = Tolerance(0.05, 1.0)
HOUR = range(0, 3600, 10)


def series(value: float, *, slope: float = 0.0, noise: float = 0.0, warm_up: float = 0.0, seed: int = 1) -> Series:
    """Return an hour of values: a level, its growth in the hour, noise, and a warm-up that decays."""
    rng = random.Random(seed)
    return [(at, value + slope * at / 3600 + rng.gauss(0, noise) - warm_up * math.exp(-at / 300)) for at in HOUR]


def is_flat(values: Series) -> bool:
    trend = trend_of(values, TOLERANCE)
    assert trend is not None
    return trend.flat


@pytest.mark.parametrize("seed", range(20))
def test_noise_is_flat(seed: int) -> None:
    assert is_flat(series(60, noise=5, seed=seed))


@pytest.mark.parametrize("seed", range(20))
def test_leak_is_found_despite_noise(seed: int) -> None:
    """60 MiB grow by 12 MiB in an hour, 6 MiB of them in the second half."""
    assert not is_flat(series(60, slope=12, noise=1, seed=seed))


def test_warm_up_does_not_count() -> None:
    """The process starts at half of its size and is stable after ten minutes."""
    assert is_flat(series(60, warm_up=30, noise=0.2))


def test_growth_that_ended_in_the_first_half_does_not_count() -> None:
    """Caches fill for half an hour."""
    assert is_flat([(at, min(at, 1700) / 20) for at in HOUR])


def test_sawtooth_of_a_compacted_store_is_flat() -> None:
    """The store grows for five minutes, then shrinks to its initial size."""
    assert is_flat([(at, 40 + (at % 300) / 10) for at in HOUR])


def test_outliers_at_the_end_do_not_count() -> None:
    """A pause of the machine does not change the trend of the latency."""
    values = list(series(4, noise=0.1))
    values[-5:] = [(at, 900.0) for at, _ in values[-5:]]
    assert is_flat(values)


def test_shrinking_series_is_flat() -> None:
    """Only growth is a fault."""
    assert is_flat(series(60, slope=-30))


def test_too_few_points_have_no_trend() -> None:
    """The result is None instead of a wrong verdict."""
    assert trend_of(series(1)[:10], TOLERANCE) is None
