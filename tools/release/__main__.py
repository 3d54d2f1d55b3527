"""Builds the files of a release in `dist/`, from a checkout of its tag: `bin/release [PARTS]`.

With `--untagged` it builds the checkout as it is. The files replace those of an earlier build when all are complete.
"""

import hashlib
import os
import shutil
import subprocess
import tempfile
from collections.abc import Collection
from enum import StrEnum
from pathlib import Path
from typing import Annotated, Final

import typer

from commands.command import Command
from protocol.errors import ConfigError
from protocol.release import commit
from protocol.versions import RELEASE
from tools.compile.import_compiled import ROOT
from tools.release import dependencies, wheels
from tools.release.installation import DEPLOY, Installation


class Part(StrEnum):
    """A kind of file that can be built alone."""

    WHEELS = "wheels"
    DEB = "deb"
    IMAGE = "image"
    CHART = "chart"


PROGRAMS: Final = {Part.DEB: ("dpkg-deb", "micromamba"), Part.IMAGE: ("podman", "go"), Part.CHART: ("helm",)}
VERSIONED_FILES: Final = ("actd*.whl", "actd_*.deb", "actd-*-image.tar", "actd-[0-9]*.tgz", "actd-*.cdx.json")

app = Command("release", __doc__)


def git(*arguments: str, checkout: Path = ROOT) -> str:
    return subprocess.check_output(["git", *arguments], cwd=checkout, text=True).strip()


def check_tagged(checkout: Path) -> None:
    """Raise `ConfigError` unless the files are exactly those of the tag of `RELEASE`."""
    if f"v{RELEASE}" not in git("tag", "--points-at", "HEAD", checkout=checkout).split():
        raise ConfigError(f"this commit does not have the tag v{RELEASE}; to build it anyway, give --untagged")
    if changes := git("status", "--porcelain", checkout=checkout):
        raise ConfigError(f"{changes.split()[1]}: differs from the tag; to build it anyway, give --untagged")


def debian_version(release: str, *, untagged: bool) -> str:
    """Return a version by which apt puts untagged builds in the order of their commits, and before their release."""
    return release.replace(".dev", "~dev") + (f"~{git('log', '-1', '--format=%ct')}.{commit()}" if untagged else "")


def build(parts: Collection[Part], into: Path, *, untagged: bool, pure: bool) -> None:
    """Fill the empty directory `into`."""
    if Part.CHART in parts:
        versions = [f"--version={RELEASE.replace('.dev', '-dev')}", f"--app-version={RELEASE}"]
        subprocess.run(["helm", "package", DEPLOY / "chart", *versions, f"--destination={into}"], check=True)
    if set(parts) != {Part.CHART}:
        wheels.build_pure(into)
        if not pure:
            wheels.build_compiled(into)
        shutil.copy(dependencies.PINS, into)
    if Part.DEB in parts or Part.IMAGE in parts:
        with tempfile.TemporaryDirectory(prefix="actd-") as work:
            installation = Installation(Path(work), into)
            if Part.IMAGE in parts:  # first, because the package adds a Python to the files
                installation.build_image(into)
            if Part.DEB in parts:
                installation.build_deb(into, debian_version(RELEASE, untagged=untagged))
        dependencies.write_sbom(into / f"actd-{RELEASE}.cdx.json", RELEASE, installation.components)
    sums = [f"{hashlib.sha256(file.read_bytes()).hexdigest()}  {file.name}\n" for file in sorted(into.iterdir())]
    (into / "SHA256SUMS").write_text("".join(sums))


@app.command(help=__doc__)
def main(
    parts: Annotated[list[Part] | None, typer.Argument(help="wheels, deb, image or chart; by default all")] = None,
    untagged: Annotated[bool, typer.Option("--untagged", help="build the checkout as it is")] = False,
    pure: Annotated[bool, typer.Option("--pure", help="compile no modules, which takes minutes")] = False,
    into: Annotated[Path, typer.Option(help="directory of the files")] = ROOT / "dist",
    pin: Annotated[bool, typer.Option("--pin", help="only write the versions in .venv to requirements.txt")] = False,
) -> None:
    if pin:
        dependencies.write_pins()
        return
    if not untagged:
        check_tagged(ROOT)
    parts = parts or list(Part)
    for part in parts:
        if missing := [name for name in PROGRAMS.get(part, ()) if shutil.which(name) is None]:
            raise ConfigError(f"the part `{part}` needs {' and '.join(missing)} on the PATH")
    os.umask(0o022)  # the packages keep the modes of their files
    into.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(prefix=".building-", dir=into.resolve()) as fresh:
        build(parts, Path(fresh), untagged=untagged, pure=pure)
        for old in [file for pattern in VERSIONED_FILES for file in into.glob(pattern)]:
            old.unlink()
        for file in sorted(Path(fresh).iterdir()):
            typer.echo(file.replace(into / file.name))


if __name__ == "__main__":
    app()
