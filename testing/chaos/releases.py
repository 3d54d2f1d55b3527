"""The sources of other releases, to run them beside this checkout: recorded ones, and a planted next one.

A node of such a release is started with its directory as the working directory, and with the packages of this checkout.
"""

import shutil
import subprocess
import tomllib
import urllib.request
from pathlib import Path
from typing import Final

from prometheus_client.parser import text_string_to_metric_families

from protocol.versions import NEWEST, RELEASE, version_text
from testing.launcher.cluster import ROOT

NEXT_VERSION: Final = version_text(NEWEST + 1)
PLANTED_PREFIX: Final = "planted/"
"""The next release makes puts with a new command: those of such keys always, the others once the version allows it."""
_IS_NEW: Final = f"route.kind == 1 and (self.version > {NEWEST} or body[2:].startswith(b{PLANTED_PREFIX!r}))"
_PLANTED: Final = (
    ("protocol/versions.py", f'RELEASE: Final = "{RELEASE}"', f'RELEASE: Final = "{NEXT_VERSION}.0"'),
    ("protocol/versions.py", "OLDEST: Final", f'ADDED[Version({NEWEST + 1})] = {{"command": "NEW"}}\nOLDEST: Final'),
    ("protocol/commands.py", "    PUT = 1\n", "    PUT = 1\n    NEW = 99\n"),
    ("storage/mvcc/apply.py", "CommandKind.PUT: self._put,", "CommandKind.PUT: self._put, CommandKind.NEW: self._put,"),
    (
        "actors/gateway/core/router.py",
        "self._ask_log(call, route, body)",
        f"self._ask_log(call, route._replace(kind=99) if {_IS_NEW} else route, body)",
    ),
)
"""File, text, and its replacement."""


def recorded_commits() -> dict[str, str]:
    """Return the commit of each release in `releases.toml`, oldest first."""
    return tomllib.loads((ROOT / "releases.toml").read_text())


def build_commit(commit: str, directory: Path) -> Path:
    """Write the files of a commit of this repository to a new directory, and return it."""
    directory.mkdir()
    archive = subprocess.run(["git", "archive", commit], cwd=ROOT, check=True, stdout=subprocess.PIPE).stdout
    subprocess.run(["tar", "--extract"], cwd=directory, check=True, input=archive)
    return directory


def build_next(directory: Path) -> Path:
    """Write this checkout with one more cluster version and one more command to a new directory, and return it."""
    for package in [path.parent for path in ROOT.glob("*/__init__.py")]:
        shutil.copytree(package, directory / package.name)
    for name, text, replacement in _PLANTED:
        source = (directory / name).read_text()
        assert source.count(text) == 1, f"the planted change no longer fits {name}: {text}"
        (directory / name).write_text(source.replace(text, replacement))
    return directory


def labels_of(metric: str, address: str) -> list[dict[str, str]]:
    """Return the labels of each series of a metric at a member's `host:port`; none if it does not answer."""
    try:
        with urllib.request.urlopen(f"http://{address}/metrics", timeout=10) as page:
            lines = [line for line in page.read().decode().splitlines() if line.startswith(metric)]
    except OSError:
        return []
    return [sample.labels for family in text_string_to_metric_families("\n".join(lines)) for sample in family.samples]
