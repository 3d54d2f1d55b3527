"""Functions that return the settings and the plan of a node without starting it."""

from collections.abc import Mapping, Sequence

from config.flags.sources import read_settings
from config.flags.translation import NodePlan, plan
from config.flags.values import Settings

LISTEN = ("--listen-client-urls=http://127.0.0.1:1", "--advertise-client-urls=http://127.0.0.1:1")


def addresses(name: str) -> frozenset[str]:
    """Return the IP addresses of the host names in these tests."""
    return frozenset({"a.example": {"10.0.0.1"}, "b.example": {"10.0.0.1"}}.get(name, set()))


def settings_of(
    arguments: Sequence[str] = (), environment: Mapping[str, str] | None = None, files: Mapping[str, str] | None = None
) -> Settings:
    def read_text(path: str) -> str:
        if path not in (files or {}):
            raise FileNotFoundError(2, "No such file or directory", path)
        return (files or {})[path]

    return read_settings(arguments, environment or {}, read_text)


def planned(
    *arguments: str,
    environment: Mapping[str, str] | None = None,
    files: Mapping[str, str] | None = None,
    has_data: bool = False,
) -> NodePlan:
    return plan(settings_of(arguments, environment, files), addresses, has_data=has_data)


def warned(
    *arguments: str, environment: Mapping[str, str] | None = None, files: Mapping[str, str] | None = None
) -> str:
    settings = settings_of(arguments, environment, files)
    plan(settings, addresses, has_data=False)
    return "\n".join(f"{event} {fields}" for event, fields in settings.warnings)
