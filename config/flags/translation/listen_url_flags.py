"""Checks the URLs that a node listens on and advertises, and translates them into the settings of the node."""

import os.path
from typing import Any, Final

from config.flags.given_values import Settings, data_dir_of
from config.flags.translation.initial_cluster_flags import advertised_peer_urls
from config.flags.translation.tls_and_auth_flags import (
    CURVE_FLAGS,
    client_tls_table,
    peer_tls_table,
    warn_about_unused_tls_flags,
)
from config.node_addresses_and_directories import NodeConfig
from protocol.errors import ConfigError
from protocol.urls import Address, parse_listen_url, parse_url

NO_ZMQ_LISTENER: Final = "none"


def warn_about_plain_text(settings: Settings, node: NodeConfig) -> None:
    """Warn if the network can reach a listener without encryption."""
    exposed = [address.text for _, address in node.plain_text_listeners()]
    if exposed and not settings.boolean("allow-insecure-listen"):
        settings.warn(
            "traffic is not encrypted: everybody in the network can read and write all data",
            listening_on=exposed,
            remedy="use https:// URLs with certificates, or give --allow-insecure-listen if this is intended",
        )


def check_advertised_urls(settings: Settings) -> None:
    """Refuse client URLs to listen on without URLs to advertise, with etcd's error text."""
    if "listen-client-urls" in settings.given and "advertise-client-urls" not in settings.given:
        raise ConfigError("--advertise-client-urls is required when --listen-client-urls is set explicitly")


def _urls(settings: Settings, name: str, *, listening: bool) -> list[Address]:
    addresses = []
    for url in settings.parts(name):
        try:
            addresses.append(parse_listen_url(url) if listening else parse_url(url))
        except ValueError as error:
            raise ConfigError(f"{settings.source(name)}: {error}") from None
    return addresses


def node_table(settings: Settings) -> dict[str, Any]:
    """Return the settings of this node: its name, directories, addresses and certificates."""
    client, peer, metrics = (
        _urls(settings, f"listen-{side}-urls", listening=True) for side in ("client", "peer", "metrics")
    )
    client += [each for each in _urls(settings, "listen-client-http-urls", listening=True) if each not in client]
    for name in ("listen-client-urls", "listen-peer-urls", "initial-advertise-peer-urls"):
        if not settings.parts(name):
            raise ConfigError(f"{settings.source(name)}: no valid URLs given")
    serves_https = any(address.secure for address in client + metrics)
    warn_about_unused_tls_flags(settings, has_https=serves_https or any(address.secure for address in peer))
    return {
        "name": settings.text("name"),
        "client": "",
        "peer": "",
        "zmq": _zmq_address(settings),
        "data_dir": str(data_dir_of(settings)),
        "wal_dir": settings.text("wal-dir"),
        "listen_client_urls": [_absolute(address) for address in client],
        "listen_peer_urls": [_absolute(address) for address in peer],
        "listen_metrics_urls": [_absolute(address) for address in metrics],
        "advertise_client_urls": settings.parts("advertise-client-urls"),
        "advertise_peer_urls": advertised_peer_urls(settings),
        "allow_insecure_listen": True,
        "client_transport_security": client_tls_table(settings, serves_https=serves_https),
        "peer_transport_security": peer_tls_table(settings, peer),
        "curve": {key: settings.text(flag) for key, flag in CURVE_FLAGS.items()},
    }


def _absolute(address: Address) -> str:
    """Return the URL with an absolute path, because actors run in other directories."""
    if address.is_unix:
        return f"{address.scheme}://{os.path.abspath(address.host)}"  # noqa: PTH100 - does not follow links, unlike Path.resolve
    return address.text


def _zmq_address(settings: Settings) -> str:
    source = settings.source("listen-zmq-urls")
    if "listen-zmq-urls" not in settings.given:
        # With explicit ports, the default ZeroMQ port might belong to another listener or node.
        return "" if any(name.startswith("listen-") for name in settings.given) else "127.0.0.1:2381"
    if settings.text("listen-zmq-urls") in ("", NO_ZMQ_LISTENER):
        return ""
    addresses = _urls(settings, "listen-zmq-urls", listening=True)
    if len(addresses) != 1 or addresses[0].scheme != "http":
        raise ConfigError(f"{source}: must be one http:// URL, or {NO_ZMQ_LISTENER!r}")
    return addresses[0].zmq_bind().removeprefix("tcp://")
