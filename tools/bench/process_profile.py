"""Prints what one request of a load costs in each process: `python -m tools.bench.process_profile "go get 1"`.

Each cell has the CPU time in µs, and in brackets how often the process got a core, from the scheduler's statistics.
Both servers run side by side, as in `tools.bench`.
"""

from collections import Counter
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Annotated, Final

import psutil
import typer

from commands.command import Command
from tools.bench.clients.api_server import start_api_server
from tools.bench.compare_servers import possible_cases, selected
from tools.bench.go_programs import default_etcd
from tools.bench.load_runners import rate_of
from tools.bench.load_table import CASES, Case
from tools.bench.target import Actd, Etcd, Target, Tls

LEADER_ACTORS: Final = ("gateway", "raft", "wal", "applier")
OTHERS: Final = "others"

app = Command("bench.process_profile")


def scheduler_counts(target: Target) -> tuple[Counter[str], Counter[str]]:
    """Return the CPU time in ns and the number of time slices, for each of `LEADER_ACTORS` and for all others."""
    leader = f"actd: {target.name_of(target.leader())} "
    time_ns: Counter[str] = Counter()
    slices: Counter[str] = Counter()
    for pid in target.pids():
        actor = psutil.Process(pid).cmdline()[0].removeprefix(leader)
        column = actor if actor in LEADER_ACTORS else OTHERS
        for file in Path(f"/proc/{pid}/task").glob("*/schedstat"):
            with suppress(OSError):  # the thread has ended
                running_ns, _, count = file.read_text().split()
                time_ns[column] += int(running_ns)
                slices[column] += int(count)
    return time_ns, slices


def cells_of(target: Target, case: Case, api_server_url: str) -> list[str]:
    """Run a case; return a cell for each of `LEADER_ACTORS`, one for the other processes, and one for their sum."""
    time_before, slices_before = scheduler_counts(target)
    rate_of(case, target, api_server_url)
    time_ns, slices = scheduler_counts(target)
    time_ns, slices = time_ns - time_before, slices - slices_before
    costs = [(time_ns[column], slices[column]) for column in (*LEADER_ACTORS, OTHERS)]
    costs.append((time_ns.total(), slices.total()))
    return [f"{ns / case.requests / 1000:,.0f} ({count / case.requests:.1f})" for ns, count in costs]


@app.command(help=__doc__)
def main(
    only: Annotated[str, typer.Argument(help="cases or loads of tools.bench, separated by commas")],
    kube_apiserver: Annotated[str, typer.Option(help="kube-apiserver binary, for the loads of Kubernetes")] = "",
    directory: Annotated[Path, typer.Option(help="directory of the data")] = Path("build/bench"),
) -> None:
    """Print a Markdown table with a row for each case."""
    names = selected(only, [case.name for case in CASES])
    cases = possible_cases([case for case in CASES if case.name in names], Tls.NONE, kube_apiserver)
    targets = Actd(directory.resolve() / "actd"), Etcd(directory.resolve() / "etcd", default_etcd())
    urls: dict[Target, str] = {}
    typer.echo(f"| load | leader's {' | '.join(LEADER_ACTORS)} | followers | actd | etcd |\n{'|---' * 8}|")
    with ExitStack() as running:
        for target in targets:
            running.enter_context(target.running())
        for case in cases:
            if case.needs_api_server and not urls:
                urls = {target: start_api_server(kube_apiserver, target) for target in targets}
            of_actd, of_etcd = (cells_of(target, case, urls.get(target, "")) for target in targets)
            typer.echo(f"| {case.name} | {' | '.join(of_actd)} | {of_etcd[-1]} |")


if __name__ == "__main__":
    app()
