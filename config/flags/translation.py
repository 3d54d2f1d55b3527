"""Translates flag settings into the configuration, initial members, data directory and logging of a node.

`plan` does it all; each `*_table` function checks the flags of one topic by etcd's rules and returns their settings.

Invariants: every flag that is `SUPPORTED` is read here, and any other causes a warning or refuses the start; an error
names the flag, not the key of `cluster.toml`; the initial members contain this node with the URLs that it advertises.
"""

import json
import os.path
import re
from collections.abc import Callable, Mapping
from contextlib import suppress
from ipaddress import ip_address
from pathlib import Path
from typing import Any, Final, NamedTuple

from pydantic import ValidationError
from pydantic_core import ErrorDetails

from config.cluster import ClusterConfig, FlagsConfig
from config.feature_gates import FEATURE_GATES, LOCAL_ADDRESS_GATE
from config.flags import values
from config.flags.table import FLAGS, GATE_FLAGS, FlagSupport, Kind
from config.flags.values import Settings, adjusted, data_dir_of
from config.loader import describe, errors_of
from config.node import NodeConfig
from config.tls import BROKEN_SUITES
from protocol.errors import ConfigError
from protocol.node import InitialCluster, InitialMember, cluster_id_of, member_id_of
from protocol.urls import Address, parse_listen_url, parse_url

ALL_ADDRESSES: Final = ("0.0.0.0", "::")  # noqa: S104 - compared with, not listened on
Resolve = Callable[[str], frozenset[str]]
"""Returns the IP addresses of a host name, or an empty set."""


ELECTION_TIMEOUT_MS_MAX: Final = 50_000
RAFT_FLAGS: Final = {
    "heartbeat_interval_ms": "heartbeat-interval",
    "election_timeout_ms": "election-timeout",
    "max_learners": "max-learners",
    "max_repairs": "max-repairs",
    "snapshot_count": "snapshot-count",
    "snapshot_catchup_entries": "snapshot-catchup-entries",
}

BCRYPT_COSTS: Final = range(4, 32)
TLS_FLAGS: Final = {
    "cert_file": "cert-file",
    "key_file": "key-file",
    "trusted_ca_file": "trusted-ca-file",
    "client_cert_auth": "client-cert-auth",
    "crl_file": "client-crl-file",
    "allowed_hostnames": "client-cert-allowed-hostname",
    "auto_tls": "auto-tls",
}
PEER_TLS_FLAGS: Final = {
    "cert_file": "peer-cert-file",
    "key_file": "peer-key-file",
    "client_cert_file": "peer-client-cert-file",
    "client_key_file": "peer-client-key-file",
    "trusted_ca_file": "peer-trusted-ca-file",
    "client_cert_auth": "peer-client-cert-auth",
    "crl_file": "peer-crl-file",
    "allowed_cns": "peer-cert-allowed-cn",
    "allowed_hostnames": "peer-cert-allowed-hostname",
    "auto_tls": "peer-auto-tls",
    "skip_client_san_verification": "peer-skip-client-san-verification",
}
COMMON_TLS_FLAGS: Final = {
    "self_signed_cert_validity_years": "self-signed-cert-validity",
    "tls_min_version": "tls-min-version",
    "tls_max_version": "tls-max-version",
    "cipher_suites": "cipher-suites",
}
"""For the client URLs and the peer URLs."""
CLIENT_CERTIFICATE_FLAGS: Final = frozenset({"client-cert-auth", "client-crl-file", "client-cert-allowed-hostname"})
"""Flags that demand client certificates with certain properties."""
CURVE_FLAGS: Final = {
    "secret_key_file": "curve-secret-key-file",
    "client_keys_dir": "curve-client-keys-dir",
}
BACKUP_FLAGS: Final = {
    "url": "backup-url",
    "keep": "backup-keep",
    "restore_at_start": "backup-restore-at-start",
    "interval": "backup-interval",
    "recipients": "backup-recipients",
    "verify_every": "backup-verify-every",
    "identity_file": "backup-identity-file",
}

FLAG_PHRASES: Final = {
    "client_transport_security has no certificate": "there is no --cert-file and no --auto-tls",
    "peer_transport_security has no certificate": "there is no --peer-cert-file and no --peer-auto-tls",
}
"""Phrases in the error messages of the configuration, and their replacement if flags are used."""
FLAG_OF_KEY: Final = {
    **{f"raft.{key}": flag for key, flag in RAFT_FLAGS.items()},
    "limits.max_txn_ops": "max-txn-ops",
    "limits.max_queue_delay_ms": "max-queue-delay",
    "limits.max_key_bytes": "max-key-bytes",
    "limits.max_request_bytes": "max-request-bytes",
    "limits.max_concurrent_streams": "max-concurrent-streams",
    "limits.keepalive_idle_ms": "grpc-keepalive-interval",
    "limits.keepalive_timeout_ms": "grpc-keepalive-timeout",
    "compaction.auto_retention_ms": "auto-compaction-retention",
    "compaction.auto_retention_revisions": "auto-compaction-retention",
    "storage.quota_bytes": "quota-backend-bytes",
    "storage.hash_check_interval_ms": "corrupt-check-time",
    "storage.scrub_interval_ms": "scrub-interval",
    "watch.progress_notify_interval_ms": "watch-progress-notify-interval",
    "auth.token": "auth-token",
    "auth.token_ttl_s": "auth-token-ttl",
    "auth.bcrypt_cost": "bcrypt-cost",
    "http.allowed_origins": "cors",
    "http.allowed_hosts": "host-whitelist",
    "http.v2_key_space": "experimental-enable-v2v3",
    **{f"nodes.0.client_transport_security.{key}": flag for key, flag in (TLS_FLAGS | COMMON_TLS_FLAGS).items()},
    **{f"nodes.0.peer_transport_security.{key}": flag for key, flag in (PEER_TLS_FLAGS | COMMON_TLS_FLAGS).items()},
    **{f"nodes.0.curve.{key}": flag for key, flag in CURVE_FLAGS.items()},
    **{f"backup.{key}": flag for key, flag in BACKUP_FLAGS.items()},
    "nodes.0.name": "name",
    "nodes.0.zmq": "listen-zmq-urls",
    "nodes.0.listen_client_urls": "listen-client-urls",
    "nodes.0.inherited_client_urls": "inherited-client-urls",
    "nodes.0.listen_peer_urls": "listen-peer-urls",
    "nodes.0.listen_metrics_urls": "listen-metrics-urls",
    "nodes.0.advertise_client_urls": "advertise-client-urls",
    "nodes.0.advertise_peer_urls": "initial-advertise-peer-urls",
    "token": "initial-cluster-token",
}
"""The flag that sets each key of the configuration."""


REQUEST_BYTES_MAX: Final = 32 << 20
STREAMS_MAX: Final = 4_294_967_295
"""etcd's default, which means no limit. actd then uses its own default."""

NO_ZMQ_LISTENER: Final = "none"

LOG_LEVELS: Final = {
    "debug": "debug", "info": "info", "warn": "warning", "error": "error", "dpanic": "critical", "panic": "critical",
    "fatal": "critical",
}  # fmt: skip
"""The log level of actd for each of etcd's."""
STREAMS: Final = ("stderr", "stdout")
MIB_MAX: Final = 100
"""The size of a log file if the rotation settings have none, as in etcd."""


def compaction_table(settings: Settings) -> dict[str, Any]:
    """Return the settings for automatic compaction. As in etcd, a number without a unit means hours."""
    mode, retention = settings.text("auto-compaction-mode"), settings.text("auto-compaction-retention")
    source = f"{settings.source('auto-compaction-retention')}={retention}"
    plain = retention.isascii() and retention.isdigit()
    if retention in ("", "0"):
        return {}
    if mode == "revision" and plain:
        return {"auto_mode": mode, "auto_retention_revisions": int(retention)} if int(retention) else {}
    try:
        kept_ms = int(retention) * 3_600_000 if plain else values.nanoseconds(retention) // 1_000_000
    except ValueError:
        raise ConfigError(f"{source}: must be a duration such as 30m, or a number of hours") from None
    if kept_ms < 0:
        raise ConfigError(f"{source}: must not be negative")
    if mode == "revision":
        # etcd keeps as many revisions as the duration has nanoseconds, so it never compacts.
        settings.warn("flag has no effect", flag=source, reason="the mode revision needs a number of revisions")
        return {}
    return {"auto_mode": mode, "auto_retention_ms": kept_ms} if kept_ms else {}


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
        settings.guessed.add("initial-advertise-peer-urls")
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
    is_guess = {"initial-advertise-peer-urls", "initial-cluster"}.isdisjoint(settings.given.keys() - settings.guessed)
    return InitialCluster(cluster, tuple(initial_members), is_guess)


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
            asked[name] = (f"--feature-gates={part}", values.boolean(value))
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


def check_timing(settings: Settings) -> None:
    """Refuse the heartbeat intervals and election timeouts that etcd refuses, with etcd's error texts."""
    heartbeat, election = settings.number("heartbeat-interval"), settings.number("election-timeout")
    if heartbeat < 1:
        raise ConfigError(f"--heartbeat-interval must be >0 (set to {heartbeat}ms)")
    if election < 5 * heartbeat:
        raise ConfigError(
            f"--election-timeout[{election}ms] should be at least as 5 times as --heartbeat-interval[{heartbeat}ms]"
        )
    if election > ELECTION_TIMEOUT_MS_MAX:
        raise ConfigError(
            f"--election-timeout[{election}ms] is too long, and should be set less than {ELECTION_TIMEOUT_MS_MAX}ms"
        )


def raft_table(settings: Settings) -> dict[str, int | bool]:
    table = {key: settings.number(flag) for key, flag in RAFT_FLAGS.items() if flag in settings.given}
    if not table.get("snapshot_count", 1):
        del table["snapshot_count"]  # 0 means the default, as in etcd
    if "max_learners" in table:
        table["max_learners"] = adjusted(settings, "max-learners", table["max_learners"], 0)
    if "spare-after" in settings.given:
        table["spare_after_ms"] = adjusted(settings, "spare-after", settings.milliseconds("spare-after"), 1)
    return {
        **table,
        "strict_reconfig_check": settings.boolean("strict-reconfig-check"),
        "disposable_disks": settings.boolean("disposable-disks"),
        "learners_serve_clients": settings.boolean("learners-serve-clients"),
    }


def leases_table(settings: Settings) -> dict[str, int]:
    """Return the section `leases` of the configuration, which depends on the election timeout."""
    election = settings.number("election-timeout")
    # The configuration requires a checkpoint interval of at least 4 election timeouts; the default is 60 s.
    return {"checkpoint_interval_ms": 4 * election} if 4 * election > 60_000 else {}


def auth_table(settings: Settings) -> dict[str, Any]:
    table: dict[str, Any] = {"token": settings.text("auth-token")}
    cost = settings.number("bcrypt-cost")
    if cost in BCRYPT_COSTS:
        table["bcrypt_cost"] = cost
    else:
        settings.warn("flag has no effect", flag=settings.source("bcrypt-cost"), value=cost, reason="not 4 to 31")
    if settings.number("auth-token-ttl"):  # 0 means the default, as in etcd
        table["token_ttl_s"] = settings.number("auth-token-ttl")
    return table


def warn_about_unused_tls_flags(settings: Settings, *, has_https: bool) -> None:
    """Warn about `COMMON_TLS_FLAGS` if the node listens on no https URL, and about insecure cipher suites."""
    if not has_https:
        for name in filter(settings.is_non_default, COMMON_TLS_FLAGS.values()):
            settings.warn("flag has no effect", flag=settings.source(name), reason="no URL is https://")
    if broken := sorted(BROKEN_SUITES.intersection(settings.parts("cipher-suites"))):
        settings.warn("insecure cipher suites are not used", flag=settings.source("cipher-suites"), suites=broken)


def peer_tls_table(settings: Settings, listeners: list[Address]) -> dict[str, Any]:
    """Return the settings for TLS between members. As in etcd, a certificate is also for the https URLs of others."""
    table = _tls_table(settings, PEER_TLS_FLAGS)
    if any(address.secure for address in listeners):
        return table
    reason = "the peer URLs are http, so members do not use certificates"
    for name in filter(settings.is_non_default, PEER_TLS_FLAGS.values()):
        settings.warn("flag has no effect", flag=settings.source(name), reason=reason)
    return table if table["cert_file"] or table["auto_tls"] else {}


def client_tls_table(settings: Settings, *, serves_https: bool) -> dict[str, Any]:
    """Return the TLS settings of the client port. Without https URLs they have no effect, as in etcd.

    Raises:
        ConfigError: client certificates are demanded, but would not be checked.
    """
    if serves_https:
        return _tls_table(settings, TLS_FLAGS)
    for name in filter(settings.is_non_default, TLS_FLAGS.values()):
        if name in CLIENT_CERTIFICATE_FLAGS:
            raise ConfigError(
                f"{settings.source(name)}={settings.text(name)}: no client URL is https://, so no certificate "
                "would be checked; use https:// in --listen-client-urls, or remove the flag"
            )
        settings.warn("flag has no effect", flag=settings.source(name), reason="no client URL is https://")
    return {}


def _tls_table(settings: Settings, flags: dict[str, str]) -> dict[str, Any]:
    table: dict[str, Any] = {}
    for key, name in (flags | COMMON_TLS_FLAGS).items():
        kind = FLAGS[name].kind
        if kind is Kind.BOOLEAN:
            table[key] = settings.boolean(name)
        elif kind is Kind.COUNT:
            table[key] = settings.number(name)
        else:
            table[key] = settings.parts(name) if kind is Kind.LIST else settings.text(name)
    table["cipher_suites"] = tuple(suite for suite in table["cipher_suites"] if suite not in BROKEN_SUITES)
    return table


def error_text(settings: Settings, problem: ErrorDetails) -> str:
    key_path = ".".join(str(part) for part in problem["loc"])
    text = describe(problem)
    for phrase, flag_phrase in FLAG_PHRASES.items():
        text = text.replace(phrase, flag_phrase)
    flag = next((flag for key, flag in FLAG_OF_KEY.items() if key_path == key or key_path.startswith(f"{key}.")), "")
    if not flag:
        # The error is about several keys of a section: name their flags.
        section = f"{key_path}." if key_path else ""
        for key, name in FLAG_OF_KEY.items():
            if key.startswith(section):
                text = re.sub(rf"\b{re.escape(key.removeprefix(section))}\b", f"--{name}", text)
        return text
    if flag in BACKUP_FLAGS.values():
        return f"{settings.source(flag)}: {text}"  # a wrong value can be a secret
    return f"{settings.source(flag)}={settings.text(flag)}: {text}"


def http_table(settings: Settings) -> dict[str, Any]:
    return {
        "allowed_origins": _allowed(settings, "cors"),
        "allowed_hosts": _allowed(settings, "host-whitelist"),
        "json_gateway": settings.boolean("enable-grpc-gateway"),
        "v2_api": settings.boolean("enable-v2"),
        "v2_key_space": settings.text("experimental-enable-v2v3").strip("/"),
    }


def _allowed(settings: Settings, name: str) -> tuple[str, ...]:
    parts = settings.parts(name)
    return ("*",) if "*" in parts else parts or ("*",)


def watch_table(settings: Settings) -> dict[str, int]:
    interval_ms = settings.milliseconds("watch-progress-notify-interval")
    if interval_ms <= 0:
        return {}  # the default, as in etcd
    return {"progress_notify_interval_ms": adjusted(settings, "watch-progress-notify-interval", interval_ms, 100)}


def usage_table(settings: Settings) -> dict[str, Any]:
    thresholds = {
        "slow_request_ms": settings.milliseconds("warning-unary-request-duration"),
        "slow_apply_ms": settings.milliseconds("warning-apply-duration"),
        "large_request_bytes": settings.number("warning-request-bytes"),
    }
    given = {key: value for key, value in thresholds.items() if value > 0}  # otherwise the default, as in etcd
    return given | {"audit_file": settings.text("audit-log-file")}


def backup_table(settings: Settings) -> dict[str, Any] | None:
    given = {key: flag for key, flag in BACKUP_FLAGS.items() if settings.text(flag) not in ("", FLAGS[flag].default)}
    if given and "url" not in given:
        raise ConfigError(f"{settings.source(min(given.values()))}: there is no backup; set --backup-url too")
    table = {key: (settings.parts if key == "recipients" else settings.text)(flag) for key, flag in given.items()}
    return table or None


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


def limits_table(settings: Settings) -> dict[str, int]:
    """Return the limits. A limit of 0 streams or a timeout of 0 means the default, as in etcd."""
    table = {"max_txn_ops": settings.number("max-txn-ops"), "max_key_bytes": settings.number("max-key-bytes")}
    table["max_request_bytes"] = adjusted(
        settings, "max-request-bytes", settings.number("max-request-bytes"), 1024, REQUEST_BYTES_MAX
    )
    if settings.number("max-concurrent-streams") not in (0, STREAMS_MAX):
        table["max_concurrent_streams"] = settings.number("max-concurrent-streams")
    table["max_queue_delay_ms"] = settings.milliseconds("max-queue-delay")
    table["keepalive_idle_ms"] = max(0, settings.milliseconds("grpc-keepalive-interval"))
    if timeout_ms := settings.milliseconds("grpc-keepalive-timeout"):
        table["keepalive_timeout_ms"] = adjusted(settings, "grpc-keepalive-timeout", timeout_ms, 1000)
    return table


def storage_table(settings: Settings) -> dict[str, int]:
    """Return the quota and the intervals of hash checks and scrubs, unless they have their defaults."""
    table = {}
    if settings.is_non_default("quota-backend-bytes"):
        table["quota_bytes"] = max(0, settings.number("quota-backend-bytes"))
    if settings.boolean("auto-disarm-nospace"):
        table["auto_disarm_nospace"] = True
    if (
        settings.is_non_default("corrupt-check-time")
        and (interval_ms := settings.milliseconds("corrupt-check-time")) > 0
    ):
        table["hash_check_interval_ms"] = interval_ms
    if settings.is_non_default("scrub-interval"):
        table["scrub_interval_ms"] = settings.milliseconds("scrub-interval")
    return table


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
    inherited = _urls(settings, "inherited-client-urls", listening=True)
    serves_https = any(address.secure for address in client + inherited + metrics)
    warn_about_unused_tls_flags(settings, has_https=serves_https or any(address.secure for address in peer))
    return {
        "name": settings.text("name"),
        "client": "",
        "peer": "",
        "zmq": _zmq_address(settings),
        "data_dir": str(data_dir_of(settings)),
        "wal_dir": settings.text("wal-dir"),
        "listen_client_urls": [_absolute(address) for address in client],
        "inherited_client_urls": [_absolute(address) for address in inherited],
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


class LogRotation(NamedTuple):
    """When a log file is renamed, and which old files are kept."""

    bytes_max: int
    files_max: int
    """The number of old files that are kept; 0: all."""
    days_max: int
    """The age of old files that are kept; 0: any."""
    local_time: bool
    """Whether the names of old files have the local time instead of UTC."""


class LogPlan(NamedTuple):
    """Format, level and destinations of the node's log."""

    style: str
    level: str
    outputs: tuple[str, ...]
    """`stderr`, `stdout`, or the path of a file."""
    rotation: LogRotation | None = None


def log_plan(settings: Settings) -> LogPlan:
    """Return the settings of the log.

    Raises:
        ConfigError: the destinations or the rotation settings are invalid.
    """
    level = settings.text("log-level")
    if settings.boolean("debug"):
        level = "debug"
    outputs = tuple(
        "stderr" if output in ("default", "systemd/journal") else output for output in settings.parts("log-outputs")
    )
    if len(outputs) > 1 and "default" in settings.parts("log-outputs"):
        raise ConfigError(f'{settings.source("log-outputs")}: multi logoutput for "default" is not supported yet')
    if "systemd/journal" in settings.parts("log-outputs"):
        settings.warn("the log goes to stderr, which systemd sends to the journal", flag=settings.source("log-outputs"))
    files = tuple(
        output if output in STREAMS else os.path.abspath(output)  # noqa: PTH100 - does not follow links, unlike Path.resolve
        for output in dict.fromkeys(outputs)
    ) or ("stderr",)
    style = "zap" if settings.text("log-format") == "json" else "console"
    rotation = _rotation(settings) if settings.boolean("enable-log-rotation") else None
    if rotation is not None and set(files) <= set(STREAMS):
        reason = "--log-outputs names no file"
        settings.warn("flag has no effect", flag=settings.source("enable-log-rotation"), reason=reason)
    return LogPlan(style, LOG_LEVELS[level], files, rotation)


def _rotation(settings: Settings) -> LogRotation:
    name = "log-rotation-config-json"
    try:
        table = json.loads(settings.text(name))
        numbers = [int(table.get(key, 0)) for key in ("maxsize", "maxbackups", "maxage")]
    except ValueError, TypeError, AttributeError, RecursionError:
        raise ConfigError(f'{settings.source(name)}: must be JSON like {{"maxsize": 100}}, with numbers') from None
    if table.get("compress"):
        settings.warn("flag has no effect", flag=f"{settings.source(name)}: compress", reason="old files stay as text")
    size_mib, files_max, days_max = (max(0, number) for number in numbers)
    return LogRotation((size_mib or MIB_MAX) << 20, files_max, days_max, bool(table.get("localtime")))


class NodePlan(NamedTuple):
    """Everything needed to start a node."""

    config: ClusterConfig
    node: NodeConfig
    founding: InitialCluster
    data_dir: Path
    log: LogPlan
    force_new_cluster: bool
    listed_urls: tuple[str, ...]
    """The peer URLs of other initial members in the settings, which `founding` lacks if the node has data."""


def plan(settings: Settings, resolve: Resolve, *, has_data: bool) -> NodePlan:
    """Return the node that the settings describe.

    Args:
        settings: the settings from flags, variables or a file.
        resolve: returns the IP addresses of a host name.
        has_data: whether the data directory belongs to a member already. Then the initial flags have no effect.

    Raises:
        ConfigError: the settings are invalid; the message names the flag.
    """
    check_support(settings, has_data=has_data)
    check_timing(settings)
    check_advertised_urls(settings)
    gates = feature_gates_table(settings)
    name, urls = settings.text("name"), advertised_peer_urls(settings)
    listed = [each.strip().partition("=") for each in settings.text("initial-cluster").split(",") if each.strip()]
    has_others = len({each for each, _, _ in listed}) > 1
    listed_urls = tuple(url for each, _, url in listed if has_others and each != name)
    if has_data and "initial-cluster" in settings.given:
        # The stored identity is used. `founding_of` only needs an initial cluster that contains this node.
        settings.given["initial-cluster"] = ",".join(f"{name}={url}" for url in urls)
    table: dict[str, Any] = {
        "token": settings.text("initial-cluster-token"),
        "initial_cluster_state": settings.text("initial-cluster-state"),
        "nodes": [node_table(settings) | gates],
        "raft": raft_table(settings),
        "compaction": compaction_table(settings),
        "limits": limits_table(settings),
        "auth": auth_table(settings),
        "http": http_table(settings),
        "storage": storage_table(settings),
        "watch": watch_table(settings),
        "leases": leases_table(settings),
        "usage": usage_table(settings),
        "backup": backup_table(settings),
    }
    try:
        config = FlagsConfig.model_validate(table)
    except ValidationError as error:
        raise ConfigError("; ".join(error_text(settings, problem) for problem in errors_of(error))) from error
    founding = founding_of(settings, resolve)
    if config.initial_cluster_state == "existing" and not has_data and len(founding.initial_members) < 2:
        raise ConfigError(
            f"{settings.source('initial-cluster-state')} is 'existing', but {settings.source('initial-cluster')} "
            "names no other member of that cluster"
        )
    warn_about_plain_text(settings, config.nodes[0])
    is_forced, log = settings.boolean("force-new-cluster"), log_plan(settings)
    return NodePlan(config, config.nodes[0], founding, data_dir_of(settings), log, is_forced, listed_urls)
