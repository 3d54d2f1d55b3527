"""Reads and changes the keys of a cluster of actd or etcd, and shows how the cluster is.

The connection flags and their ETCDCTL_* variables are those of etcdctl. They can stand before or after the command.
Without any, it is root of this machine's node of `actd init`. To run, restore or recover nodes, see `actd --help`.
"""

import contextlib
import importlib
import os
import sys
from collections.abc import Callable
from typing import Annotated, Final, NoReturn

import typer

from actd.ctl.connection import FLAGS
from actd.ctl.failure import Exit, Failure, failure_of
from actd.ctl.output import note
from protocol.release import describe

COMMANDS: Final = {
    "get": "keys:get",
    "put": "keys:put",
    "del": "keys:delete",
    "ls": "keys:ls",
    "watch": "keys:watch",
    "history": "history:history",
    "undo": "history:undo",
    "lock": "lock:lock",
    "export": "transfer:export",
    "import": "transfer:import_",
    "status": "health:status",
    "doctor": "health:doctor",
    "top": "usage:top",
    "du": "usage:du",
    "member": "members:app",
    "user": "users:user",
    "role": "users:role",
    "auth": "users:auth",
    "backup": "backup:app",
    "snapshot": "maintenance:snapshot",
    "compact": "maintenance:compact",
    "defrag": "maintenance:defrag",
    "alarm": "maintenance:alarm",
    "upgrade": "upgrade:app",
    "spare": "spare:app",
    "repair": "repair:app",
}
"""The function or the `typer.Typer` of each command, in a module of this package. Only the one that runs is loaded."""
OF_ACTD: Final = (
    "init", "join", "start", "token", "renew", "rotate", "fork", "import-v2", "dashboard", "inspect", "keygen",
    "launch", "migrate", "standby", "recover", "restore", "skip-entry", "timeline", "takeover", "unshared",
)  # fmt: skip
"""The commands that only `actd` has."""


def _load(name: str) -> typer.Typer | Callable[..., None]:
    module, _, attribute = COMMANDS[name].partition(":")
    command: typer.Typer | Callable[..., None] = getattr(importlib.import_module(f"actd.ctl.{module}"), attribute)
    return command


def _take_word(arguments: list[str]) -> list[str]:
    """Remove and return the first argument that is neither a flag nor its value, if there is one."""
    at = 0
    while at < len(arguments) and arguments[at] != "--":
        if not arguments[at].startswith("-"):
            return [arguments.pop(at)]
        at += 2 if arguments[at] in FLAGS else 1
    return []


def _show_version(is_wanted: bool) -> None:
    if is_wanted:
        typer.echo(f"actdctl {describe()}")
        raise typer.Exit


def _options(
    _version: Annotated[bool, typer.Option("--version", callback=_show_version, help="Show the release.")] = False,
) -> None:
    """Do nothing. With this function typer wants the name of a command, also if it knows only one."""


def _run(arguments: list[str]) -> None:
    app = typer.Typer(help=__doc__, no_args_is_help=True, rich_markup_mode=None)
    app.callback()(_options)
    # typer knows the connection flags only behind the command, so the command's words move to the front.
    words = _take_word(arguments)
    if words and words[0] in OF_ACTD:
        raise Failure(f"that is a command of the server: run `actd {words[0]}`", Exit.USAGE)
    for name in words if words and words[0] in COMMANDS else COMMANDS:
        command = _load(name)
        if isinstance(command, typer.Typer):
            app.add_typer(command, name=name)
            words = words + _take_word(arguments) if words == [name] else words
        else:
            app.command(name)(command)
    typer.main.get_command(app)(words + arguments, prog_name="actdctl")


def main(arguments: list[str]) -> NoReturn:
    """Run a command line, and exit with a code of `Exit`. An error is one line on standard error."""
    code: int | str | None = Exit.OK
    try:
        _run(list(arguments))
    except SystemExit as ended:
        code = Exit.CLOSED_PIPE if isinstance(ended.__context__, BrokenPipeError) else ended.code
    except KeyboardInterrupt:
        code = Exit.INTERRUPTED
    except Exception as error:  # noqa: BLE001 - the user never gets a traceback
        failure = failure_of(error)
        code = failure.code
        with contextlib.suppress(OSError):
            note(str(failure))
    try:
        sys.stdout.flush()
    except OSError as error:
        os.dup2(os.open(os.devnull, os.O_WRONLY), 1)  # or the interpreter tries again at its end, and complains
        if isinstance(error, BrokenPipeError):
            code = code or Exit.CLOSED_PIPE
        elif not code:
            note(f"the output is incomplete: {error.strerror}")
            code = Exit.USAGE
    sys.exit(code)
