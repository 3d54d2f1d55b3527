"""Reads the environment variables that belong to flags, such as `ETCD_NAME` for `--name`."""

from collections.abc import Callable, Mapping
from typing import Final

from config.flags.flag_definition import Flag

CONFIG_FILE_VARIABLE: Final = "ETCD_CONFIG_FILE"
NO_SETTINGS: Final = frozenset({"ETCD_UNSUPPORTED_ARCH", CONFIG_FILE_VARIABLE})
"""Variables of etcd that do not belong to a flag."""


def read_variables(
    environment: Mapping[str, str], flags: Mapping[str, Flag], warn: Callable[..., None]
) -> dict[str, str]:
    """Return the values in the environment that are not empty, by the name of their flag.

    Calls `warn` for each variable that begins like those of etcd, but belongs to no flag.
    """
    by_variable = {flag.environment: flag for flag in flags.values() if flag.name not in ("config-file", "version")}
    values = {}
    for key, value in sorted(environment.items()):
        if key not in by_variable:
            if key.startswith("ETCD_") and key not in NO_SETTINGS:
                warn("unrecognized environment variable", variable=key)
        elif value:
            values[by_variable[key].name] = value
    return values
