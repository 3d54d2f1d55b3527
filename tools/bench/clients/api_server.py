"""A Kubernetes API server that stores its objects in a measured cluster."""

import ssl
import time
import urllib.request
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Final

from testing.launcher.machine import free_ports
from testing.launcher.process import WAIT_S
from tools.bench.clients.grpc_load import BenchFailed
from tools.bench.target import Target

TOKEN: Final = "bench"  # noqa: S105 - `go_client/kubernetes_loads.go` sends it


def start_api_server(program: str, target: Target) -> str:
    """Start kube-apiserver with all members as its endpoints, and return its URL. It stops with `target`.

    Raises:
        BenchFailed: it does not become ready.
    """
    store = {"etcd-servers": ",".join(f"http://{client}" for client in target.clients)}
    return run_api_server(lambda flags: target.spawn([program, *flags]), store, *target.certificate_files())


def run_api_server(
    spawn: Callable[[list[str]], object], more_flags: dict[str, str], certificate: Path, key: Path
) -> str:
    """As `start_api_server`, for any store. `spawn` gets the flags, and `certificate` is self-signed."""
    (port,) = free_ports(1)
    tokens = key.with_name("tokens.csv")
    tokens.write_text(f"{TOKEN},bench,bench,system:masters\n")
    flags = {
        **more_flags,
        "bind-address": "127.0.0.1",
        "secure-port": port,
        "advertise-address": "127.0.0.1",
        "endpoint-reconciler-type": "none",
        "tls-cert-file": certificate,
        "tls-private-key-file": key,
        "token-auth-file": tokens,
        "service-account-issuer": "bench",
        "service-account-key-file": certificate,
        "service-account-signing-key-file": key,
        "service-cluster-ip-range": "10.96.0.0/16",
    }
    spawn([f"--{name}={value}" for name, value in flags.items()])
    url = f"https://127.0.0.1:{port}"
    context = ssl.create_default_context(cafile=certificate)
    ready = urllib.request.Request(f"{url}/readyz", headers={"Authorization": f"Bearer {TOKEN}"})  # noqa: S310
    until = time.monotonic() + WAIT_S
    while time.monotonic() < until:
        with suppress(OSError), urllib.request.urlopen(ready, timeout=5, context=context):  # noqa: S310
            return url
        time.sleep(0.2)
    raise BenchFailed(f"the API server is not ready; see {key.parent}")
