"""The output of `actd --version`, `actd --help` and `actd --help-flags`."""

import platform
from typing import Final

from config.flags.table import GROUPS, Flag, FlagSupport
from protocol.release import commit
from protocol.versions import ETCD_VERSION, RELEASE

USAGE: Final = """actd runs the nodes of a cluster. For keys, members, users, backup and health, see `actdctl --help`.

Run a cluster
  actd init | join | start    found one with TLS and users; add this machine; run its node again
  actd token                  print the line with which another machine joins
  actd user | renew | rotate  make a client's certificate; renew one; replace the CAs
  actd dashboard              serve pages about a cluster
Replace etcd
  actd FLAGS                  start a node with etcd's flags, variables or file: `actd --help-flags`
  actd migrate                follow a running etcd, and take its place
  actd takeover | import-v2   take the directories of a stopped cluster; copy keys of API v2
Keep copies
  actd backup | restore       list and verify a backup by its URL; make a cluster of it, or of a snapshot
  actd standby | fork         follow a backup in a second site; make a cluster of copied directories
  actd snapshot               save a stopped member's data as a file
In an emergency
  actd recover | timeline     go on without a majority; choose between two histories
  actd inspect | unshared     look into a data directory; show writes that only one side has
  actd skip-entry             pass over an entry that stops every member
Develop
  actd launch                 run the nodes of a cluster.toml
  actd keygen                 make certificates and CURVE keys

`actd COMMAND --help` describes a command, and `actd --version` prints the versions.
"""
FLAGS_USAGE: Final = """Usage: actd FLAGS, or actd --config-file FILE with YAML or JSON in place of flags and variables.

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


def flags_text() -> str:
    lines = [FLAGS_USAGE]
    for group in GROUPS:
        lines += [f"{group.title}:", *(line for flag in group.flags for line in _lines_of(flag)), ""]
    return "\n".join(lines)
