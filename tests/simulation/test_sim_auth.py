"""The runs with authentication find a store that accepts tokens from before a change of permissions."""

from functools import partial

import pytest
from seeds import first_failure

from storage.auth.permissions import PermissionChecks
from testing.simulator.runs.auth import run_auth_seed
from testing.simulator.runs.options import Options

SHORT = Options(nodes=3, ticks=60)


@pytest.mark.slow
def test_store_that_ignores_auth_revision_is_detected(monkeypatch: pytest.MonkeyPatch) -> None:
    original = PermissionChecks._has_limits

    def ignore_revision(permissions: PermissionChecks, identity):  # type: ignore[no-untyped-def]
        current = permissions._auth_store.revision
        return original(permissions, identity._replace(revision=current) if identity.revision > 0 else identity)

    monkeypatch.setattr(PermissionChecks, "_has_limits", ignore_revision)
    first_failure(partial(run_auth_seed, options=SHORT), {"responses match the model"})
