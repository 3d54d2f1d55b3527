"""The service `actd.Usage`."""

from typing import Final

from actors.gateway.core.router import Core
from actors.gateway.services.usage import du
from actors.gateway.services.usage.slow_log import SLOW_REQUESTS_METHOD, SlowLog
from actors.gateway.services.usage.top import TOP_METHOD, TopService

METHODS: Final = (TOP_METHOD, du.DISK_USAGE_METHOD, SLOW_REQUESTS_METHOD)


def register(core: Core) -> None:
    TopService(core)
    SlowLog(core)
    du.register(core)
