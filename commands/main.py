"""The command `actd`. It imports only what its arguments ask for, so help and version come at once."""

import gc
import importlib
import sys
from collections.abc import Mapping, Sequence
from types import MappingProxyType
from typing import Final

from config.flags.help import USAGE, flags_text, version_text

COMMANDS: Final[Mapping[str, str]] = MappingProxyType(
    {
        "init": "commands.init",
        "join": "commands.join",
        "start": "commands.start",
        "token": "commands.join_token",
        "user": "commands.user",
        "renew": "commands.renew",
        "rotate": "commands.rotate",
        "backup": "commands.backup",
        "fork": "commands.fork",
        "import-v2": "commands.import_v2",
        "dashboard": "commands.dashboard",
        "inspect": "commands.inspect.__main__",
        "keygen": "commands.keygen",
        "launch": "commands.launch",
        "migrate": "commands.migrate.__main__",
        "standby": "commands.standby",
        "recover": "commands.recover",
        "restore": "commands.restore",
        "skip-entry": "commands.skip_entry",
        "snapshot": "commands.snapshot",
        "timeline": "commands.timeline",
        "takeover": "commands.takeover.__main__",
        "unshared": "commands.unshared",
    }
)
"""The modules of `actd COMMAND`."""
SUBCOMMANDS_OF_ACTDCTL: Final = {"backup": ("status",), "user": ("list", "add", "passwd", "delete", "grant", "revoke")}
"""Of the commands that both have. `actd user list` would make a user of that name."""
TEXTS: Final = MappingProxyType({"--help": lambda: USAGE, "--help-flags": flags_text, "--version": version_text})


def _of_actdctl(arguments: Sequence[str]) -> str:
    """Return the command of `actdctl` with which the arguments begin, if `actd` lacks it."""
    if not arguments or arguments[0].startswith("-"):
        return ""
    if arguments[0] in COMMANDS:
        is_theirs = arguments[1:] and arguments[1] in SUBCOMMANDS_OF_ACTDCTL.get(arguments[0], ())
        return " ".join(arguments[:2]) if is_theirs else ""
    from actd.ctl import main as actdctl

    return arguments[0] if arguments[0] in actdctl.COMMANDS else ""


def main(arguments: Sequence[str] | None = None) -> int:
    """Run a subcommand, or a node with etcd's flags, and return the exit status."""
    arguments = sys.argv[1:] if arguments is None else arguments
    if not __debug__:
        print("actd: cannot run with python -O: it removes assertions that protect your data", file=sys.stderr)
        return 2
    gc.set_threshold(20_000)  # imports make no garbage, and the search for it took a sixth of their time
    if theirs := _of_actdctl(arguments):
        print(f"actd: that is a command of the client: run `actdctl {theirs}`", file=sys.stderr)
        return 2
    if arguments and arguments[0] in COMMANDS:
        command = importlib.import_module(COMMANDS[arguments[0]])
        command.app(arguments[1:], prog_name=f"actd {arguments[0]}")  # ends the process
    if len(arguments) == 1 and arguments[0] in TEXTS:
        sys.stdout.write(TEXTS[arguments[0]]())
        return 0
    from commands.node import start_node

    return start_node(arguments)
