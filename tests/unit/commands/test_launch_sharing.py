"""Processes that the launcher forks share the memory of the imported modules."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

FORKED = """
import os, re
from actors.runtime.tuning import tune_garbage_collection
from commands.launch import preload

preload()
pid = os.fork()
if pid == 0:
    tune_garbage_collection()
    kib = dict(re.findall(r"(\\w+): +(\\d+) kB", open("/proc/self/smaps_rollup").read()))
    os.write(1, f"{kib['Private_Dirty']} {kib['Shared_Dirty']}".encode())
    os._exit(0)
os.waitpid(pid, 0)
"""

FIRST_REQUESTS = """
import sys, urllib.request
from commands.launch import preload

preload()
import echo_gateway, encodings.idna
before = set(sys.modules)
with echo_gateway.echo_gateway() as gateway:
    for path, body in (("/health", None), ("/metrics", None), ("/version", None), ("/v3/kv/range", b'{"key":"YQ=="}')):
        urllib.request.urlopen(f"http://{gateway.address}{path}", body, 20).read()
print(*sorted(set(sys.modules) - before), file=sys.stderr)
"""


def test_forked_actor_shares_memory_of_imported_modules() -> None:
    """A garbage collection in the child that visits these objects would copy two thirds of the memory."""
    done = subprocess.run([sys.executable, "-c", FORKED], check=True, capture_output=True, text=True)
    private_kib, shared_kib = map(int, done.stdout.split())
    assert shared_kib > 10_000, "the modules use memory"
    assert private_kib < shared_kib / 4


@pytest.mark.slow
def test_preload_starts_no_threads_or_zmq_context() -> None:
    """Threads and ZeroMQ contexts do not survive a fork."""
    script = (
        "import os, zmq, commands.launch; commands.launch.preload(); "
        "print(len(os.listdir('/proc/self/task')), zmq.Context._instance, len(os.listdir('/proc/self/fd')))"
    )
    done = subprocess.run([sys.executable, "-c", script], check=True, capture_output=True, text=True)
    threads, context, descriptors = done.stdout.split()
    assert (threads, context) == ("1", "None")
    assert int(descriptors) <= 4, "standard input, output and error, and the listing itself"


@pytest.mark.slow
def test_preload_imports_modules_of_all_actors() -> None:
    """Otherwise each actor would have its own copy and start later."""
    script = "import sys, commands.launch; commands.launch.preload(); print(*sys.modules)"
    done = subprocess.run([sys.executable, "-c", script], check=True, capture_output=True, text=True)
    wanted = {
        "actors.applier.actor",
        "actors.raft.actor",
        "actors.wal",
        "actors.gateway.actor",
        "storage.engine.disk",
        "storage.engine.rocksdb",
    }
    assert wanted <= set(done.stdout.split())


@pytest.mark.slow
def test_node_does_not_import_libraries_that_it_does_not_use() -> None:
    """They took 5 MiB in every node. Other commands in the same process can still import them."""
    script = "import sys, commands.node; commands.node.preload(); print(*sys.modules); import rich.console"
    done = subprocess.run([sys.executable, "-c", script], check=True, capture_output=True, text=True)
    assert {"rich", "pygments", "yaml", "jwt", "cryptography"} & set(done.stdout.split()) == set()


@pytest.mark.slow
def test_first_http_requests_import_nothing() -> None:
    """An import takes a second on a busy machine, which is too long for health checks."""
    parts = Path(__file__).parent.parent / "gateway"
    environment = os.environ | {"PYTHONPATH": f"{parts}:{os.environ.get('PYTHONPATH', '')}"}
    command = [sys.executable, "-c", FIRST_REQUESTS]
    done = subprocess.run(command, check=True, capture_output=True, text=True, env=environment)
    assert done.stderr.split() == []


def test_version_loads_no_node() -> None:
    script = "import sys, commands.main; commands.main.main(['--version']); print(*sys.modules)"
    words = subprocess.check_output([sys.executable, "-c", script], text=True).split()
    assert "Version:" in words
    assert not {"actors", "pydantic", "typer"} & set(words)
