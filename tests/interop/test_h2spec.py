"""h2spec, an independent HTTP/2 conformance suite, with the real client port."""

import os
import shutil
import subprocess
import sys
from pathlib import Path
from xml.etree import ElementTree as ET

import pytest

sys.path.append(str(Path(__file__).parents[1] / "unit" / "gateway"))
from echo_gateway import echo_gateway

from actors.gateway.transports.http2.limits import Http2Limits

PACKAGE = "github.com/summerwind/h2spec/cmd/h2spec"
PINNED = Path(__file__).parent / "h2spec"
"""Versions and checksums of h2spec and its dependencies: the newest that Debian's Go 1.19 can build."""
CASES_MIN = 145
"""Number of cases in this version of h2spec; fewer mean that it did not run to its end."""


def find_h2spec() -> Path:
    """Return the path of h2spec; build it with Go outside of the repository if necessary, or skip the test."""
    found = os.environ.get("H2SPEC") or shutil.which("h2spec")
    if found:
        return Path(found)
    cache = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "actd"
    program = cache / "h2spec"
    if program.exists():
        return program
    go = shutil.which("go")
    if go is None:
        if os.environ.get("CI") == "true":
            pytest.fail("CI must run h2spec: install Go, or name the program in H2SPEC")
        pytest.skip("neither h2spec nor Go is installed")
    cache.mkdir(parents=True, exist_ok=True)
    # Other test processes can build it too: each one replaces the file atomically.
    fresh = cache / f"h2spec.{os.getpid()}"
    command = [go, "build", "-mod=readonly", "-o", str(fresh), PACKAGE]
    built = subprocess.run(command, cwd=PINNED, capture_output=True, text=True, check=False)
    if built.returncode:
        reason = f"h2spec cannot be built: {built.stderr.strip()[-400:]}"
        if os.environ.get("CI") == "true":
            pytest.fail(reason)
        pytest.skip(reason)
    fresh.replace(program)
    return program


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.timeout(600)
@pytest.mark.parametrize("options", [[], ["--strict"]], ids=["normal", "strict"])
def test_every_case_passes(options: list[str], tmp_path: Path) -> None:
    """All cases of h2spec pass: generic, HTTP/2 and HPACK.

    The requests are for a page, which is served after the request is complete. A gRPC method would refuse them after
    their headers, and errors at their end would not be checked.
    """
    program = find_h2spec()
    report = tmp_path / "report.xml"
    with echo_gateway(http2_limits=Http2Limits(max_concurrent_streams=100)) as gateway:
        # Keep streams open long enough to exceed the limit, even on a slow machine.
        gateway.core.answer_after_ms = 50
        subprocess.run(
            [
                program,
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
                *options,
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
