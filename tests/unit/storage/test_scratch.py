"""A command that is ended leaves no store behind."""

import subprocess
import sys
from pathlib import Path

PROGRAM = """
import signal, sys
from storage.scratch import scratch_directory
with scratch_directory("work", sys.argv[1]) as work:
    print(work, flush=True)
    signal.raise_signal(signal.SIGTERM)
"""


def test_sigterm_deletes_the_directory(tmp_path: Path) -> None:
    ended = subprocess.run([sys.executable, "-c", PROGRAM, tmp_path], capture_output=True, text=True, check=False)
    assert Path(ended.stdout).parent == tmp_path
    assert ended.returncode
    assert not list(tmp_path.iterdir())
