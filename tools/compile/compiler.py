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
from importlib.util import find_spec
from pathlib import Path
from typing import Annotated, Any, Final

import typer

from commands.command import Command
from tools.compile.import_compiled import DIRECTORY, INTERPRETED_VARIABLE, PACKAGES, ROOT, hold, place, unused

COMPILED_MODULES: Final = {
    "actors": ("wal"),
    "actors/applier": ("actor events inbox lessor maintenance reads reports throttle"),
    "actors/gateway": ("actor loop"),
    "actors/gateway/apis": ("rpc"),
    "actors/gateway/core": (
        "admission authorization batches calls dispatcher early_replies late_answers lookups meter methods order quota "
        "reads router sharing streams watermark writes"
    ),
    "actors/gateway/services": ("lease"),
    "actors/gateway/services/kv": ("methods validation"),
    "actors/gateway/services/watch": ("delivery hub responses service"),
    "actors/gateway/transports/grpc": ("connection framing"),
    "actors/gateway/transports/http2": ("compression connection frames headers lag limits"),
    "actors/gateway/transports/listener": ("http2"),
    "actors/gateway/transports/zmq": ("client endpoint"),
    "actors/links": ("local peers poller pull push zmtp"),
    "actors/raft": ("actor effects gate members peers snapshots trace"),
    "actors/runtime": ("actor dispatch effects internal_errors loop scheduler tuning"),
    "actors/supervisor": ("link"),
    "protocol": ("codec commands packer unchecked v2 varint"),
    "raft": (
        "check_quorum configuration core election follower forwarding invariants lazy_followers leader lease_requests"
        " log membership pending_writes progress proposals quorum read_index roles snapshot state transfer"
    ),
    "storage": ("alarms dedup hash key_ranges leases"),
    "storage/engine": ("disk engine rocksdb"),
    "storage/mvcc": (
        "apply checksum compare encoding guarded_put history key_count listings postponed range reads records stamps "
        "store txn values write_batch writer"
    ),
    "storage/v2": ("apply json nodes reads records writes"),
    "storage/wal": ("format writer"),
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
    if find_spec("mypyc") is None:
        return "mypyc is not installed (bin/compile installs it)"
    compiler = (os.environ.get("CC") or sysconfig.get_config_var("CC") or "cc").split()[0]
    if shutil.which(compiler) is None:
        return f"there is no C compiler ({compiler}; Debian: apt-get install gcc)"
    header = Path(sysconfig.get_path("include")) / "Python.h"
    if not header.exists():
        return f"Python's headers are not installed ({header})"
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
    print("compiling the hot modules (once, 1 to 4 minutes) ...", file=sys.stderr)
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
