"""Leases across changes of the leader: none expires early, and none lasts much longer than its TTL."""

from typing import Any

import pytest
from hypothesis import HealthCheck, settings
from hypothesis.stateful import run_state_machine_as_test
from lease_model import LeaseModel

from actors.applier.lessor import Lessor


@pytest.mark.slow
def test_leases_keep_their_ttl_across_leaders() -> None:
    run_state_machine_as_test(
        LeaseModel,
        settings=settings(
            max_examples=200,
            stateful_step_count=30,
            deadline=None,
            suppress_health_check=[HealthCheck.too_slow, HealthCheck.data_too_large, HealthCheck.filter_too_much],
        ),
    )


def test_model_finds_keep_alive_without_a_record(monkeypatch: pytest.MonkeyPatch) -> None:
    """With this planted bug, the next leader ends the lease early."""
    original = Lessor.keep_alive

    def keep_alive_without_record(self: Any, lease: Any, reader: Any, confirmed_at: Any, now: Any) -> int | None:
        timer = self._timer(lease, reader, now)
        if timer is not None:
            timer.recorded = False
        return original(self, lease, reader, confirmed_at, now)

    monkeypatch.setattr(Lessor, "keep_alive", keep_alive_without_record)
    machine = LeaseModel()
    machine.grant(1, 40)
    machine.time_passes(18_000)
    machine.time_passes(20_000)
    machine.keep_alive(1, patient=True)
    machine.elect(0, upkeep_survives=False)
    with pytest.raises(AssertionError, match="expired too early"):
        machine.time_passes(20_000)
