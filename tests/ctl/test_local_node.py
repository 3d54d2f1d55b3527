"""Without flags, actdctl is root of the node on its machine, and never of the cluster from which that was copied."""

from pathlib import Path

import pytest
import typer

from actd.ctl.connection import _connection

FIRST, SECOND, UNLISTED, ELSEWHERE = (
    f"https://{host}:2379" for host in ("127.0.0.1", "127.0.0.2", "127.0.0.9", "192.0.2.1")
)


@pytest.fixture
def settings(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setenv("ACTD_DIR", str(tmp_path))
    (tmp_path / "users/root").mkdir(parents=True)
    (tmp_path / "users/root/env").write_text(f"export ETCDCTL_ENDPOINTS={FIRST},{SECOND},{ELSEWHERE}\n")
    return tmp_path / "actd.yaml"


@pytest.mark.parametrize("expected", [[SECOND, FIRST, ELSEWHERE], [UNLISTED]])
def test_own_node_is_first_and_only_a_member_has_others(settings: Path, expected: list[str]) -> None:
    settings.write_text(f'name: n\nadvertise-client-urls: "{expected[0]}"\n')
    connection = _connection()
    assert (connection.endpoints.split(","), connection.discover) == (expected, False)


def test_copy_with_the_address_of_its_original_needs_endpoints(settings: Path) -> None:
    settings.write_text(f"advertise-client-urls: {ELSEWHERE}\n")
    with pytest.raises(typer.BadParameter, match="can be a copy"):
        _connection()
    assert _connection(endpoints=ELSEWHERE).cert == settings.parent / "users/root/client.pem"
