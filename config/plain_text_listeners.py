"""On which addresses a node is allowed to listen without encryption."""

from collections.abc import Mapping

from protocol.urls import Address

PlainTextListeners = tuple[tuple[str, Address], ...]
"""Addresses where the network can read and write data without encryption, each after the name of its setting."""


def find_plain_text(listeners: Mapping[str, tuple[Address, ...]], *, has_curve: bool) -> PlainTextListeners:
    """Return those of a node's listeners that are neither local nor encrypted.

    Metrics and health pages contain no data, so their listeners are not included.
    """
    return tuple(
        (key, address)
        for key, addresses in listeners.items()
        for address in addresses
        if key != "listen_metrics_urls" and not address.is_local and not (has_curve if key == "zmq" else address.secure)
    )


def refuse_plain_text(listeners: PlainTextListeners) -> None:
    """Raise `ValueError` with the remedy for the first of these listeners, if there is one."""
    for key, address in listeners:
        what = "set up curve (CURVE)" if key == "zmq" else f"use https and set up {key}_transport_security (TLS)"
        raise ValueError(
            f"{key} {address.host_port} is not a loopback address, and its traffic would be plain text: {what}, "
            "listen on 127.0.0.1, ::1 or localhost, or set allow_insecure_listen = true"
        )
