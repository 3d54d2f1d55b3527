"""The settings of one node in `cluster.toml`: its name, directories and addresses, and where it may use plain text."""

from collections.abc import Mapping
from ipaddress import ip_address
from pathlib import Path
from typing import Self

from pydantic import BaseModel, ConfigDict, Field, field_validator, model_validator

from config.tls import CurveConfig, PeerTlsConfig, TlsConfig
from protocol.urls import Address, parse_listen_url, parse_url

PlainTextListeners = tuple[tuple[str, Address], ...]
"""Addresses where the network can read and write data without encryption, each after the name of its setting."""

_STRICT = ConfigDict(frozen=True, extra="forbid")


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


def _is_address(host: str) -> bool:
    try:
        return host == "localhost" or bool(ip_address(host.strip("[]")))
    except ValueError:
        return False


class NodeConfig(BaseModel):
    """One member. Addresses have the form `host:port`."""

    model_config = _STRICT

    name: str = Field(min_length=1, description="name of the node")
    client: str = Field(description="address for gRPC and HTTP clients; empty: only `listen_client_urls`")
    peer: str = Field(description="address for other members (ZeroMQ); empty: only `listen_peer_urls`")
    zmq: str = Field(description="address for ZeroMQ clients; empty: not served")
    data_dir: str = Field("", description="data directory of the node; default: <data_dir of the cluster>/<name>")
    wal_dir: str = Field("", description="directory for the log, for example on another device; default: in `data_dir`")
    listen_client_urls: tuple[str, ...] = Field(
        (), description="URLs to listen on for gRPC and HTTP clients, also unix://; default: `client`"
    )
    inherited_client_urls: tuple[str, ...] = Field(
        (), description="client URLs of an etcd on this machine, to listen on after `actd migrate switch`"
    )
    listen_peer_urls: tuple[str, ...] = Field(
        (), description="URLs to listen on for other members, for example behind a proxy; default: `peer`"
    )
    listen_metrics_urls: tuple[str, ...] = Field((), description="URLs that serve only /metrics and the health pages")
    advertise_client_urls: tuple[str, ...] = Field((), description="client URLs in the member list; default: `client`")
    advertise_peer_urls: tuple[str, ...] = Field(
        (), description="URLs to which other members connect; the member id is derived from them; default: `peer`"
    )
    peer_source_address: str = Field(
        "", description="local IP address of connections to other members; default: the kernel chooses it"
    )
    allow_insecure_listen: bool = Field(
        False, description="allow non-loopback addresses without TLS or CURVE: the network can read and write all data"
    )
    client_transport_security: TlsConfig = TlsConfig()
    peer_transport_security: PeerTlsConfig = PeerTlsConfig()
    curve: CurveConfig = CurveConfig()

    @field_validator("listen_client_urls", "inherited_client_urls", "listen_peer_urls", "listen_metrics_urls")
    @classmethod
    def _check_listen_urls(cls, value: tuple[str, ...]) -> tuple[str, ...]:
        for url in value:
            parse_listen_url(url)
        return value

    @field_validator("peer_source_address")
    @classmethod
    def _check_source_address(cls, value: str) -> str:
        return str(ip_address(value)) if value else value

    @field_validator("wal_dir")
    @classmethod
    def _absolute(cls, value: str) -> str:
        return str(Path(value).absolute()) if value else value

    @field_validator("name")
    @classmethod
    def _check_name(cls, value: str) -> str:
        if not value.isprintable():
            raise ValueError(f"{value!r} contains control characters; remove them")
        return value

    @field_validator("advertise_client_urls", "advertise_peer_urls")
    @classmethod
    def _check_advertised_urls(cls, value: tuple[str, ...]) -> tuple[str, ...]:
        for url in value:
            parse_url(url)
        return value

    @field_validator("client", "peer", "zmq")
    @classmethod
    def _address(cls, value: str) -> str:
        if not value:
            return value
        host, separator, port = value.rpartition(":")
        plain = port.isascii() and port.isdigit() and not port.startswith("0")
        if not separator or not host or not plain or int(port) > 65535:
            raise ValueError(f"{value!r} is not host:port with a port of 1 to 65535")
        if not _is_address(host):
            raise ValueError(f"{host!r} is neither an IP address nor localhost")
        return value

    @model_validator(mode="after")
    def _check_that_it_listens(self) -> Self:
        for key, urls in (("client", self.listen_client_urls), ("peer", self.listen_peer_urls)):
            if not getattr(self, key) and not urls:
                raise ValueError(f"{key} and listen_{key}_urls are empty; set one of them")
        return self

    @model_validator(mode="after")
    def _check_encryption(self) -> Self:
        for address in (*self.client_listeners, *self.inherited_listeners, *self.metrics_listeners):
            if address.secure and not self.client_transport_security.enabled:
                raise ValueError(f"{address.text} needs TLS: client_transport_security has no certificate")
        for address in self.peer_listeners:
            if address.secure and not address.is_unix and not self.peer_transport_security.enabled:
                raise ValueError(f"{address.text} needs TLS: peer_transport_security has no certificate")
        if not self.allow_insecure_listen:
            refuse_plain_text(self.plain_text_listeners())
        return self

    def plain_text_listeners(self) -> PlainTextListeners:
        """Return the addresses where the network can read and write data without encryption, with their settings."""
        listeners = self.listeners() | {"client": (*self.client_listeners, *self.inherited_listeners)}
        return find_plain_text(listeners, has_curve=self.curve.enabled)

    @property
    def peer_urls(self) -> tuple[str, ...]:
        """URLs to which other members connect."""
        return self.advertise_peer_urls or (self._peer_url,)

    @property
    def served_peer_urls(self) -> tuple[str, ...]:
        """`peer_urls` without plain text URLs that remain from the time before this node listened with TLS only."""
        has_plain_text = any(not address.secure for address in self.peer_listeners)
        return tuple(url for url in self.peer_urls if has_plain_text or parse_url(url).secure)

    @property
    def client_urls(self) -> tuple[str, ...]:
        """URLs to which clients connect."""
        listening = (self._client_url,) if self.client else tuple(address.text for address in self.client_listeners)
        return self.advertise_client_urls or listening

    @property
    def _client_url(self) -> str:
        return f"{'https' if self.client_transport_security.enabled else 'http'}://{self.client}"

    @property
    def _peer_url(self) -> str:
        return f"{'https' if self.peer_transport_security.enabled else 'http'}://{self.peer}"

    @property
    def client_listeners(self) -> tuple[Address, ...]:
        """Addresses to listen on for gRPC and HTTP clients."""
        return tuple(map(parse_listen_url, self.listen_client_urls or (self._client_url,)))

    @property
    def inherited_listeners(self) -> tuple[Address, ...]:
        """Further addresses for clients, which are etcd's while the cluster follows that."""
        return tuple(map(parse_listen_url, self.inherited_client_urls))

    @property
    def peer_listeners(self) -> tuple[Address, ...]:
        """Addresses to listen on for other members."""
        return tuple(map(parse_listen_url, self.listen_peer_urls or (self._peer_url,)))

    @property
    def metrics_listeners(self) -> tuple[Address, ...]:
        """Addresses that serve only the metrics and health pages."""
        return tuple(map(parse_listen_url, self.listen_metrics_urls))

    def listeners(self) -> dict[str, tuple[Address, ...]]:
        """Return all addresses to listen on from the start, by the setting that contains them."""
        return {
            "client": self.client_listeners,
            "peer": self.peer_listeners,
            "zmq": (parse_listen_url(f"http://{self.zmq}"),) if self.zmq else (),
            "listen_metrics_urls": self.metrics_listeners,
        }
