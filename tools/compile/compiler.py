"""Compiles the hot modules with mypyc: `python -m tools.compile`. Needs a C compiler and Python's header files.

The result is in `build/compiled/`, in a directory named after a hash of the sources. `tools.launch`, `tools.simulate`
and `actd` use it if the hash matches; otherwise they run the sources, with the same behaviour but slower.

The semantics of compiled code differ from Python's in three cases, which the sources must avoid:
- After `self.x = None; self.change()` the compiled code still assumes that `self.x` is None. The compiler refuses such
  code.
- A generator expression becomes a complete list. The compiler refuses this too.
- Tuples have no identity. Do not use `id()` and `is` with them.
"""

import os
import re
import shutil
import subprocess
import sys
import sysconfig
import tempfile
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Annotated, Any, Final

import typer

from tools.command import Command
from tools.compile.import_compiled import DIRECTORY, INTERPRETED_VARIABLE, PACKAGES, ROOT, hold, place, unused

COMPILED_MODULES: Final = {
    "actors/applier": (
        "applier_actor event_publisher keep_alive_and_ttl_requests "
        "lease_expiry_and_checkpoints hash_check_steps read_queue reports_to_raft_and_gateways"
    ),
    "actors/gateway": "actor gateway_loop open_streams",
    "actors/gateway/auth": "identity_from_credentials",
    "actors/gateway/core": (
        "batches calls dispatcher early_replies late_answers methods quota reads router scheduler watermark writes"
    ),
    "actors/gateway/grpc": "grpc_connection grpc_headers_and_framing method_metrics",
    "actors/gateway/http2": "connection frames header_validation hpack size_and_flood_limits",
    "actors/gateway/listener": "http2_buffers_and_stalls",
    "actors/gateway/services": "lease",
    "actors/gateway/services/kv": "methods validation",
    "actors/gateway/sharing": "holder limit queue",
    "actors/gateway/validation": "require_leader",
    "actors/gateway/watch": (
        "delivery delivery_and_catch_up periodic_progress_notifications watch_responses watch_service"
    ),
    "actors/gateway/zmq": "zmq_clients zmq_endpoint",
    "actors/links": (
        "local_links packets peer_links peer_listener pull_socket push_socket send_window socket_poller zmtp"
    ),
    "actors/raft": (
        "actor_effects member_requests_and_joins fitness_to_lead raft_actor raft_trace snapshot_scheduling "
        "forwarded_batch_checks log_replay peer_addresses stop_after_removal"
    ),
    "actors/runtime": (
        "actor_interface actor_loop actor_metrics base_actor_loop dispatch effects internal_errors memory_trimming"
    ),
    "actors/supervisor": "progress_counters",
    "actors/wal": "wal_actor",
    "protocol": "codec msgpack_packer unchecked_messages varint",
    "protocol/log_entries": "command_batch plain_put_parser",
    "protocol/v2": "v2_command v2_path_rules",
    "raft": (
        "check_quorum core election follower follower_progress forwarding invariants lazy_followers leader "
        "leader_state leadership_transfer member_state peer_message_checks quorum_arithmetic role_transition_table"
    ),
    "raft/client_requests": "forwarded_lease_requests proposals_and_forwarding read_index",
    "raft/log": "log_cuts raft_log pending_writes snapshot_install",
    "raft/membership": (
        "configuration configuration_changes learner_promotion logged_configurations membership_change_queue "
        "membership_rules"
    ),
    "storage": "key_range_index",
    "storage/cluster_state": "alarms_and_refusals batch_deduplication lease_store",
    "storage/engine": "disk_interface duration_metrics engine_interface posix_disk rocksdb_engine slice_budget",
    "storage/mvcc": (
        "apply_commands early_put_replies watch_event_history key_count key_writer mvcc_store postponed "
        "puts_and_deletions record_format response_encoding unwritten_changes"
    ),
    "storage/mvcc/txns": "compares_in_one_pass kubernetes_guarded_put txn_execution txn_compares",
    "storage/mvcc/reads": "lease_list_response range_read range_stream_page read_dispatch",
    "storage/v2": "v2_dispatch v2_index v2_json v2_reads v2_node_lookup v2_record_format v2_writes",
    "storage/wal": "wal_format wal_writer_and_repair",
}
"""The modules on the path of puts, ranges, keep-alives and watch events, and of v2 requests in the store.

Other modules are fast enough, or cannot be compiled, such as pydantic models and asynchronous generators.
"""
OPTIMIZATION: Final = "2"
_STRUCT_READ: Final = re.compile(r"\b(cpy_r_r\d+) = \(\(\w+Object \*\)cpy_r_\w+\)->_(\w+);")
_NONE_WANTED: Final = re.compile(r'CPy_TypeError\("None", (cpy_r_r\d+)\)')
_FUNCTION: Final = re.compile(r"^\w[\w *]*\bCPyDef_(\w+)\(")
_EAGER: Final = re.compile(r"^(\S+:\d+): .*generator comprehension as list", re.MULTILINE)
LINES_BACK_MAX: Final = 40
"""Maximum number of lines between the read of a value and its failed check."""

app = Command("compile")


def missing_requirement() -> str | None:
    """Return the reason why compiling is not possible, or None."""
    compiler = (os.environ.get("CC") or sysconfig.get_config_var("CC") or "cc").split()[0]
    if shutil.which(compiler) is None:
        return f"there is no C compiler ({compiler}; Debian: apt-get install gcc)"
    header = Path(sysconfig.get_path("include")) / "Python.h"
    if not header.exists():
        return f"Python's headers are not installed ({header}; Debian: apt-get install python3-dev)"
    return None


def stale_none_checks(code: str) -> Iterator[str]:
    """Yield the functions of a C module that assume an attribute to be None after a call that may have changed it."""
    lines = code.split("\n")
    function = ""
    for number, line in enumerate(lines):
        if begun := _FUNCTION.match(line):
            function = begun[1]
        wanted = _NONE_WANTED.search(line)
        for before in reversed(lines[max(0, number - LINES_BACK_MAX) : number]) if wanted else ():
            if wanted and before.lstrip().startswith(f"{wanted[1]} = "):
                if read := _STRUCT_READ.search(before):
                    yield f"{function}: {read[2]}"
                break


def eager_generators(output: str) -> list[str]:
    """Return the positions of generator expressions that became lists, from the compiler's output."""
    return _EAGER.findall(output)


def _make(directory: Path) -> None:
    """Compile in `directory`. Runs in its own process, because it changes the working directory."""
    from mypyc.build import mypycify
    from setuptools import Distribution
    from setuptools.command.build_ext import build_ext

    class ParallelBuild(build_ext):
        """Compiles the C files of an extension in parallel."""

        def build_extension(self, ext: Any) -> None:
            """Compile and link an extension."""

            def compile_one(source: str) -> list[str]:
                made: list[str] = self.compiler.compile(
                    [source],
                    output_dir=self.build_temp,
                    include_dirs=ext.include_dirs,
                    extra_postargs=ext.extra_compile_args,
                    depends=ext.depends,
                )
                return made

            largest_first = sorted(ext.sources, key=lambda source: -Path(source).stat().st_size)
            with ThreadPoolExecutor(len(os.sched_getaffinity(0))) as pool:
                ext.extra_objects = [made for each in pool.map(compile_one, largest_first) for made in each]
            ext.sources = []
            super().build_extension(ext)

    os.chdir(directory)
    files = [f"{package}/{name}.py" for package, names in COMPILED_MODULES.items() for name in names.split()]
    extensions = mypycify(files, opt_level=OPTIMIZATION, debug_level="0", multi_file=True, verbose=False)
    wrong = [
        found for path in sorted((directory / "build").glob("*.c")) for found in stale_none_checks(path.read_text())
    ]
    if wrong:
        sys.exit(
            "these functions assume an attribute to be None after a call that may have changed it: " + "; ".join(wrong)
        )
    command: Any = ParallelBuild(Distribution({"name": "actd", "ext_modules": extensions, "packages": []}))
    command.inplace = True
    command.parallel = len(os.sched_getaffinity(0))  # each module has a small extension besides the shared one
    command.ensure_finalized()
    command.run()
    shutil.rmtree(directory / "build")


@app.command(help=__doc__)
def main(
    if_possible: Annotated[
        bool,
        typer.Option("--if-possible", help="if compiling is not possible, print the reason and exit with status 0"),
    ] = False,
    within: Annotated[Path | None, typer.Option(hidden=True, help="internal: compile in this directory")] = None,
) -> None:
    """Compile the hot modules, unless they are up to date."""
    if within is not None:
        _make(within)
        return
    target = place()
    if target.is_dir():
        return
    why_not = f"{INTERPRETED_VARIABLE} is set" if INTERPRETED_VARIABLE in os.environ else missing_requirement()
    if why_not is None:
        why_not = compile_into(target)
    if why_not is not None:
        print(f"actd runs without compiled modules, at about 75 % of its speed: {why_not}", file=sys.stderr)
        raise typer.Exit(0 if if_possible else 1)


def compile_into(target: Path) -> str | None:
    """Create `target` and delete the directories of older sources. Return an error message, or None."""
    print("compiling the hot modules (once, 1 to 2 minutes) ...", file=sys.stderr)
    began = time.monotonic()
    DIRECTORY.mkdir(parents=True, exist_ok=True)
    directory = Path(tempfile.mkdtemp(prefix="making-", dir=DIRECTORY))
    directory.chmod(0o755)  # `mkdtemp` makes it private, but a service may run this checkout as another user
    hold(directory)
    try:
        for package in PACKAGES:
            shutil.copytree(ROOT / package, directory / package, ignore=shutil.ignore_patterns("__pycache__"))
        shutil.copy(ROOT / "pyproject.toml", directory)
        environment = {**os.environ, "PYTHONPATH": str(ROOT)}
        command = [sys.executable, "-m", "tools.compile", "--within", str(directory)]
        done = subprocess.run(command, cwd=ROOT, env=environment, capture_output=True, text=True, check=False)
        output = done.stdout + done.stderr
        if done.returncode:
            return "compiling failed:\n" + "\n".join(output.splitlines()[-30:])
        if eager := eager_generators(output):
            return f"these generator expressions become lists: {', '.join(eager)}; use a list, a function or `map`"
        for old in DIRECTORY.iterdir():
            if old not in (directory, target) and unused(old):
                shutil.rmtree(old, ignore_errors=True)
        if not target.is_dir():
            directory.rename(target)
    finally:
        shutil.rmtree(directory, ignore_errors=True)
    print(f"compiled in {time.monotonic() - began:.0f} s", file=sys.stderr)
    return None


if __name__ == "__main__":
    app()
