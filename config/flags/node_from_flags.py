"""Translates flag settings into the configuration, initial members, data directory and logging of a node.

Invariant: this module or the modules it calls read every flag that is `SUPPORTED`. If the configuration refuses a
value, the error names the flag.
"""

import os.path
import re
from pathlib import Path
from typing import Any, Final, NamedTuple

from pydantic import ValidationError
from pydantic_core import ErrorDetails

from config.cipher_suites import BROKEN_SUITES
from config.cluster_settings import ClusterConfig
from config.flags import go_values
from config.flags.feature_gate_flag import check_feature_gates
from config.flags.flag import Kind
from config.flags.flag_table import FLAGS
from config.flags.initial_cluster import Resolve, advertised_peer_urls, founding_of
from config.flags.log_settings import LogPlan, log_plan
from config.flags.precedence import Settings, check_support
from config.node_settings import NodeConfig
from config.setting_errors import describe, errors_of
from protocol.errors import ConfigError
from protocol.node_identity import InitialCluster
from protocol.urls import Address, parse_listen_url, parse_url

NO_ZMQ_LISTENER: Final = "none"
REQUEST_BYTES_MAX: Final = 32 << 20
STREAMS_MAX: Final = 4_294_967_295
"""etcd's default, which means no limit. actd then uses its own default."""
ELECTION_TIMEOUT_MS_MAX: Final = 50_000
BCRYPT_COSTS: Final = range(4, 32)
NO_LIMIT: Final = 1 << 62
RAFT_FLAGS: Final = {
    "heartbeat_interval_ms": "heartbeat-interval",
    "election_timeout_ms": "election-timeout",
    "max_learners": "max-learners",
    "snapshot_count": "snapshot-count",
    "snapshot_catchup_entries": "snapshot-catchup-entries",
}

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
FLAG_PHRASES: Final = {
    "client_transport_security has no certificate": "there is no --cert-file and no --auto-tls",
    "peer_transport_security has no certificate": "there is no --peer-cert-file and no --peer-auto-tls",
}
"""Phrases in the error messages of the configuration, and their replacement if flags are used."""

FLAG_OF_KEY: Final = {
    **{f"raft.{key}": flag for key, flag in RAFT_FLAGS.items()},
    "limits.max_txn_ops": "max-txn-ops",
    "limits.max_request_bytes": "max-request-bytes",
    "limits.max_concurrent_streams": "max-concurrent-streams",
    "limits.keepalive_idle_ms": "grpc-keepalive-interval",
    "limits.keepalive_timeout_ms": "grpc-keepalive-timeout",
    "compaction.auto_retention_ms": "auto-compaction-retention",
    "compaction.auto_retention_revisions": "auto-compaction-retention",
    "storage.quota_bytes": "quota-backend-bytes",
    "storage.hash_check_interval_ms": "corrupt-check-time",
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
    "nodes.0.name": "name",
    "nodes.0.zmq": "listen-zmq-urls",
    "nodes.0.listen_client_urls": "listen-client-urls",
    "nodes.0.listen_peer_urls": "listen-peer-urls",
    "nodes.0.listen_metrics_urls": "listen-metrics-urls",
    "nodes.0.advertise_client_urls": "advertise-client-urls",
    "nodes.0.advertise_peer_urls": "initial-advertise-peer-urls",
    "token": "initial-cluster-token",
    "gateways": "gateways",
}
"""The flag that sets each key of the configuration."""


class NodePlan(NamedTuple):
    """Everything needed to start a node."""

    config: ClusterConfig
    node: NodeConfig
    founding: InitialCluster
    data_dir: Path
    log: LogPlan
    force_new_cluster: bool


def data_dir_of(settings: Settings) -> Path:
    """Return the absolute path of this node's data directory."""
    given = settings.given.get("data-dir") or f"{settings.text('name')}.etcd"
    return Path(os.path.abspath(given))  # noqa: PTH100 - does not follow links, unlike Path.resolve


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
    _check_relations(settings)
    check_feature_gates(settings)
    name, urls = settings.text("name"), advertised_peer_urls(settings)
    if has_data and "initial-cluster" in settings.given:
        # The stored identity is used. `founding_of` only needs an initial cluster that contains this node.
        settings.warn("the data directory has a member's data, so the initial flags have no effect")
        settings.given["initial-cluster"] = ",".join(f"{name}={url}" for url in urls)
    table: dict[str, Any] = {
        "token": settings.text("initial-cluster-token"),
        "initial_cluster_state": settings.text("initial-cluster-state"),
        "gateways": settings.number("gateways"),
        "nodes": [_node_table(settings)],
        "raft": _raft_table(settings),
        "compaction": _compaction_table(settings),
        "limits": _limits_table(settings),
        "auth": _auth_table(settings),
        "http": {
            "allowed_origins": _allowed(settings, "cors"),
            "allowed_hosts": _allowed(settings, "host-whitelist"),
            "json_gateway": settings.boolean("enable-grpc-gateway"),
            "v2_api": settings.boolean("enable-v2"),
            "v2_key_space": settings.text("experimental-enable-v2v3").strip("/"),
        },
    }
    table["storage"] = _storage_table(settings)
    if (interval_ms := settings.milliseconds("watch-progress-notify-interval")) > 0:  # else the default, as in etcd
        table["watch"] = {
            "progress_notify_interval_ms": _adjusted(settings, "watch-progress-notify-interval", interval_ms, 100)
        }
    election = settings.number("election-timeout")
    if 4 * election > 60_000:
        # The configuration requires a checkpoint interval of at least 4 election timeouts; the default is 60 s.
        table["leases"] = {"checkpoint_interval_ms": 4 * election}
    try:
        config = ClusterConfig.model_validate(table)
    except ValidationError as error:
        raise ConfigError("; ".join(_error_text(settings, problem) for problem in errors_of(error))) from error
    founding = founding_of(settings, resolve)
    if config.initial_cluster_state == "existing" and not has_data and len(founding.initial_members) < 2:
        raise ConfigError(
            f"{settings.source('initial-cluster-state')} is 'existing', but {settings.source('initial-cluster')} "
            "names no other member of that cluster"
        )
    _warn_about_plain_text(settings, config.nodes[0])
    force_new_cluster = settings.boolean("force-new-cluster")
    return NodePlan(config, config.nodes[0], founding, data_dir_of(settings), log_plan(settings), force_new_cluster)


def _warn_about_plain_text(settings: Settings, node: NodeConfig) -> None:
    exposed = [address.text for _, address in node.plain_text_listeners()]
    if exposed and not settings.boolean("allow-insecure-listen"):
        settings.warn(
            "traffic is not encrypted: everybody in the network can read and write all data",
            listening_on=exposed,
            remedy="use https:// URLs with certificates, or give --allow-insecure-listen if this is intended",
        )


def _check_relations(settings: Settings) -> None:
    """Refuse what etcd refuses, with etcd's error texts."""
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
    if "listen-client-urls" in settings.given and "advertise-client-urls" not in settings.given:
        raise ConfigError("--advertise-client-urls is required when --listen-client-urls is set explicitly")


def _adjusted(settings: Settings, name: str, value: int, lowest: int, highest: int = NO_LIMIT) -> int:
    """Return the supported value next to `value`, with a warning if it is another one."""
    used = min(max(value, lowest), highest)
    if used != value:
        settings.warn("flag has an unsupported value", flag=settings.source(name), value=value, used=used)
    return used


def _raft_table(settings: Settings) -> dict[str, int | bool]:
    table = {key: settings.number(flag) for key, flag in RAFT_FLAGS.items() if flag in settings.given}
    if not table.get("snapshot_count", 1):
        del table["snapshot_count"]  # 0 means the default, as in etcd
    if "max_learners" in table:
        table["max_learners"] = _adjusted(settings, "max-learners", table["max_learners"], 0)
    return {**table, "strict_reconfig_check": settings.boolean("strict-reconfig-check")}


def _limits_table(settings: Settings) -> dict[str, int]:
    """Return the limits. A limit of 0 streams or a timeout of 0 means the default, as in etcd."""
    table = {"max_txn_ops": settings.number("max-txn-ops")}
    table["max_request_bytes"] = _adjusted(
        settings, "max-request-bytes", settings.number("max-request-bytes"), 1024, REQUEST_BYTES_MAX
    )
    if settings.number("max-concurrent-streams") not in (0, STREAMS_MAX):
        table["max_concurrent_streams"] = settings.number("max-concurrent-streams")
    table["keepalive_idle_ms"] = max(0, settings.milliseconds("grpc-keepalive-interval"))
    if timeout_ms := settings.milliseconds("grpc-keepalive-timeout"):
        table["keepalive_timeout_ms"] = _adjusted(settings, "grpc-keepalive-timeout", timeout_ms, 1000)
    return table


def _auth_table(settings: Settings) -> dict[str, Any]:
    table: dict[str, Any] = {"token": settings.text("auth-token")}
    cost = settings.number("bcrypt-cost")
    if cost in BCRYPT_COSTS:
        table["bcrypt_cost"] = cost
    else:
        settings.warn("flag has no effect", flag=settings.source("bcrypt-cost"), value=cost, reason="not 4 to 31")
    if settings.number("auth-token-ttl"):  # 0 means the default, as in etcd
        table["token_ttl_s"] = settings.number("auth-token-ttl")
    return table


def _storage_table(settings: Settings) -> dict[str, int]:
    """Return the quota and the interval of hash checks, unless they have etcd's defaults."""
    table = {}
    if settings.is_non_default("quota-backend-bytes"):
        table["quota_bytes"] = max(0, settings.number("quota-backend-bytes"))
    if (
        settings.is_non_default("corrupt-check-time")
        and (interval_ms := settings.milliseconds("corrupt-check-time")) > 0
    ):
        table["hash_check_interval_ms"] = interval_ms
    return table


def _compaction_table(settings: Settings) -> dict[str, Any]:
    """Return the settings for automatic compaction. As in etcd, a number without a unit means hours."""
    mode, retention = settings.text("auto-compaction-mode"), settings.text("auto-compaction-retention")
    source = f"{settings.source('auto-compaction-retention')}={retention}"
    plain = retention.isascii() and retention.isdigit()
    if retention in ("", "0"):
        return {}
    if mode == "revision" and plain:
        return {"auto_mode": mode, "auto_retention_revisions": int(retention)} if int(retention) else {}
    try:
        kept_ms = int(retention) * 3_600_000 if plain else go_values.nanoseconds(retention) // 1_000_000
    except ValueError:
        raise ConfigError(f"{source}: must be a duration such as 30m, or a number of hours") from None
    if kept_ms < 0:
        raise ConfigError(f"{source}: must not be negative")
    if mode == "revision":
        # etcd keeps as many revisions as the duration has nanoseconds, so it never compacts.
        settings.warn("flag has no effect", flag=source, reason="the mode revision needs a number of revisions")
        return {}
    return {"auto_mode": mode, "auto_retention_ms": kept_ms} if kept_ms else {}


def _allowed(settings: Settings, name: str) -> tuple[str, ...]:
    parts = settings.parts(name)
    return ("*",) if "*" in parts else parts or ("*",)


def _urls(settings: Settings, name: str, *, listening: bool) -> list[Address]:
    addresses = []
    for url in settings.parts(name):
        try:
            addresses.append(parse_listen_url(url) if listening else parse_url(url))
        except ValueError as error:
            raise ConfigError(f"{settings.source(name)}: {error}") from None
    return addresses


def _node_table(settings: Settings) -> dict[str, Any]:
    client, peer, metrics = (
        _urls(settings, f"listen-{side}-urls", listening=True) for side in ("client", "peer", "metrics")
    )
    client += [each for each in _urls(settings, "listen-client-http-urls", listening=True) if each not in client]
    for name in ("listen-client-urls", "listen-peer-urls", "initial-advertise-peer-urls"):
        if not settings.parts(name):
            raise ConfigError(f"{settings.source(name)}: no valid URLs given")
    serves_https = any(address.secure for address in client + metrics)
    if not serves_https and not any(address.secure for address in peer):
        for name in filter(settings.is_non_default, COMMON_TLS_FLAGS.values()):
            settings.warn("flag has no effect", flag=settings.source(name), reason="no URL is https://")
    if broken := sorted(BROKEN_SUITES.intersection(settings.parts("cipher-suites"))):
        settings.warn("insecure cipher suites are not used", flag=settings.source("cipher-suites"), suites=broken)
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
        "client_transport_security": _client_tls_table(settings, serves_https=serves_https),
        "peer_transport_security": _peer_tls_table(settings, peer),
        "curve": {key: settings.text(flag) for key, flag in CURVE_FLAGS.items()},
    }


def _peer_tls_table(settings: Settings, listeners: list[Address]) -> dict[str, Any]:
    """Return the settings for TLS between members. As in etcd, a certificate is also for the https URLs of others."""
    table = _tls_table(settings, PEER_TLS_FLAGS)
    if any(address.secure for address in listeners):
        return table
    reason = "the peer URLs are http, so members do not use certificates"
    for name in filter(settings.is_non_default, PEER_TLS_FLAGS.values()):
        settings.warn("flag has no effect", flag=settings.source(name), reason=reason)
    return table if table["cert_file"] or table["auto_tls"] else {}


def _client_tls_table(settings: Settings, *, serves_https: bool) -> dict[str, Any]:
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


def _error_text(settings: Settings, problem: ErrorDetails) -> str:
    """Return a message with the flag and the problem."""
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
    return f"{settings.source(flag)}={settings.text(flag)}: {text}"
