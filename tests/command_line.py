"""`actdctl` for tests: in the test's process, which is cheap, or in its own for signals, pipes and terminals."""

import contextlib
import io
import json
import os
import re
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any, NamedTuple
from unittest import mock

import pytest

from actd.ctl.main import main

PATIENT = {"ETCDCTL_COMMAND_TIMEOUT": "50s"}


class Ran(NamedTuple):
    """The exit code and the output of a command."""

    code: int
    out: bytes
    err: str

    @property
    def lines(self) -> list[str]:
        return self.out.decode().splitlines()

    @property
    def json(self) -> list[Any]:
        return [json.loads(line) for line in self.lines]


def ctl(*arguments: object, stdin: bytes = b"", code: int | None = 0) -> Ran:
    """Run a command line in this process, and assert its exit code unless `code` is None."""
    streams = {name: io.TextIOWrapper(io.BytesIO(), "utf-8", write_through=True) for name in ("stdout", "stderr")}
    with (
        mock.patch.multiple(sys, stdin=io.TextIOWrapper(io.BytesIO(stdin)), **streams),
        mock.patch.dict(os.environ, PATIENT),
        pytest.raises(SystemExit) as ended,
    ):
        main([str(each) for each in arguments])
    ran = Ran(ended.value.code, streams["stdout"].buffer.getvalue(), streams["stderr"].buffer.getvalue().decode())
    assert code in (None, ran.code), ran
    return ran


def run_page(name: str) -> Iterator[str]:
    """Run the commands of a page of docs/ whose blocks have one `actdctl` each; yield each after its output matched."""
    page = (Path(__file__).parents[1] / "docs" / name).read_text()
    for command, output in re.findall(r"^```console\n\$ (.*?)\n(.*?)^```", page, re.MULTILINE | re.DOTALL):
        assert ctl(*command.split()[1:]).out.decode() == output
        yield command


@contextlib.contextmanager
def spawn(*arguments: object, **options: Any) -> Iterator[subprocess.Popen[bytes]]:
    """Return a context with a command line in a process and a session of its own, by default with pipes."""
    pipes = {"stdin": subprocess.DEVNULL, "stdout": subprocess.PIPE, "stderr": subprocess.PIPE}
    command = [sys.executable, "-m", "actd.ctl", *map(str, arguments)]
    environment = os.environ | PATIENT | {"PYTHONUNBUFFERED": ""}
    with subprocess.Popen(command, **pipes | options, env=environment, start_new_session=True) as process:
        try:
            yield process
        finally:
            process.kill()
