"""The examples in deploy/ start nodes. They contain no unknown flags, and none without effect."""

import re
import shutil
import subprocess
from pathlib import Path
from typing import Any

import yaml
from node_plans import planned, warned
from programs import need

DEPLOY = Path(__file__).parents[3] / "deploy"


def commands(document: Any) -> list[list[str]]:
    """Return the command lines of all containers in a manifest, with the variables replaced."""
    if isinstance(document, dict):
        if "containers" in document:
            return [
                [argument.replace("$(POD_NAME)", "actd-1") for argument in container["command"]]
                for container in document["containers"]
            ]
        return [arguments for value in document.values() for arguments in commands(value)]
    return []


def test_kubernetes_manifest_starts_node() -> None:
    """The command line causes no warnings, and the probes use pages that the node serves."""
    text = (DEPLOY / "statefulset.yaml").read_text()
    (arguments,) = [arguments for document in yaml.safe_load_all(text) for arguments in commands(document)]
    assert arguments[0] == "actd"
    made = planned(*arguments[1:])
    assert "no effect" not in warned(*arguments[1:])
    assert all(address.secure for address in made.node.client_listeners)
    assert made.node.name in {initial_member.name for initial_member in made.founding.initial_members}
    assert set(re.findall(r"path: (/\w+z)", text)) == {"/livez", "/readyz"}
    assert made.node.metrics_listeners
    assert text.count("path: /readyz") == 1, "only readiness waits for a snapshot: the other probes would end it"


def test_systemd_accepts_unit(tmp_path: Path) -> None:
    need("systemd-analyze")
    unit = tmp_path / "actd.service"
    text = (DEPLOY / "actd.service").read_text()
    assert "\nTimeoutStartSec=infinity\n" in text, "a new member is ready only after its snapshot"
    unit.write_text(text.replace("/usr/bin/actd", shutil.which("true") or "/bin/true"))
    done = subprocess.run(["systemd-analyze", "verify", str(unit)], capture_output=True, text=True, check=False)
    assert "actd.service" not in done.stderr, done.stderr


def test_container_image_replaces_that_of_etcd() -> None:
    """Flags follow the name of the image. Manifests for etcd name the command, and need root to read its files."""
    text = (DEPLOY / "Containerfile").read_text()
    assert re.findall(r"^ENTRYPOINT (.*)$", text, re.MULTILINE) == ['["actd"]']
    assert "ln -s actd /opt/actd/bin/etcd" in text
    assert not re.search("^USER", text, re.MULTILINE)
