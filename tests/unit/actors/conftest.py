"""Fixtures for tests with sockets: a data directory, a ZeroMQ context and a socket poller."""

from collections.abc import Iterator
from pathlib import Path

import pytest
from zmq_sockets import Context

from actors.links.poller import SocketPoller


@pytest.fixture
def context() -> Iterator[Context]:
    """A ZeroMQ context; all its sockets are closed after the test."""
    made = Context()
    yield made
    made.close_all()


@pytest.fixture
def sockets() -> Iterator[SocketPoller]:
    """One socket poller for all sockets of a test, so that one `wait` serves both ends."""
    made = SocketPoller()
    yield made
    made.close()


@pytest.fixture
def node_dir(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A data directory that is the working directory, as for an actor."""
    (tmp_path / "run").mkdir()
    monkeypatch.chdir(tmp_path)
    return tmp_path
