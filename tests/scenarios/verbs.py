"""The registry of commands for transcripts. A command is a function of the world and its arguments."""

from collections.abc import Callable

from scenario_world import World

Verb = Callable[[World, list[str]], None]
VERBS: dict[str, Verb] = {}


def verb(name: str) -> Callable[[Verb], Verb]:
    def register(function: Verb) -> Verb:
        assert name not in VERBS, f"there are two commands {name}"
        VERBS[name] = function
        return function

    return register


def run(world: World, command: str) -> None:
    """Run one command. `quietly COMMAND ...` omits its output."""
    words = command.split()
    if words[0] == "quietly":
        before = list(world.lines)
        run(world, " ".join(words[1:]))
        world.lines[:] = before
        return
    VERBS[words[0]](world, words[1:])
