"""Authentication under faults: tokens, permissions that change, and equal auth stores on all members."""

from collections import Counter

import pytest

from storage.auth.permissions import PermissionChecks
from testing.simulator.runs.auth import run_auth_seed
from testing.simulator.runs.failures import SimulationFailed
from testing.simulator.runs.options import Options

SEEDS = (8, 16, 17)
SHORT = Options(nodes=3, ticks=60)


def run_all() -> Counter[str]:
    """Run all seeds; return the sum of their counters."""
    counts: Counter[str] = Counter()
    for seed in SEEDS:
        report = run_auth_seed(seed, SHORT)
        if report.failure is not None:
            raise report.failure
        counts.update(report.counts)
    return counts


def test_auth_responses_match_model_under_faults() -> None:
    counts = run_all()
    assert counts["checked"] > 30
    assert counts["denied"] > 30
    assert counts["refused_old_revision"] > 3


def test_auth_run_with_same_seed_has_same_digest() -> None:
    assert run_auth_seed(10, SHORT).digest == run_auth_seed(10, SHORT).digest


def test_store_that_ignores_auth_revision_is_detected(monkeypatch: pytest.MonkeyPatch) -> None:
    original = PermissionChecks._has_limits

    def ignore_revision(permissions: PermissionChecks, identity):  # type: ignore[no-untyped-def]
        current = permissions._auth_store.revision
        return original(permissions, identity._replace(revision=current) if identity.revision > 0 else identity)

    monkeypatch.setattr(PermissionChecks, "_has_limits", ignore_revision)
    with pytest.raises(SimulationFailed, match="responses match the model"):
        run_all()
