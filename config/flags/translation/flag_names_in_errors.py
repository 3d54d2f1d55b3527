"""Rewrites the errors of the configuration, so that they name flags instead of the keys of `cluster.toml`."""

import re
from typing import Final

from pydantic_core import ErrorDetails

from config.flags.given_values import Settings
from config.flags.translation.raft_and_timing_flags import RAFT_FLAGS
from config.flags.translation.tls_and_auth_flags import COMMON_TLS_FLAGS, CURVE_FLAGS, PEER_TLS_FLAGS, TLS_FLAGS
from config.setting_errors import describe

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
}
"""The flag that sets each key of the configuration."""


def error_text(settings: Settings, problem: ErrorDetails) -> str:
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
