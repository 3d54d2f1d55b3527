"""The names of a node's gateways, and the numbers that each of them uses (decision 0033).

The gateways of a node are 0, 1, 2 and so on. The high bits of a batch number say which gateway has made it, so an
answer finds its gateway without another field. Logs and stores keep these numbers; those of gateway 0 start at 1.
"""

from typing import Final

GATEWAYS_MAX: Final = 32
_SHIFT: Final = 48
_MASK: Final = 63
GATEWAY_NAMES: Final = tuple(["gateway"] + [f"gateway{gateway + 1}" for gateway in range(1, _MASK + 1)])
"""The actor name for each result of `gateway_of`."""
GATEWAY_BY_NAME: Final = {name: gateway for gateway, name in enumerate(GATEWAY_NAMES)}


def number_base(gateway: int) -> int:
    """Return the number after which a gateway counts its batches and other requests."""
    return gateway << _SHIFT


def gateway_of(number: int) -> int:
    """Return the gateway that has made a number; at most 63 for any integer."""
    return number >> _SHIFT & _MASK


def sender_of(number: int) -> str:
    """Return the name of the gateway that has made a number."""
    return GATEWAY_NAMES[number >> _SHIFT & _MASK]
