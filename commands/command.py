"""What all commands share: they end with one line and `EXIT_FAILED`, never with a traceback."""

import os
import subprocess
import sys
import tempfile
import traceback
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from itertools import pairwise, takewhile
from typing import Any, Final

import typer

from protocol.errors import ConfigError, InvariantViolation, NodeError

EXIT_FAILED: Final = 2
UNEXPECTED: Final = "unexpected"
"""The first word for an error that nobody has foreseen: a bug, or a mistake of the user that needs a check."""


def describe(error: Exception) -> str:
    """Return an error as a line for the user. The traceback of an unexpected one goes to a file that the line names."""
    import actd  # only here, because most commands need no client

    if isinstance(error, PermissionError) and error.filename and os.getuid():
        remedy = "this command acts as the node's user, so give that one a copy" if 0 in os.getresuid() else "try sudo"
        if "NOTIFY_SOCKET" in os.environ:
            remedy = "the unit's user needs it; for a node of `actd init`, run `actd start --systemd`"
        return f"{error.filename}: {error.strerror}; {remedy}"
    if isinstance(error, OSError) and error.filename:
        return f"{error.filename}: {error.strerror}"
    is_foreseen = isinstance(error, OSError | NodeError | actd.ActdError | subprocess.SubprocessError)
    if is_foreseen and not isinstance(error, InvariantViolation):
        return str(error)
    if isinstance(error, ModuleNotFoundError):
        return f"the package {error.name} is not installed; in a checkout, bin/setup installs the development tools"
    if isinstance(error, UnicodeDecodeError):
        return f"a file that must be text is not: {error}"
    line = f"{UNEXPECTED} {type(error).__name__}: {error}"
    try:
        with tempfile.NamedTemporaryFile("w", prefix="actd-traceback-", suffix=".txt", delete=False) as file:
            traceback.print_exception(error, file=file)
    except OSError:
        return line
    return f"{line}; if the arguments are right, report it with {file.name}"


def _refuse_lost_values(parameters: Sequence[Any], arguments: list[str]) -> None:
    """An empty value, as from a variable that is not set, would mean the default, and of two only the last counts."""
    arguments = list(takewhile("--".__ne__, arguments))  # the rest are a node's flags, which can have the same names
    options = [each for each in parameters if not (each.multiple or getattr(each, "is_flag", True))]
    empty = [name for name, value in pairwise(arguments) if not value]
    for name in (*empty, *(each[:-1] for each in arguments if each.endswith("="))):
        if any(name in each.opts for each in options):
            raise ConfigError(f"{name}: is empty; give a value, or leave it out")
    given = [each.partition("=")[0] for each in arguments]
    if repeated := [each.opts[0] for each in options if sum(map(given.count, each.opts)) > 1]:
        raise ConfigError(f"{repeated[0]}: is given twice; give it once (a list has commas)")


class Command(typer.Typer):
    """A command line whose functions can just raise: the user gets `name: reason`."""

    def __init__(self, name: str, description: str | None = None) -> None:
        super().__init__(add_completion=False, help=description)
        self._name = name

    def command(self, *arguments: Any, **options: Any) -> Callable[[Any], Any]:
        """Return a decorator that registers a function, as `typer.Typer.command` does."""
        reporting = self._reporting

        class Parser(typer.core.TyperCommand):
            def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
                with reporting():
                    _refuse_lost_values(self.params, args)
                return super().parse_args(ctx, args)

        register = super().command(*arguments, cls=Parser, **options)

        def decorate(function: Any) -> Any:
            register(self._reporting()(function))
            return function

        return decorate

    @contextmanager
    def _reporting(self) -> Iterator[None]:
        try:
            yield
        except typer.Exit, typer.Abort, typer.BadParameter, BrokenPipeError:
            raise  # typer handles them
        except Exception as error:
            print(f"{self._name}: {describe(error)}", file=sys.stderr)
            raise typer.Exit(EXIT_FAILED) from error
