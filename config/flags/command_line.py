"""Parser for the command line, with the rules of Go's flag package.

`-x` equals `--x`, and `--x=v` equals `--x v`. A boolean flag takes a value only after `=`. The last of several values
is used.
"""

from collections.abc import Mapping, Sequence

from config.flags import go_value_parsers
from config.flags.flag_definition import Flag, Kind


class CommandLineError(Exception):
    """The command line is invalid. The text is the one of Go's flag package."""


class HelpRequested(Exception):
    """The command line contains `-h` or `--help`."""


def read_command_line(arguments: Sequence[str], table: Mapping[str, Flag]) -> dict[str, str]:
    """Return the given flags by name, in the order of their first appearance.

    Raises:
        HelpRequested: the command line asks for help.
        CommandLineError: a flag is unknown, or its value is missing or invalid, or an argument is not a flag.
    """
    given: dict[str, str] = {}
    rest = list(arguments)
    while rest:
        argument = rest.pop(0)
        if argument in ("-", "--") or not argument.startswith("-"):
            stray = argument if argument != "--" else next(iter(rest), "")
            if argument == "--" and not rest:
                break
            raise CommandLineError(f'"{stray}" is not a valid flag')
        name, equals, value = argument.removeprefix("-").removeprefix("-").partition("=")
        if not name or name.startswith("-"):
            raise CommandLineError(f"bad flag syntax: {argument}")
        flag = table.get(name)
        if flag is None:
            if name in ("h", "help"):
                raise HelpRequested
            raise CommandLineError(f"flag provided but not defined: -{name}")
        if not equals:
            if flag.kind in (Kind.BOOLEAN, Kind.SWITCH):
                value = "true"
            elif rest:
                value = rest.pop(0)
            else:
                raise CommandLineError(f"flag needs an argument: -{name}")
        try:
            check_value(flag, value)
        except ValueError as error:
            kind = "boolean value" if flag.kind is Kind.BOOLEAN else "value"
            raise CommandLineError(f'invalid {kind} "{value}" for flag -{name}: {error}') from None
        given[name] = value
    return given


def check_value(flag: Flag, value: str) -> None:
    """Raise `ValueError` if `value` is not valid for `flag`."""
    if not value.isprintable() and any("\ud800" <= character <= "\udfff" for character in value):
        # Undecodable bytes arrive as surrogates, which cannot be encoded later.
        raise ValueError("not valid UTF-8")
    go_value_parsers.check(flag.kind, value)
    if flag.choices and flag.choice(value) not in flag.choices:
        raise ValueError(f"must be one of {', '.join(repr(choice) for choice in flag.choices)}")
