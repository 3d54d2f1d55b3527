"""Service discovery: nginx distributes requests to all instances of a service that are running now.

    python examples/service_discovery.py balance web --listen 127.0.0.1:8080
    python examples/service_discovery.py register web 127.0.0.1:8001 -- python -m http.server 8001 --bind 127.0.0.1

`register` runs a program, and registers its address while it accepts connections. The key has a lease, so it disappears
if this machine fails. `balance` runs nginx with the registered addresses, and reloads it after each change.
"""

import argparse
import contextlib
import re
import signal
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterable, Sequence
from pathlib import Path

from actd import Client, Unavailable

TTL_S = 10
"""Time after which an instance disappears if its machine fails."""
CHECK_INTERVAL_S = 0.5
ADDRESS = re.compile(r"[\w.-]+:\d+")
"""Other values are ignored: they would become part of nginx's configuration."""
CONFIGURATION = """\
daemon off;
pid nginx.pid;
events {{}}
http {{
    access_log off;
    client_body_temp_path body;
    proxy_temp_path proxy;
    fastcgi_temp_path fastcgi;
    uwsgi_temp_path uwsgi;
    scgi_temp_path scgi;
    {upstream}
    server {{
        listen {listen};
        location / {{ {action} }}
    }}
}}
"""


def configuration(addresses: Iterable[str], listen: str) -> str:
    """Return nginx's configuration. Without addresses, nginx answers with status 503."""
    servers = "".join(f"server {address}; " for address in addresses)
    upstream = f"upstream instances {{ {servers}}}" if servers else ""
    return CONFIGURATION.format(
        upstream=upstream, listen=listen, action="proxy_pass http://instances;" if servers else "return 503;"
    )


def start_nginx(directory: Path) -> subprocess.Popen[bytes]:
    """Start nginx with `nginx.conf` in `directory`. Return when it accepts signals."""
    nginx = subprocess.Popen(["nginx", "-p", directory, "-c", "nginx.conf", "-e", "stderr"])
    while not (directory / "nginx.pid").exists():
        if nginx.poll() is not None:
            sys.exit("nginx has not started")
        time.sleep(0.01)
    return nginx


def balance(client: Client, service: str, listen: str) -> None:
    """Run nginx on the address `listen` for all instances of `service`."""
    nginx = None
    with tempfile.TemporaryDirectory() as directory, client.cache(f"services/{service}/") as instances:
        Path(directory).chmod(0o711)  # if nginx is started by root, its workers have another user
        try:
            for pairs in instances.snapshots():
                addresses = [pair.text for pair in pairs.values() if ADDRESS.fullmatch(pair.text)]
                Path(directory, "nginx.conf").write_text(configuration(addresses, listen))
                if nginx is None:
                    nginx = start_nginx(Path(directory))
                else:
                    nginx.send_signal(signal.SIGHUP)
                print(f"{service}:", *addresses or ["no instances"], flush=True)
        finally:
            if nginx is not None:
                nginx.terminate()
                nginx.wait()


def accepts_connections(address: str) -> bool:
    """Return whether a program listens on `address`."""
    host, _, port = address.rpartition(":")
    with contextlib.suppress(OSError), socket.create_connection((host, int(port)), timeout=1):
        return True
    return False


def register(client: Client, service: str, address: str, command: Sequence[str]) -> int:
    """Run `command`, and register `address` while it accepts connections. Return the exit status."""
    with subprocess.Popen(command) as process:
        for number in (signal.SIGINT, signal.SIGTERM):
            signal.signal(number, lambda *_: process.terminate())
        while process.poll() is None:
            if not accepts_connections(address):
                time.sleep(CHECK_INTERVAL_S)
                continue
            try:
                with client.lease(TTL_S) as lease:
                    client.put(f"services/{service}/{address}", address, lease=lease)
                    while process.poll() is None and accepts_connections(address):
                        if lease.lost.wait(CHECK_INTERVAL_S):
                            break  # the cluster was unavailable for too long: register again
            except Unavailable as error:
                print(f"{address} is not registered: {error}", file=sys.stderr)
        return process.returncode


def main() -> None:
    """Run the command line."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    commands = parser.add_subparsers(dest="action", required=True)
    balancer = commands.add_parser("balance", help="run nginx for a service")
    balancer.add_argument("service")
    balancer.add_argument("--listen", default="127.0.0.1:8080")
    instance = commands.add_parser("register", help="run an instance of a service")
    instance.add_argument("service")
    instance.add_argument("address", help="HOST:PORT on which the program listens")
    instance.add_argument("command", nargs="+", help="the program and its arguments, after --")
    arguments = parser.parse_args()
    with Client() as client:
        if arguments.action == "register":
            sys.exit(register(client, arguments.service, arguments.address, arguments.command))
        signal.signal(signal.SIGTERM, lambda *_: sys.exit())
        with contextlib.suppress(KeyboardInterrupt):
            balance(client, arguments.service, arguments.listen)


if __name__ == "__main__":
    main()
