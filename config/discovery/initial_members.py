"""Finds the initial members of a new cluster if the flags name a place to ask instead of the members.

The result becomes the value of --initial-cluster, as if an operator had given it.
"""

import ssl
from collections.abc import Callable
from typing import Final

from config.discovery.member_registry import Registration, Registry, join_registry
from config.discovery.srv_records import SrvRecord, lookup_srv
from config.discovery.v2_registry import V2Registry
from config.discovery.v3_registry import JsonClient, V3Registry
from config.flags.given_values import Settings
from config.flags.translation.initial_cluster_flags import Resolve, advertised_peer_urls
from protocol.errors import ConfigError
from protocol.node_identity import member_id_of
from protocol.urls import parse_url

SOURCES: Final = ("initial-cluster", "discovery", "discovery-srv", "discovery-endpoints")
"""Flags that say who the members are. Only one can be given."""
SERVICES: Final = {"https": "etcd-server-ssl", "http": "etcd-server"}
"""The DNS service for each scheme of peer URLs."""


def find_initial_members(
    settings: Settings,
    resolve: Resolve,
    pause: Callable[[str], None],
    lookup: Callable[[str], list[SrvRecord]] = lookup_srv,
) -> None:
    """Set --initial-cluster if the members are found by DNS or by another cluster.

    Args:
        settings: the settings of a node without data.
        resolve: returns the IP addresses of a host name.
        pause: called with the reason before each further attempt.
        lookup: returns the SRV records of a name.

    Raises:
        ConfigError: several flags say who the members are, or the members cannot be found.
    """
    given = [name for name in SOURCES if settings.text(name) and name in settings.given]
    if len(given) > 1:
        raise ConfigError(f"{' and '.join(map(settings.source, given))} both say who the members are; remove one")
    if given == ["discovery-srv"]:
        settings.given["initial-cluster"] = _members_from_dns(settings, resolve, lookup)
    elif given == ["discovery"]:
        _join_registry(settings, _v2_registry(settings), settings.text("discovery"), pause)
    elif given == ["discovery-endpoints"] or settings.text("discovery-token"):
        _join_registry(settings, _v3_registry(settings), settings.text("discovery-token"), pause)


def _members_from_dns(settings: Settings, resolve: Resolve, lookup: Callable[[str], list[SrvRecord]]) -> str:
    """Return the members in the SRV records. This node is the one with its own advertised URL.

    The records have no names, so the others get numbers until they publish their names, as in etcd.
    """
    domain, suffix = settings.text("discovery-srv"), settings.text("discovery-srv-name")
    own = [parse_url(url) for url in advertised_peer_urls(settings)]
    own_places = {(each.scheme, address, each.port) for each in own for address in {each.host, *resolve(each.host)}}
    found: list[str] = []
    problems: list[str] = []
    for scheme, service in SERVICES.items():
        name = f"_{service}{f'-{suffix}' if suffix else ''}._tcp.{domain}"
        try:
            records = lookup(name)
        except OSError as error:
            problems.append(f"{name}: {error}")
            continue
        for record in sorted(records):
            places = {(scheme, address, record.port) for address in {record.target, *resolve(record.target)}}
            member = settings.text("name") if places & own_places else str(len(found))
            found.append(f"{member}={scheme}://{record.target}:{record.port}")
    source = f"{settings.source('discovery-srv')}={domain}"
    if not found:
        raise ConfigError(f"{source}: {'; '.join(problems) or 'there are no SRV records for _etcd-server._tcp'}")
    if not any(member.startswith(f"{settings.text('name')}=") for member in found):
        raise ConfigError(
            f"{source}: no SRV record is for this node, {','.join(each.text for each in own)}; found {', '.join(found)}"
        )
    return ",".join(found)


def _join_registry(settings: Settings, registry: Registry, token: str, pause: Callable[[str], None]) -> None:
    urls = advertised_peer_urls(settings)
    named = ",".join(f"{settings.text('name')}={url}" for url in urls)
    # As in etcd, the ids of members and cluster are derived from this token.
    settings.given["initial-cluster-token"] = token
    own = Registration(f"{member_id_of(list(urls), token):x}", named)
    settings.given["initial-cluster"] = join_registry(registry, own, pause)


def _v2_registry(settings: Settings) -> V2Registry:
    url = settings.text("discovery")
    if not url.startswith(("http://", "https://")):
        raise ConfigError(f"{settings.source('discovery')}={url}: must be an http:// or https:// URL")
    return V2Registry(url, settings.text("discovery-proxy"), settings.milliseconds("discovery-request-timeout") / 1000)


def _v3_registry(settings: Settings) -> V3Registry:
    token, endpoints = settings.text("discovery-token"), settings.parts("discovery-endpoints")
    if not token or not endpoints:
        raise ConfigError("both --discovery-token and --discovery-endpoints must be set")
    user, colon, password = settings.text("discovery-user").partition(":")
    certificate, ca_file = settings.text("discovery-cert"), settings.text("discovery-cacert")
    try:
        context = ssl.create_default_context(cafile=ca_file or None)
        if certificate:
            context.load_cert_chain(certificate, settings.text("discovery-key") or None, password=lambda: "")
    except (OSError, ValueError) as error:
        raise ConfigError(f"--discovery-cert, --discovery-key or --discovery-cacert cannot be used: {error}") from error
    if settings.boolean("discovery-insecure-skip-tls-verify"):
        context.check_hostname = False
        context.verify_mode = ssl.CERT_NONE
    plain = settings.boolean("discovery-insecure-transport") and not certificate and not ca_file
    client = JsonClient(
        [url if "://" in url else f"{'http' if plain else 'https'}://{url}" for url in endpoints],
        settings.milliseconds("discovery-request-timeout") / 1000,
        context,
        user,
        password if colon else settings.text("discovery-password"),
    )
    return V3Registry(token, client.call)
