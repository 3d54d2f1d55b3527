"""Translates the flags for HTTP (CORS, allowed hosts, the JSON gateway, the v2 API) and for the progress of watches."""

from typing import Any

from config.flags.given_values import Settings, adjusted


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
