"""The container image of `deploy/Containerfile`, built and run without a container engine."""

import os
import tempfile
from pathlib import Path

import pytest
from clusters import ROOT
from container_build import build, make_base
from flag_nodes import single_node
from programs import need

from actd import Client


@pytest.mark.long
@pytest.mark.processes
@pytest.mark.timeout(3600)
def test_container_runs_node_with_compiled_modules(tmp_path: Path) -> None:
    """The base image is Debian with Python, because there may be no container registry."""
    need("debootstrap")
    if os.geteuid() != 0:
        pytest.skip("needs root")
    with tempfile.TemporaryDirectory() as directory:
        base, stages = Path(directory, "base"), Path(directory, "stages")
        stages.mkdir()
        make_base(base)
        image = build(ROOT / "deploy" / "Containerfile", ROOT, base, stages)
        node = single_node(tmp_path, command=image.command(*image.entry_point))
        node.start()
        try:
            node.await_ready()
            with Client(node.zmq) as client:
                client.put("a", "1")
                assert client.get("a").text == "1"
            assert "/raft/core.cpython" in Path(f"/proc/{node.pid}/maps").read_text()
            assert image.path("s1").is_dir()
            assert node.stop() == 0
        finally:
            node.close()
