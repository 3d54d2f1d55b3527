"""etcd's feature gates as flags. Each gate has a fixed value in actd; other values cause a warning."""

from config.feature_gates import FEATURE_GATES
from config.flags import go_value_parsers
from config.flags.flag_table_deprecated import GATE_FLAGS
from config.flags.given_values import Settings
from protocol.errors import ConfigError


def check_feature_gates(settings: Settings) -> None:
    """Warn about every gate that is set to a value other than its fixed one.

    Raises:
        ConfigError: a gate is unknown or set twice, or its value is not a boolean.
    """
    asked: dict[str, tuple[str, bool]] = {}
    for part in settings.parts("feature-gates"):
        name, _, value = part.partition("=")
        if name not in FEATURE_GATES:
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
    for name, (source, on) in asked.items():
        gate = FEATURE_GATES[name]
        if on != gate.is_enabled:
            settings.warn("flag has no effect", flag=source, value=on, reason=gate.why)
