"""A running etcd, and the nodes of actd that follow it on the same machine."""

import os
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Any

from certificate_files import HOSTS, CertificateFiles
from clusters import START_S, wait_until
from etcd_versions import INSTALLED, etcd_version
from flag_nodes import ACTD, FlagNode

import actd
from actors.tls.x509 import issue
from testing.launcher.cluster import EtcdCluster
from testing.launcher.machine import free_ports

PASSWORD = "secret"


def run_actd(*arguments: object, status: int | None = 0) -> str:
    """Return the output of a command that has ended with `status`, if one is given."""
    environment = {name: value for name, value in os.environ.items() if not name.startswith(("ETCD", "ACTD_"))}
    done = subprocess.run(
        [ACTD, *map(str, arguments)], stdin=subprocess.DEVNULL, capture_output=True, text=True, env=environment
    )
    output = done.stdout + done.stderr
    assert status in (None, done.returncode), output
    assert "Traceback" not in output, output
    return output


def await_output(text: str, *arguments: object, timeout_s: float = START_S) -> None:
    outputs: list[str] = []

    def shows() -> bool:
        outputs.append(run_actd(*arguments, status=None))
        return text in outputs[-1]

    wait_until(shows, timeout_s, lambda: f"`{text}` in {outputs[-1]}")


def takes_writes(client: actd.Client) -> bool:
    with suppress(actd.ActdError):
        return bool(client.put("probe", "", timeout_s=2))
    return False


class MigrationSite:
    """Both sides have `size` members, and actd's inherit etcd's client ports. `is_secure` adds TLS and users."""

    def __init__(self, stack: ExitStack, directory: Path, version: str, size: int, *, is_secure: bool) -> None:
        self._stack, self.directory, self.version = stack, directory, etcd_version(version)
        self._scheme = scheme = "https" if is_secure else "http"
        self.credentials: dict[str, str] = {}
        """Those of root, as arguments of a client."""
        self._peer_tls: dict[str, object] = {}
        flags: dict[str, object] = {"election-timeout": 2000}
        flags["experimental-" * (version in (INSTALLED, "3.5")) + "watch-progress-notify-interval"] = "5s"  # as kubeadm
        if is_secure:
            files = CertificateFiles(directory / "certificates")
            cert, key = files.write("root", issue(files.ca, "root", HOSTS, 10, server=True, client=True))
            self.credentials = {"ca": str(files.ca_file), "cert": str(cert), "key": str(key)}
            tls = {"trusted-ca-file": files.ca_file, "cert-file": cert, "key-file": key}
            self._peer_tls = {f"peer-{name}": file for name, file in tls.items()}
            flags |= {**tls, **self._peer_tls, "client-cert-auth": "true", "peer-client-cert-auth": "true"}
        self.etcd = EtcdCluster(directory / "etcd", [self.version.server], size, flags | {"snapshot-count": 1000})
        self.actd = EtcdCluster(directory / "actd", [str(ACTD)], size, flags | {"initial-cluster-state": "existing"})
        for cluster in (self.etcd, self.actd):
            stack.callback(cluster.close)
            for own in cluster.flags.values():
                own.update({name: str(value).replace("http:", f"{scheme}:") for name, value in own.items()})
        for name, url in zip(self.actd.names, self.urls(self.etcd), strict=True):
            self.actd.flags[name]["inherited-client-urls"] = url
        self.data = self.actd.data / "n1"
        self.learner_url = f"{scheme}://127.0.0.1:{free_ports(1)[0]}"
        self.old, self.new = self.client(self.etcd), self.client(self.actd)

    def urls(self, cluster: EtcdCluster) -> list[str]:
        return [f"{self._scheme}://{cluster.client_address(name)}" for name in cluster.names]

    def client(self, cluster: EtcdCluster, **options: Any) -> actd.Client:
        options = {**self.credentials, "timeout_s": START_S, **options}
        return self._stack.enter_context(actd.Client(self.urls(cluster), discover=False, **options))

    def start_etcd(self) -> None:
        self.etcd.launch_separately()
        wait_until(lambda: all(each.name for each in self.old.members()), START_S, "etcd has started")
        if self.credentials:
            auth = self.old.auth
            for name in ("root", "shop"):
                auth.role_add(name)
                auth.user_add(name, PASSWORD)
                auth.user_grant_role(name, name)
            auth.role_grant_prefix("shop", "readwrite", "shop/")
            auth.enable()

    def outrun_log(self) -> None:
        """Write so much that etcd drops the entries before."""
        with self.old.pipeline(max_open_calls=200) as pipeline:
            for number in range(6500):
                pipeline.put(f"filler/{number % 100}", str(number))

    def start_arguments(self, name: str = "n1", *more: str) -> list[str]:
        options = [f"--{'cacert' if each == 'ca' else each}={file}" for each, file in self.credentials.items()]
        options += [f"--{each}={file}" for each, file in self._peer_tls.items()]
        flags = [f"--{each}={value}" for each, value in self.actd.flags[name].items()]
        own = [",".join(self.urls(self.etcd)), f"--learner-url={self.learner_url}"]
        return ["migrate", "start", *own, *options, *more, "--", *flags]

    def follow(self) -> str:
        """Run `actd migrate start` and all nodes; return its output when nothing blocks the switch."""
        output = run_actd(*self.start_arguments("n1", "--yes", "--no-run"))
        self.actd.launch_separately()
        self.await_status()
        return output

    def migrate(self, command: str, *options: object, status: int | None = 0) -> str:
        return run_actd("migrate", command, self.data, *options, status=status)

    def await_status(self, text: str = "Next: actd migrate switch", timeout_s: float = START_S) -> None:
        await_output(text, "migrate", "status", self.data, timeout_s=timeout_s)

    def spawn(self, *arguments: object) -> FlagNode:
        """Start a command of actd, and do not wait for it."""
        command = FlagNode(self.directory, "command", [*map(str, arguments)])
        self._stack.callback(command.close)
        command.start()
        return command

    def stop_option(self, signal: str = "KILL") -> str:
        pids = [self.etcd.launcher_of(name).pid for name in self.etcd.names if self.etcd.running(name)]
        return f"--stop=kill -{signal} {' '.join(map(str, pids))}"

    def go_back(self) -> str:
        """Run `actd migrate back`, and do what it says."""
        output = self.migrate("back", "--to", self.directory / "back", "--etcdutl", self.version.restores, "--yes")
        assert not takes_writes(self.new)
        self.actd.kill_everything()
        for name in self.etcd.names:
            self.etcd.flags[name]["data-dir"] = self.directory / "back" / name
        self.etcd.launch_separately()
        self.old = self.client(self.etcd)
        return output


@contextmanager
def running_etcd(directory: Path, version: str, size: int = 1, *, is_secure: bool = False) -> Iterator[MigrationSite]:
    with ExitStack() as stack:
        site = MigrationSite(stack, directory, version, size, is_secure=is_secure)
        try:
            site.start_etcd()
            yield site
        except BaseException:
            for cluster in (site.etcd, site.actd):
                for name, log in cluster.logs().items():
                    print(cluster.directory.name, name, log[-3000:])
            raise
