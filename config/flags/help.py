"""The output of `actd --version` and `actd --help`."""

import platform
from collections.abc import Mapping
from typing import Final

from config.flags.table import GROUPS, Flag, FlagSupport
from protocol.node import ETCD_VERSION
from protocol.release import commit
from protocol.versions import RELEASE

USAGE: Final = """Usage:

  actd [flags]
    Start a node. Flags, ETCD_* variables and the configuration file are etcd's.

{commands}  actd --version
    Print the version of etcd whose API is served, and actd's own.

  actd -h | --help
    Print this help.

  actd --config-file FILE
    Start a node with the settings in a YAML or JSON file; all other flags and variables are ignored.

A flag takes precedence over its variable (--data-dir over ETCD_DATA_DIR). Flags that only actd has use
variables that begin with ACTD_. SIGTERM and SIGINT stop the node cleanly.

Exit status: 0 stopped by a signal, 1 error (see the last lines of the log), 2 invalid command line.
"""
_SUPPORT_LABELS: Final = {
    FlagSupport.SUPPORTED: "",
    FlagSupport.IGNORED: "[no effect] ",
    FlagSupport.REFUSED: "[refused] ",
}


def version_text() -> str:
    machine = {"x86_64": "amd64", "aarch64": "arm64"}.get(platform.machine(), platform.machine())
    return (
        f"etcd Version: {ETCD_VERSION}\n"
        f"Git SHA: {commit()}\n"
        f"Go Version: none (Python {platform.python_version()})\n"
        f"Go OS/Arch: {platform.system().lower()}/{machine}\n"
        f"actd Version: {RELEASE}\n"
    )


def _lines_of(flag: Flag) -> list[str]:
    return [f"  --{flag.name} '{flag.default}'", f"    {_SUPPORT_LABELS[flag.support]}{flag.note}"]


def help_text(commands: Mapping[str, str]) -> str:
    """Return the help, given the summary of each command."""
    listed = "".join(f"  actd {name} [--help]\n    {summary}\n\n" for name, summary in commands.items())
    lines = [USAGE.format(commands=listed)]
    for group in GROUPS:
        lines += [f"{group.title}:", *(line for flag in group.flags for line in _lines_of(flag)), ""]
    return "\n".join(lines)
