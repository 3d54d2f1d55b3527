"""Typed settings from the keys of a real node."""

import asyncio
import queue
import re
import subprocess
import sys
from collections.abc import Iterator

import pytest
from clusters import ROOT, WAIT_S_MIN, Cluster, running, wait_until
from pydantic import BaseModel, Field, SecretStr, field_validator
from pydantic_settings import BaseSettings

from actd import ActdError, AsyncClient, Client, Put
from actd.settings import AsyncLiveSettings, InvalidSettings, LiveSettings

pytestmark = pytest.mark.processes


class Database(BaseModel):
    """A nested model."""

    host: str = "localhost"
    pool_size: int = Field(default=4, ge=1)


class Settings(BaseSettings):
    """One field of each kind."""

    database: Database = Database()
    limits: dict[str, int] = {}
    max_age: int = Field(default=0, alias="maxAge")
    password: SecretStr = SecretStr("")
    seed: bytes = b""
    ratio: int = 1

    @field_validator("ratio")
    @classmethod
    def _divide(cls, ratio: int) -> int:
        return 100 // ratio


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with running(Cluster(tmp_path_factory.mktemp("settings"), 1)) as made:
        made.start()
        yield made


@pytest.fixture
def client(node: Cluster) -> Iterator[Client]:
    with node.client() as made:
        made.delete_prefix("")
        yield made


def test_keys_become_nested_typed_fields_and_other_keys_are_ignored(client: Client) -> None:
    """A key must not reach the arguments with which `BaseSettings` itself is configured."""
    keys = {"database": '{"host": "db"}', "database/pool_size": "8", "limits/Alice": "3", "maxAge": "5"}
    keys |= {"password": "123", "seed": b"\xff", "unknown": b"\xfe", "_cli_parse_args": "true", "RATIO": "0"}
    for key, value in keys.items():
        client.put(f"app/{key}", value)
    client.put(b"app/\xff", "x")
    with LiveSettings(Settings, client, "app/") as settings:
        assert settings.current.model_dump() == {
            "database": {"host": "db", "pool_size": 8},
            "limits": {"Alice": 3},
            "max_age": 5,
            "password": SecretStr("123"),
            "seed": b"\xff",
            "ratio": 100,
        }


def test_transaction_is_one_change_and_deleted_key_falls_back(client: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("DATABASE", '{"host": "environment"}')
    changes: queue.Queue[Settings] = queue.Queue()
    with LiveSettings(Settings, client, "app/", on_change=changes.put) as settings:
        client.txn().then(Put("app/database/host", "store"), Put("app/database/pool_size", "9")).commit()
        assert changes.get(timeout=WAIT_S_MIN).database == Database(host="store", pool_size=9)
        client.delete("app/database/host")
        assert changes.get(timeout=WAIT_S_MIN) is settings.current
        assert settings.current.database == Database(host="environment", pool_size=9)


@pytest.mark.parametrize(
    ("key", "value", "reason"),
    [
        ("database/pool_size", b"hunter2", "app/database/pool_size: Input should be a valid integer"),
        ("database/host", b"hunter2\xff", "app/database/host: Input should be a valid string"),
        ("limits", b"{hunter2", '"limits".*must be JSON'),
        ("ratio", b"0", "app/: ZeroDivisionError"),
    ],
)
def test_invalid_value_keeps_last_valid_settings_and_is_reported_without_the_value(
    client: Client, caplog: pytest.LogCaptureFixture, key: str, value: bytes, reason: str
) -> None:
    client.put("app/maxAge", "1")
    changes: queue.Queue[Settings] = queue.Queue()
    with LiveSettings(Settings, client, "app/", on_change=changes.put) as settings:
        client.txn().then(Put(f"app/{key}", value), Put("app/maxAge", "2")).commit()
        wait_until(lambda: caplog.text, WAIT_S_MIN, "the invalid value is logged")
        assert re.search(f"the last valid ones remain: .*{reason}", caplog.text)
        assert "hunter2" not in caplog.text
        assert re.search(reason, str(settings.error))
        assert settings.current.max_age == 1
        with pytest.raises(InvalidSettings, match=reason), LiveSettings(Settings, client, "app/"):
            pass
        client.delete(f"app/{key}")
        assert changes.get(timeout=WAIT_S_MIN).max_age == 2
        assert settings.error is None


def test_failing_callback_does_not_end_the_updates(client: Client, caplog: pytest.LogCaptureFixture) -> None:
    with LiveSettings(Settings, client, "app/", on_change=lambda new: 1 / new.max_age) as settings:
        client.put("app/maxAge", "0")
        wait_until(lambda: "on_change has failed" in caplog.text, WAIT_S_MIN)
        client.put("app/maxAge", "7")
        wait_until(lambda: settings.current.max_age == 7, WAIT_S_MIN)


def test_settings_remain_and_say_so_when_updates_end(node: Cluster, client: Client) -> None:
    client.put("app/maxAge", "3")
    with node.client() as own, LiveSettings(Settings, own, "app/") as settings:
        own.close()
        wait_until(lambda: isinstance(settings.error, ActdError), WAIT_S_MIN)
        assert settings.current.max_age == 3


def test_asyncio_settings_follow_the_keys(node: Cluster, client: Client) -> None:
    async def follow() -> None:
        changes: asyncio.Queue[Settings] = asyncio.Queue()
        async with (
            AsyncClient(node.zmq("n1")) as own,
            AsyncLiveSettings(Settings, own, "app/", on_change=changes.put_nowait) as settings,
        ):
            assert settings.current.max_age == 1
            await own.put("app/maxAge", "2")
            assert (await changes.get()).max_age == settings.current.max_age == 2

    client.put("app/maxAge", "1")
    asyncio.run(follow())


def test_mistakes_are_named_where_they_are_made(client: Client) -> None:
    with pytest.raises(ValueError, match="write 'app/'"):
        LiveSettings(Settings, client, "app")
    with pytest.raises(TypeError, match="must be an AsyncClient"):
        AsyncLiveSettings(Settings, client, "app/")
    with pytest.raises(TypeError, match="it is not awaited"):
        LiveSettings(Settings, client, "app/", on_change=asyncio.sleep)
    with pytest.raises(RuntimeError, match="before its `with` block"):
        _ = LiveSettings(Settings, client, "app/").current


@pytest.mark.usefixtures("client")
def test_code_of_the_page_runs(node: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("ACTD_ENDPOINTS", node.zmq("n1"))
    blocks = re.findall(r"^```python\n(.*?)^```", (ROOT / "docs" / "settings.md").read_text(), re.MULTILINE | re.DOTALL)
    assert len(blocks) == 2
    subprocess.run([sys.executable, "-c", "\n".join(blocks)], check=True, timeout=120)
