"""The libraries in a release: their pinned versions, their installation, and the SBOM that lists them."""

import json
import re
import shutil
import subprocess
import sys
import sysconfig
import tomllib
from collections.abc import Iterator
from importlib import metadata
from pathlib import Path
from typing import Any, Final

from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

from protocol.errors import ConfigError
from tools.compile.import_compiled import ROOT

PINS: Final = ROOT / "deploy" / "requirements.txt"
HEADER: Final = "# The libraries of this release, for `pip install -r`. `bin/release --pin` writes this file.\n"
PIP_INSTALL: Final = (sys.executable, "-m", "pip", "install", "--quiet", "--no-compile", "--root-user-action=ignore")

Component = dict[str, Any]
"""A library, in the format of CycloneDX."""


def declared(*extras: str) -> list[Requirement]:
    """Return what the client and these extras require of other projects."""
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    texts = project["dependencies"] + [text for extra in extras for text in project["optional-dependencies"][extra]]
    return [each for each in map(Requirement, texts) if each.name != "actd"]


def pins() -> dict[str, str]:
    return dict(re.findall(r"(?m)^(\S+)==([^;\s]+)", PINS.read_text()))


def write_pins() -> None:
    """Pin the versions of this environment, with which the tests have run."""
    versions: dict[str, str] = {}
    waiting = declared("server", "cli", "settings")
    while waiting:
        each = waiting.pop()
        name = canonicalize_name(each.name)
        if name not in versions and (each.marker is None or each.marker.evaluate({"extra": ""})):
            versions[name] = metadata.version(name)
            waiting += map(Requirement, metadata.requires(name) or ())
    PINS.write_text(HEADER + "".join(f"{name}=={versions[name]}\n" for name in sorted(versions)))


def install(target: Path) -> list[Component]:
    """Install the libraries of `actd` and `actdctl`, and return them. Raise `ConfigError` if one is not pinned."""
    options = [f"--target={target}", f"--constraint={PINS}", "--only-binary=:all:", "--report=-"]
    report = subprocess.check_output([*PIP_INSTALL, *options, *map(str, declared("server", "cli"))])
    components = [_python_component(each) for each in json.loads(report)["install"]]
    if loose := {each["name"] for each in components} - pins().keys():
        raise ConfigError(f"{PINS}: lacks {', '.join(sorted(loose))}; run `bin/release --pin`")
    return components


def _python_component(installed: dict[str, Any]) -> Component:
    about = installed["metadata"]
    component = _component("pypi", canonicalize_name(about["name"]), about["version"])
    if digest := installed["download_info"]["archive_info"].get("hash", "").partition("sha256=")[2]:
        component["hashes"] = [{"alg": "SHA-256", "content": digest}]
    return component


def install_python(root: Path, prefix: Path) -> list[Component]:
    """Install conda-forge's build of this Python below `root`, for use at /`prefix`, and return its packages."""
    target, python = root / prefix, f"python={sysconfig.get_python_version()}"
    options = ["--override-channels", "--channel=conda-forge", "--always-copy", f"--relocate-prefix=/{prefix}"]
    subprocess.run(["micromamba", "create", "--quiet", "--yes", f"--prefix={target}", *options, python], check=True)
    packages = [json.loads(file.read_text()) for file in target.glob("conda-meta/*.json")]
    for unused in ("conda-meta", "include", "share/man", "share/terminfo"):
        shutil.rmtree(target / unused)
    for library in target.glob("lib/libpython*"):  # the program has it linked in
        library.unlink()
    (target / "ssl/cacert.pem").unlink()
    (target / "ssl/cacert.pem").symlink_to("/etc/ssl/certs/ca-certificates.crt")  # the CAs that the machine trusts
    subprocess.run(["chmod", "-R", "go-w", target], check=True)  # its archives have files that the group can write
    return [_component("conda", each["name"], each["version"]) for each in packages]


def go_components(program: Path) -> Iterator[Component]:
    """Yield the modules that are linked into a program of Go."""
    first, *lines = subprocess.check_output(["go", "version", "-m", program], text=True).splitlines()
    yield _component("golang", "stdlib", first.rpartition(": go")[2])
    for kind, *fields in map(str.split, lines):
        if kind in ("mod", "dep"):
            yield _component("golang", fields[0], fields[1])


def _component(index: str, name: str, version: str) -> Component:
    return {"type": "library", "name": name, "version": version, "purl": f"pkg:{index}/{name}@{version}"}


def write_sbom(file: Path, version: str, components: list[Component]) -> None:
    document = {
        "bomFormat": "CycloneDX",
        "specVersion": "1.5",
        "version": 1,
        "metadata": {"component": {"type": "application", "name": "actd", "version": version}},
        "components": sorted(components, key=lambda each: each["purl"]),
    }
    file.write_text(json.dumps(document, indent=2) + "\n")
