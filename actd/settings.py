"""Typed settings from the keys of a prefix, with pydantic-settings (the extra `settings`).

The key `shop/database/pool_size` is the field `database.pool_size` for the prefix `shop/`. Values are written as in
environment variables: plain text, or JSON for lists, dictionaries and models. Keys without a field are ignored.
"""

import asyncio
import contextlib
import inspect
import logging
import os
import threading
from collections.abc import Callable, Iterable, Mapping
from typing import Any, Final, Self

from pydantic import ValidationError

from actd._base_client import DEFAULT_TIMEOUT_S
from actd._driver import check_process
from actd.aio import AsyncClient
from actd.client import Client
from actd.errors import ActdError
from actd.results import KeyValue

try:
    from pydantic_settings import BaseSettings, EnvSettingsSource, SettingsError
except ModuleNotFoundError as missing:
    raise ImportError("actd.settings needs pydantic-settings: pip install pydantic-settings") from missing

__all__ = ["ActdSettingsSource", "AsyncLiveSettings", "InvalidSettings", "LiveSettings"]

_LOG: Final = logging.getLogger(__name__)


class InvalidSettings(ValueError):
    """The keys of a prefix are not valid settings. The text names keys, but no values, which may be secret."""


def _checked(prefix: str) -> str:
    if prefix and not prefix.endswith("/"):
        raise ValueError(f"prefix must end with a slash: write {prefix + '/'!r}")
    return prefix


def _text(value: bytes) -> str | bytes:
    try:
        return value.decode()
    except UnicodeDecodeError:
        return value  # valid for a field of type `bytes`, and no concern of the other fields


class _PairsSource(EnvSettingsSource):
    """Treats keys as pydantic-settings treats environment variables, so nesting, JSON and aliases work the same way."""

    def __init__(self, settings_cls: type[BaseSettings], prefix: str, pairs: Iterable[KeyValue]) -> None:
        super().__init__(
            settings_cls, case_sensitive=True, env_prefix="", env_nested_delimiter="/", env_nested_max_split=0
        )
        values: dict[str, Any] = {
            pair.key.decode(errors="replace").removeprefix(prefix): _text(pair.value) for pair in pairs
        }
        self.env_vars = values


class ActdSettingsSource(_PairsSource):
    """A source for `BaseSettings.settings_customise_sources`. It reads the prefix once, at one revision.

    Raises:
        ValueError: `prefix` does not end with a slash.
        ActdError: the prefix cannot be read.
    """

    def __init__(self, settings_cls: type[BaseSettings], client: Client, prefix: str) -> None:
        super().__init__(settings_cls, prefix, client.get_prefix(_checked(prefix)).pairs)


class _LiveSettings[S: BaseSettings]:
    """Settings of either kind of client."""

    def __init__(self, settings_cls: type[S], prefix: str, on_change: Callable[[S], object] | None) -> None:
        if inspect.iscoroutinefunction(on_change):
            raise TypeError("on_change must be a plain function: it is not awaited")
        self.error: InvalidSettings | ActdError | None = None
        """Why `current` is not what the store has: the keys are invalid, or can no longer be read. Otherwise None."""
        self._class = settings_cls
        self._prefix = _checked(prefix)
        self._on_change = on_change
        self._current: S | None = None
        self._pairs: Mapping[bytes, KeyValue] = {}

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self._class.__name__} from {self._prefix!r}: {self.error or 'valid'}>"

    @property
    def current(self) -> S:
        """The last valid settings, all of one revision. A change replaces the object; reading it never waits."""
        if self._current is None:
            raise RuntimeError(f"{type(self).__name__} has no settings before its `with` block begins")
        check_process(self._pid)
        return self._current

    def _load(self, pairs: Mapping[bytes, KeyValue]) -> None:
        self._pairs, self._pid = pairs, os.getpid()
        try:
            self._current = self._class(**_PairsSource(self._class, self._prefix, pairs.values())())
        except ValidationError as error:
            problems = [f"{self._prefix}{'/'.join(map(str, each['loc']))}: {each['msg']}" for each in error.errors()]
            raise InvalidSettings("; ".join(problems)) from None
        except Exception as error:  # noqa: BLE001 - a validator can raise anything, and must not end the updates
            reason = f"{error}: it must be JSON" if isinstance(error, SettingsError) else type(error).__name__
            raise InvalidSettings(f"{self._prefix}: {reason}") from None
        self.error = None

    def _reload(self, pairs: Mapping[bytes, KeyValue]) -> None:
        if pairs == self._pairs:
            return
        try:
            self._load(pairs)
            if self._on_change is not None:
                self._on_change(self.current)
        except InvalidSettings as error:
            self.error = error
            _LOG.warning("invalid settings, the last valid ones remain: %s", error)
        except Exception:  # noqa: BLE001 - it is logged
            _LOG.exception("on_change has failed for the settings in %s", self._prefix)

    def _give_up(self, error: ActdError) -> None:
        self.error = error
        _LOG.error("the settings in %s are no longer updated: %s", self._prefix, error)


class LiveSettings[S: BaseSettings](_LiveSettings[S]):
    """A context manager whose `current` settings follow the keys of a prefix.

    The keys are passed to the class as arguments, so by default they override its environment variables. Invalid keys
    are logged and reported in `error`, and the last valid settings remain. So do they while the cluster is unreachable.

    Args:
        settings_cls: a subclass of `pydantic_settings.BaseSettings`.
        client: the client that reads and watches the keys.
        prefix: the beginning of the keys, with its final slash.
        on_change: called on a background thread with the new settings, after each valid change of the keys. Changes
            in quick succession may be reported as one.

    Raises:
        InvalidSettings: the keys are invalid when the `with` block begins.
        ActdError: they cannot be read then.
    """

    def __init__(
        self, settings_cls: type[S], client: Client, prefix: str, *, on_change: Callable[[S], object] | None = None
    ) -> None:
        if not isinstance(client, Client):
            raise TypeError(f"client must be a Client, not {type(client).__name__}: asyncio has AsyncLiveSettings")
        super().__init__(settings_cls, prefix, on_change)
        self._client = client

    def __enter__(self) -> Self:
        with contextlib.ExitStack() as stack:
            self._cache = stack.enter_context(self._client.cache(self._prefix))
            self._load(self._cache.snapshot())
            stack.pop_all()
        self._thread = threading.Thread(target=self._follow, name="actd settings", daemon=True)
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._cache.close()
        self._thread.join()

    def _follow(self) -> None:
        try:
            for pairs in self._cache.snapshots():
                self._reload(pairs)
        except ActdError as error:
            self._give_up(error)


class AsyncLiveSettings[S: BaseSettings](_LiveSettings[S]):
    """`LiveSettings` for asyncio and `async with`. `on_change` is a plain function, which runs in the event loop."""

    def __init__(
        self, settings_cls: type[S], client: AsyncClient, prefix: str, *, on_change: Callable[[S], object] | None = None
    ) -> None:
        if not isinstance(client, AsyncClient):
            raise TypeError(f"client must be an AsyncClient, not {type(client).__name__}: threads have LiveSettings")
        super().__init__(settings_cls, prefix, on_change)
        self._client = client

    async def __aenter__(self) -> Self:
        async with contextlib.AsyncExitStack() as stack:
            self._cache = await stack.enter_async_context(self._client.cache(self._prefix, timeout_s=DEFAULT_TIMEOUT_S))
            self._load(self._cache.snapshot())
            stack.pop_all()
        self._task = asyncio.create_task(self._follow(), name="actd settings")
        return self

    async def __aexit__(self, *_: object) -> None:
        await self._cache.aclose()
        await self._task

    async def _follow(self) -> None:
        try:
            async for pairs in self._cache.snapshots():
                self._reload(pairs)
        except ActdError as error:
            self._give_up(error)
