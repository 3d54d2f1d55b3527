"""The initial members of the cluster, from etcd's flags and with etcd's rules: names, peer URLs and ids.

Invariant: the result contains this node with the URLs that it advertises.
"""

from collections.abc import Callable, Mapping
from typing import Final

from config.flags.given_values import Settings
from protocol.errors import ConfigError
from protocol.node_identity import InitialCluster, InitialMember, cluster_id_of, member_id_of
from protocol.urls import parse_listen_url, parse_url

ALL_ADDRESSES: Final = ("0.0.0.0", "::")  # noqa: S104 - compared with, not listened on
Resolve = Callable[[str], frozenset[str]]
"""Returns the IP addresses of a host name, or an empty set."""


def advertised_peer_urls(settings: Settings) -> tuple[str, ...]:
    """Return the URLs to which other members connect."""
    return settings.parts("initial-advertise-peer-urls")


def advertise_own_address(settings: Settings, own_address: str) -> None:
    """Choose the peer URLs to advertise if the node listens on all addresses and none is given, as etcd does.

    They are the node's URLs in --initial-cluster, or else `own_address` with the port it listens on.
    """
    listening = next(iter(settings.parts("listen-peer-urls")), "")
    try:
        address = parse_listen_url(listening)
    except ValueError:
        return  # reported later
    if "initial-advertise-peer-urls" in settings.given or address.host not in ALL_ADDRESSES:
        return
    urls: tuple[str, ...] = (address._replace(host=own_address).url,) if own_address else ()
    if "initial-cluster" in settings.given:
        named = parse_initial_cluster(settings.text("initial-cluster"), settings.source("initial-cluster"))
        urls = named.get(settings.text("name"), ())
    if urls:
        settings.given["initial-advertise-peer-urls"] = ",".join(urls)


def founding_of(settings: Settings, resolve: Resolve) -> InitialCluster:
    """Return the cluster that the flags describe.

    Raises:
        ConfigError: --initial-cluster is invalid, or does not contain this node with its advertised URLs.
    """
    name, token = settings.text("name"), settings.text("initial-cluster-token")
    own_urls = advertised_peer_urls(settings)
    if "initial-cluster" in settings.given:
        named = parse_initial_cluster(settings.text("initial-cluster"), settings.source("initial-cluster"))
    else:
        named = {name: own_urls}
    if name not in named:
        raise ConfigError(f'couldn\'t find local name "{name}" in the initial cluster configuration')
    _check_own(named[name], own_urls, resolve)
    initial_members = []
    for each, urls in named.items():
        initial_members.append(InitialMember(member_id_of(list(urls), token), each, urls, ()))
    cluster = cluster_id_of([initial_member.member for initial_member in initial_members])
    return InitialCluster(cluster, tuple(initial_members))


def parse_initial_cluster(text: str, source: str) -> Mapping[str, tuple[str, ...]]:
    """Return the peer URLs of each member name.

    Raises:
        ConfigError: an element is not NAME=URL, or two members have the same URL.
    """
    named: dict[str, list[str]] = {}
    owner: dict[str, str] = {}
    for part in filter(None, (piece.strip() for piece in text.split(","))):
        name, equals, url = part.partition("=")
        if not equals or not name:
            raise ConfigError(f"{source}: {part!r} is not NAME=PEER-URL")
        try:
            parse_url(url)
        except ValueError as error:
            raise ConfigError(f"{source}: {name}: {error}") from None
        if owner.setdefault(url, name) != name:
            raise ConfigError(f"{source}: {name} and {owner[url]} share the URL {url}; give each its own")
        named.setdefault(name, []).append(url)
    if not named:
        raise ConfigError(f"{source}: names no member")
    return {name: tuple(urls) for name, urls in named.items()}


def _check_own(listed: tuple[str, ...], advertised: tuple[str, ...], resolve: Resolve) -> None:
    """Check that both flags name the same URLs for this node. Host names equal their IP addresses."""

    def endpoints(urls: tuple[str, ...]) -> set[tuple[str, frozenset[str], int]]:
        parsed = [parse_url(url) for url in urls]
        return {(each.scheme, resolve(each.host) or frozenset({each.host}), each.port) for each in parsed}

    if set(listed) == set(advertised) or endpoints(listed) == endpoints(advertised):
        return
    missing = sorted(set(listed) - set(advertised))
    if missing:
        raise ConfigError(
            f"--initial-cluster has {','.join(missing)} but missing from "
            f"--initial-advertise-peer-urls={','.join(advertised)}"
        )
    extra = sorted(set(advertised) - set(listed))
    raise ConfigError(f"--initial-advertise-peer-urls has {','.join(extra)} but missing from --initial-cluster")
