"""The unit and the chart in deploy/. `tests/packages/test_release.py` runs them."""

import shutil
import subprocess
import sys
from pathlib import Path

import pytest
import yaml
from node_plans import planned, warned
from programs import need
from pyrage import x25519

sys.path.append(str(Path(__file__).parents[2] / "interop"))
from built_programs import conda_program

DEPLOY = Path(__file__).parents[3] / "deploy"


@pytest.mark.long
@pytest.mark.parametrize("has_tls", [True, False])
def test_chart_gives_a_node_its_values_and_no_flag_without_effect(has_tls: bool) -> None:
    recipient = str(x25519.Identity.generate().to_public())
    values = {
        "image": {"repository": "a", "tag": "b"},
        "members": 5,
        "tls": {"serverSecret": "a", "peerSecret": "b"} if has_tls else {"enabled": False},
        "backup": {"url": "s3://a/b", "recipients": [recipient], "credentialsSecret": "cloud"},
    }
    helm = [conda_program("helm"), "template", "store", DEPLOY / "chart", "--values=-"]
    text = subprocess.check_output(helm, input=yaml.dump(values), text=True)
    (members,) = [each["spec"] for each in yaml.safe_load_all(text) if each["kind"] == "StatefulSet"]
    (container,) = members["template"]["spec"]["containers"]
    flags = [each.replace("$(POD_NAME)", "store-4") for each in container["command"][1:]]
    made = planned(*flags)
    assert "no effect" not in warned(*flags)
    assert {address.secure for address in made.node.client_listeners} == {has_tls}
    assert len(made.founding.initial_members) == members["replicas"] == 5
    assert made.config.backup.recipients == (recipient,)
    assert container["envFrom"] == [{"secretRef": {"name": "cloud"}}]
    assert text.count("path: /readyz") == 1, "only readiness waits for a snapshot: the other probes would end it"


def test_systemd_accepts_unit(tmp_path: Path) -> None:
    need("systemd-analyze")
    unit = tmp_path / "actd.service"
    text = (DEPLOY / "actd.service").read_text()
    assert "\nTimeoutStartSec=infinity\n" in text, "a new member is ready only after its snapshot"
    unit.write_text(text.replace("/usr/bin/actd", shutil.which("true") or "/bin/true"))
    done = subprocess.run(["systemd-analyze", "verify", str(unit)], capture_output=True, text=True, check=False)
    assert "actd.service" not in done.stderr, done.stderr
