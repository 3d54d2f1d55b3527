"""etcd's feature gates as flags. Most have a fixed value in actd; other values cause a warning."""

from contextlib import suppress
from ipaddress import ip_address

from config.feature_gates import FEATURE_GATES, LOCAL_ADDRESS_GATE
from config.flags import go_value_parsers
from config.flags.flag_table_deprecated import GATE_FLAGS
from config.flags.given_values import Settings
from config.flags.translation.initial_cluster_flags import advertised_peer_urls
from protocol.errors import ConfigError
from protocol.urls import parse_url


def feature_gates_table(settings: Settings) -> dict[str, str]:
    """Return the settings of the node that gates stand for. Warn about gates with a value other than their fixed one.

    Raises:
        ConfigError: a gate is unknown or set twice, or its value is not a boolean.
    """
    asked: dict[str, tuple[str, bool]] = {}
    for part in settings.parts("feature-gates"):
        name, _, value = part.partition("=")
        if name not in FEATURE_GATES and name != LOCAL_ADDRESS_GATE:
            raise ConfigError(f"{settings.source('feature-gates')}: unrecognized feature gate: {name}")
        try:
            asked[name] = (f"--feature-gates={part}", go_value_parsers.boolean(value))
        except ValueError:
            raise ConfigError(f"{settings.source('feature-gates')}: {part}: must be NAME=true or NAME=false") from None
    for old, name in GATE_FLAGS:
        if old in settings.given:
            if name in asked:
                raise ConfigError(f"{settings.source(old)} and {asked[name][0]} say the same thing; remove the first")
            settings.warn("flag has a newer name", given=settings.source(old), use=f"--feature-gates={name}=...")
            asked[name] = (settings.source(old), settings.boolean(old))
    local_source, binds = asked.pop(LOCAL_ADDRESS_GATE, ("", False))
    for name, (source, on) in asked.items():
        gate = FEATURE_GATES[name]
        if on != gate.is_enabled:
            settings.warn("flag has no effect", flag=source, value=on, reason=gate.why)
    return {"peer_source_address": _advertised_ip(settings, local_source)} if binds else {}


def _advertised_ip(settings: Settings, source: str) -> str:
    """Return the address that etcd binds: the first advertised IP address that is not loopback; "" if there is none."""
    for url in advertised_peer_urls(settings):
        with suppress(ValueError):
            address = ip_address(parse_url(url).host)
            if not address.is_loopback and not address.is_unspecified:
                return str(address)
    settings.warn("flag has no effect", flag=source, reason="no advertised peer URL has an IP address but loopback")
    return ""
