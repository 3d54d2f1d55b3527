"""h2spec, an independent HTTP/2 conformance suite, with the real client port."""

import os
import shutil
import subprocess
import sys
from pathlib import Path
from xml.etree import ElementTree as ET

import pytest
from built_programs import built, go

sys.path.append(str(Path(__file__).parents[1] / "unit" / "gateway"))
from echo_gateway import echo_gateway

from actors.gateway.transports.http2.limits import Http2Limits

PACKAGE = "github.com/summerwind/h2spec/cmd/h2spec"
"""`clients/h2spec` pins it and its dependencies."""
CASES_MIN = 145
"""Number of cases in this version of h2spec; fewer mean that it did not run to its end."""


def find_h2spec() -> Path:
    """Return the path of h2spec; build it with Go outside of the repository if necessary, or skip the test."""
    found = os.environ.get("H2SPEC") or shutil.which("h2spec")
    if found:
        return Path(found)

    def build(target: Path) -> list[str]:
        return [go(), "build", "-mod=readonly", "-o", f"{target}/", PACKAGE]

    return built("h2spec", ["go.mod", "go.sum"], build) / "h2spec"


@pytest.mark.long
@pytest.mark.processes
@pytest.mark.timeout(600)
def test_every_case_passes(tmp_path: Path) -> None:
    """All cases of h2spec pass: generic, HTTP/2 and HPACK, and the ones that `--strict` adds.

    The requests are for a page, which is served after the request is complete. A gRPC method would refuse them after
    their headers, and errors at their end would not be checked.
    """
    h2spec = find_h2spec()
    report = tmp_path / "report.xml"
    with echo_gateway(http2_limits=Http2Limits(max_concurrent_streams=100)) as gateway:
        # Keep streams open long enough to exceed the limit, even on a slow machine.
        gateway.core.answer_after_ms = 50
        subprocess.run(
            [
                h2spec,
                "-h",
                "127.0.0.1",
                "-p",
                str(gateway.client_port.port),
                "-P",
                "/health",
                "-o",
                "5",
                "-j",
                report,
                "--strict",
            ],
            capture_output=True,
            timeout=300,
            check=False,
        )
    cases = list(ET.parse(report).getroot().iter("testcase"))  # noqa: S314 - h2spec wrote the file for this test
    failed = [
        f"{case.get('package')}: {case.get('classname')}"
        for case in cases
        if case.find("failure") is not None or case.find("error") is not None
    ]

    assert failed == []
    assert len(cases) >= CASES_MIN
