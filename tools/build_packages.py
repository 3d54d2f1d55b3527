"""Builds the packages that users install, in `dist/`. `bin/package` also installs what this needs.

- `actd` is the client library. It contains the package `actd`, with the modules of `protocol` that it imports in
  `actd/_protocol`.
- `actd-server` is the server with its command `actd`. Everything is in the folder `actd_server`, also the
  fixtures for tests, with `testing.launcher` in `actd_server/_launcher`.

The server is built in pure Python, and also with compiled modules if `python -m tools.compile` has made them from the
current sources.
"""

import os
import re
import shutil
import tempfile
import tomllib
import warnings
from collections.abc import Callable, Iterable
from contextlib import chdir
from modulefinder import ModuleFinder
from pathlib import Path
from typing import Annotated, Any, Final

import typer
from setuptools import Distribution, find_packages, setup

from commands.command import Command
from protocol.release import commit
from protocol.versions import RELEASE
from tools.compile.import_compiled import INTERPRETED_VARIABLE, PACKAGES, ROOT, place

CLIENT_EXTRAS: Final = ("grpc", "cli", "settings")
DATA_FILES: Final = ("*.json", "*.service", "*.so", "py.typed", "options/*/*", "static/**/*")

Stages = tuple[Callable[[Path], None], ...]
"""Functions that write the files of a package to a directory."""

app = Command("build_packages", __doc__)


class PlatformDistribution(Distribution):
    """A distribution with compiled modules: its wheel is only for this platform and version of Python."""

    def has_ext_modules(self) -> bool:
        return True


def copy_imported(package: str, importers: Iterable[str], target: Path) -> None:
    """Copy those modules of `package` to `target` that the modules `importers` import, directly or through others."""
    finder = ModuleFinder([str(ROOT)], excludes=[name for name in PACKAGES if name != package])
    for name in importers:
        finder.import_hook(name, fromlist=["*"])
    for name, module in finder.modules.items():
        if name.partition(".")[0] == package:
            source = Path(vars(module)["__file__"])
            copy = target / source.relative_to(ROOT / package)
            copy.parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(source, copy)


def redirect_imports(files: Iterable[Path], package: str, copy: str) -> None:
    """Let `files` import `copy` in place of `package`, whose general name would collide with the user's modules."""
    statement = re.compile(rf"^(\s*(?:from|import) ){re.escape(package)}\b", re.MULTILINE)
    for path in files:
        path.write_text(statement.sub(rf"\1{copy}", path.read_text()))


def stage_client(directory: Path) -> None:
    """Write the files of the package `actd` to `directory`."""
    shutil.copytree(ROOT / "actd", directory / "actd")
    copy_imported("protocol", find_packages(str(ROOT), include=["actd", "actd.*"]), directory / "actd" / "_protocol")
    redirect_imports(directory.rglob("*.py"), "protocol", "actd._protocol")


def stage_server(directory: Path) -> None:
    """Write the files of the package `actd-server` to `directory`, without compiled modules."""
    folder = directory / "actd_server"
    shutil.copytree(ROOT / "actd_server", folder)
    shutil.copytree(ROOT / "testing" / "launcher", folder / "_launcher")
    redirect_imports(folder.rglob("*.py"), "testing.launcher", "actd_server._launcher")
    for name in (*PACKAGES, "backup", "commands", "dashboard"):
        shutil.copytree(ROOT / name, folder / name)


def add_compiled_modules(directory: Path) -> None:
    """Add the compiled modules to the files from `stage_server`. Python prefers them to the sources next to them."""
    for library in place().rglob("*.so"):
        shutil.copy(library, directory / "actd_server" / library.relative_to(place()))


def write_commit(directory: Path) -> None:
    """Write the commit into the staged copy of `protocol.release`, because a package has no repository."""
    empty, filled = (f'PACKAGED_COMMIT: Final = "{each}"' for each in ("", os.environ.get("ACTD_COMMIT") or commit()))
    for path in directory.glob("*/*protocol/release.py"):
        path.write_text(path.read_text().replace(empty, filled))


def build_wheel(directory: Path, into: Path, **metadata: Any) -> None:
    with chdir(directory), warnings.catch_warnings():
        warnings.filterwarnings("ignore", "setup.py install is deprecated")  # only this command calls it
        setup(
            script_args=["--quiet", "bdist_wheel", "--dist-dir", str(into)],
            packages=find_packages(),
            package_data={"": list(DATA_FILES)},
            **metadata,
        )


@app.command()
def package(
    into: Annotated[Path, typer.Option(help="directory of the packages")] = ROOT / "dist",
) -> None:
    """Build the packages. Replaces older ones in the same directory."""
    into = into.resolve()
    for old in into.glob("actd*.whl"):
        old.unlink()
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    common = {
        "version": RELEASE,
        "python_requires": project["requires-python"],
        "long_description_content_type": "text/markdown",
    }
    client = {
        "name": "actd",
        "description": "Client library of actd, a distributed key-value store with etcd's API",
        "long_description": (ROOT / "actd" / "README.md").read_text(),
        "install_requires": project["dependencies"],
        "extras_require": {name: project["optional-dependencies"][name] for name in CLIENT_EXTRAS},
        "entry_points": {"console_scripts": [f"actdctl = {project['scripts']['actdctl']}"]},
    }
    server = {
        "name": "actd-server",
        "description": project["description"],
        "long_description": (ROOT / "README.md").read_text(),
        "install_requires": [f"actd=={RELEASE}", *project["optional-dependencies"]["server"]],
        "entry_points": {
            "console_scripts": ["actd = actd_server:run_actd"],
            "pytest11": ["actd = actd_server.pytest_plugin"],
        },
    }
    builds: list[tuple[dict[str, Any], Stages]] = [(client, (stage_client,)), (server, (stage_server,))]
    if place().is_dir() and INTERPRETED_VARIABLE not in os.environ:
        builds.append(({**server, "distclass": PlatformDistribution}, (stage_server, add_compiled_modules)))
    for metadata, stages in builds:
        # setuptools remembers the directories that it has created, so each wheel needs its own.
        with tempfile.TemporaryDirectory() as directory:
            for stage in stages:
                stage(Path(directory))
            write_commit(Path(directory))
            build_wheel(Path(directory), into, **common, **metadata)
    for wheel in sorted(into.glob("*.whl")):
        typer.echo(wheel)


if __name__ == "__main__":
    app()
