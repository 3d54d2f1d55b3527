"""What happens if a node is given a flag that actd does not support: a warning, or no start."""

from config.flags.flag_definition import FlagSupport
from config.flags.flag_table import FLAGS
from config.flags.given_values import Settings
from protocol.errors import ConfigError


def check_support(settings: Settings, *, has_data: bool) -> None:
    """Warn about flags without an effect. Refuse flags that would be dangerous to ignore.

    A node that has data ignores them, as in etcd: it knows its cluster.

    Raises:
        ConfigError: a setting is refused.
    """
    for name in settings.given:
        flag = FLAGS[name]
        if flag.support is FlagSupport.SUPPORTED or not settings.is_non_default(name):
            continue
        if flag.support is FlagSupport.REFUSED and not has_data:
            raise ConfigError(f"{settings.source(name)}={settings.text(name)} is refused: {flag.note}")
        settings.warn("flag has no effect", flag=settings.source(name), value=settings.text(name), reason=flag.note)
