"""Run transcripts of several nodes, and compare their output.

A line that begins with `> ` is a command (defined in `verbs_*.py`). The lines below it are its output. `#` begins a
comment. To write the real output into the files, and then read the diff:

    ACTD_REWRITE=1 pytest tests/scenarios
"""

import os
from pathlib import Path

import pytest
import verbs
import verbs_clients
import verbs_cluster
import verbs_network
import verbs_show
import verbs_time
from scenario_world import World

HERE = Path(__file__).parent
MODULES = (verbs_clients, verbs_cluster, verbs_network, verbs_show, verbs_time)
"""Imported because they register the commands."""


def run_transcript(text: str) -> str:
    """Run the commands of a transcript; return it with the real output."""
    world = World()
    output: list[str] = []
    for line in text.splitlines():
        if line.startswith("> "):
            output.append(line)
            world.lines = []
            verbs.run(world, line.removeprefix("> "))
            output.extend(f"  {line}" for line in world.lines)
        elif line.startswith("#") or not line.strip():
            output.append(line.rstrip())
    return "\n".join(output) + "\n"


@pytest.mark.parametrize("path", sorted(HERE.glob("*.txt")), ids=lambda path: path.stem)
def test_transcript(path: Path) -> None:
    expected = path.read_text()
    actual = run_transcript(expected)
    if os.environ.get("ACTD_REWRITE"):
        path.write_text(actual)
    else:
        assert actual == expected, f"{path.name} differs; ACTD_REWRITE=1 writes the real output"


def test_transcript_with_wrong_line_fails() -> None:
    expected = (HERE / "first_election.txt").read_text()
    assert "leader_elected" in expected
    assert run_transcript(expected.replace("leader_elected", "leader_elect")) != expected.replace(
        "leader_elected", "leader_elect"
    )


def test_every_command_is_used() -> None:
    commands = [
        line.removeprefix("> ").removeprefix("quietly ").split()[0]
        for path in HERE.glob("*.txt")
        for line in path.read_text().splitlines()
        if line.startswith("> ")
    ]
    assert MODULES
    assert set(verbs.VERBS) == set(commands)
