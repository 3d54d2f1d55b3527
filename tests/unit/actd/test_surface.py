"""The client package covers every RPC of etcd, also the rarely used ones."""

import inspect
import pydoc
import re
from collections.abc import Iterator
from pathlib import Path

import pytest
from zmq_node import TIMEOUT_S, SingleNode

import actd
from actd import Alarm, AsyncClient, Client, RequestRefused, calls
from actd.calls import DowngradeAction
from actd.recipes import AsyncLock, Lock
from actors.gateway.services.table import METHODS_BY_NUMBER, STREAM_METHODS_BY_NUMBER
from protocol import rpcs
from protocol.protobuf import rpc_pb2 as rpc

REPLACEMENTS = {
    "Lock": "actd.recipes.Lock, which reports a lost lock",
    "Unlock": "actd.recipes.Lock",
    "Campaign": "actd.recipes.Election",
    "Proclaim": "actd.recipes.Election",
    "Leader": "actd.recipes.Election",
    "Resign": "actd.recipes.Election",
    "Observe": "actd.recipes.Election, with a watch that resumes",
    "LeaseKeepAlive": "the unary call 11",
    "grpc.health.v1.Health/Watch": "the session's hello",
}
"""RPCs that the package replaces by something else."""


@pytest.fixture(scope="module")
def client() -> Iterator[Client]:
    node = SingleNode().start()
    with Client(node.endpoint, timeout_s=TIMEOUT_S) as made:
        yield made
    node.close()


def test_example_in_readme_runs(capsys: pytest.CaptureFixture[str]) -> None:
    readme = (Path(__file__).parents[3] / "README.md").read_text()
    (example,) = re.findall(r"^```python\n(.*?)^```", readme, re.MULTILINE | re.DOTALL)
    node = SingleNode().start()
    exec(re.sub(r"tcp://[\d.:]+", node.endpoint, example), {})  # noqa: S102 - it is ours
    printed = capsys.readouterr().out
    node.close()
    assert printed == "10.0.0.1:80\nb'service/b'\n"


def numbers_in_use() -> set[int]:
    code = "".join(path.read_text() for path in Path(actd.__file__).parent.rglob("*.py") if path.stem != "_methods")
    assert not re.findall(r"\bCall\(\s*\d", code), "name the method by `protocol.rpcs`"
    return {getattr(rpcs, name) for name in re.findall(r"\brpcs\.(\w+)", code)}


def test_package_covers_all_rpcs() -> None:
    """RPCs without a method must be in `REPLACEMENTS`; those of actd have their numbers in `protocol.documents`."""
    used, methods = numbers_in_use(), {**METHODS_BY_NUMBER, **STREAM_METHODS_BY_NUMBER}
    used |= {number for number, method in methods.items() if method.service.startswith("actd.")}
    missing = [method for number, method in methods.items() if number not in used]
    reasons = [method for method in missing if {method.name, f"{method.service}/{method.name}"} & REPLACEMENTS.keys()]
    assert missing == reasons
    assert len(missing) == len(REPLACEMENTS)


def test_both_clients_have_the_same_methods() -> None:
    public = {name for name in dir(Client) if not name.startswith("_")}
    assert public - {"pipeline"} == {name for name in dir(AsyncClient) if not name.startswith("_")}


def test_help_shows_arguments_and_docstring_of_shared_methods() -> None:
    """Only the methods for asyncio are coroutine functions."""
    for kind in (Client, AsyncClient):
        shown = pydoc.render_doc(kind, renderer=pydoc.plaintext)
        assert "leases(self, /, *, timeout_s: float | None = None) -> tuple[int, ...]" in shown
        assert "Return the ids of all leases." in shown
        assert "endpoints: client endpoints of the cluster" in shown
    for kind in (Lock, AsyncLock):
        shown = pydoc.render_doc(kind, renderer=pydoc.plaintext)
        assert "acquire(self, *, timeout_s: float | None = None) -> int" in shown
        assert "Wait for the lock and return the fencing token." in shown
        assert inspect.iscoroutinefunction(inspect.unwrap(kind.acquire)) == (kind is AsyncLock)


def test_recipe_refuses_client_of_the_other_kind() -> None:
    """A blocking client would stop the event loop."""
    with pytest.raises(TypeError, match="AsyncLock does not work with Client"):
        AsyncLock(Client("unused:1"), "name")
    with pytest.raises(TypeError, match="Lock does not work with AsyncClient"):
        Lock(AsyncClient("unused:1"), "name")


def test_downgrade_can_be_validated_enabled_and_cancelled(client: Client) -> None:
    """The target is one minor version lower. Only one downgrade can be in progress."""
    assert client.downgrade("validate", "3.6.0") == "3.7"
    assert client.status().downgrade_target == ""
    assert client.downgrade("enable", "3.6.0") == "3.7"
    assert client.status().downgrade_target == "3.6.0"
    with pytest.raises(RequestRefused, match="cluster has a downgrade job in progress"):
        client.downgrade("validate", "3.6.0")
    assert client.downgrade("cancel") == "3.7"
    assert client.status().downgrade_target == ""


@pytest.mark.parametrize(
    ("action", "version", "text"),
    [
        ("validate", "3.5", "invalid downgrade target version"),
        ("enable", "4.0", "invalid downgrade target version"),
        ("enable", "soon", "wrong downgrade target version format"),
    ],
)
def test_invalid_downgrade_is_refused(client: Client, action: DowngradeAction, version: str, text: str) -> None:
    """The errors have etcd's texts."""
    with pytest.raises(RequestRefused, match=text):
        client.downgrade(action, version)


def test_alarm_can_be_activated_and_cleared(client: Client) -> None:
    alarm = Alarm(member_id=7, kind=2)
    assert client.arm(alarm) == (alarm,)
    assert client.alarms() == (alarm,)
    assert client.disarm(alarm) == (alarm,)
    assert client.alarms() == ()


def test_status_contains_fields_of_new_servers() -> None:
    """Storage version, quota and downgrade target are empty for older servers."""
    response = rpc.StatusResponse(
        storageVersion="3.7.0",
        dbSizeQuota=1 << 33,
        downgradeInfo=rpc.DowngradeInfo(enabled=True, targetVersion="3.6.0"),
    )
    status = calls.status().read(response.SerializeToString())
    assert (status.storage_version, status.db_size_quota_bytes, status.downgrade_target) == ("3.7.0", 1 << 33, "3.6.0")
    status = calls.status().read(b"")
    assert (status.storage_version, status.db_size_quota_bytes, status.downgrade_target) == ("", 0, "")
