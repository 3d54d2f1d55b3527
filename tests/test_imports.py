"""Packages import only the packages below them, and only a few modules do IO."""

import ast
from functools import cache
from pathlib import Path

ROOT = Path(__file__).parent.parent
BASE = ("protocol", "config", "storage", "backup")
ALLOWED = {
    "protocol": (),
    "raft": ("protocol",),
    "config": ("protocol", "raft"),
    "storage": ("protocol", "config"),
    "backup": ("protocol", "config", "storage"),
    "actors": (*BASE, "raft"),
    "actors.gateway": (*BASE, "actors"),
    "actd": ("protocol",),
    "dashboard": ("protocol", "actd"),
    "testing.browser": (),
    "testing.bursts": ("protocol",),
    "testing.small_limits": (),
    "testing.launcher": (),
    "testing.checker": ("protocol",),
    "testing.injected_error": (),
    "testing.simulator": (*BASE, "raft", "actors", "actors.gateway", "testing.checker", "testing.injected_error",
                          "testing.bursts"),
    "testing.chaos": (*BASE, "actors", "actors.gateway", "actd", "testing.checker", "testing.injected_error",
                      "testing.bursts", "testing.small_limits", "testing.launcher"),
    "testing.fuzz": (*BASE, "actors", "actors.gateway", "actd", "testing.simulator"),
    "commands": (*BASE, "raft", "actors", "actors.gateway", "actd", "dashboard"),
    "actd_server": ("actd", "commands", "testing.launcher"),
    "tools": (*BASE, "raft", "actors", "actors.gateway", "actd", "commands", "dashboard", "testing.checker",
              "testing.simulator", "testing.chaos", "testing.fuzz", "testing.browser", "testing.small_limits",
              "testing.launcher"),
}  # fmt: skip
"""The packages that each package is allowed to import. A package inside another one has its own rules."""
EDGE = {"time", "random", "os", "socket", "asyncio", "zmq", "threading", "subprocess"}
PURE = ("raft", "storage", "backup", "actors", "testing.checker")
AT_THE_EDGE = {
    "actors/gateway", "actors/links", "actors/supervisor", "actors/tls", "actors/runtime/loop.py",
    "actors/runtime/process.py", "actors/runtime/logs.py", "actors/roles.py",
    "actors/runtime/bootstrap.py", "actors/runtime/sockets.py",
    "actors/runtime/connection_errors.py", "actors/runtime/internal_errors.py",
    "storage/engine/checkpoint.py", "storage/engine/disk.py", "storage/engine/rocksdb.py", "backup/bucket.py",
    "storage/scratch.py", "storage/volumes.py",
    "backup/succession.py", "backup/reading.py",
    *(f"actors/feeder/{name}.py" for name in ("client", "comparison", "main", "peers", "transport")),
}  # fmt: skip
"""Folders and modules of these packages that are allowed to do IO."""
RNG_TYPE_ONLY = {"raft/core.py", "actors/raft/actor.py", "raft/election.py"}
"""Modules that import `random` only for the type of an argument."""
ZMQ_FILES = {
    "actors/gateway/transports/zmq/curve.py", "actors/links/pyzmq.py",
    "actors/runtime/process.py", "actors/gateway/main.py", "actors/gateway/transports/zmq/cipher.py",
    "actd/_socket.py",
}  # fmt: skip

GATEWAY = "actors.gateway."
LAYERS = ("core", "services", "apis", "transports")
"""The gateway's folders from the bottom up. Above them are only the modules that assemble it."""
ASSEMBLY = ("actor", "loop", "main")


@cache
def modules() -> list[Path]:
    """Return our own modules without generated code."""
    return [
        path
        for package in sorted(ROOT.glob("*/__init__.py"))
        for path in sorted(package.parent.rglob("*.py"))
        if not path.name.endswith("_pb2.py")
    ]


@cache
def imports(path: Path) -> set[str]:
    found: set[str] = set()
    for node in ast.walk(ast.parse(path.read_text())):
        if isinstance(node, ast.Import):
            found |= {alias.name for alias in node.names}
        elif isinstance(node, ast.ImportFrom) and node.module:
            found |= {f"{node.module}.{alias.name}" for alias in node.names}
    return found


def import_graph() -> dict[str, set[str]]:
    """Return the modules that each module imports, also inside functions and only for types."""
    paths = {".".join(path.relative_to(ROOT).with_suffix("").parts): path for path in modules()}
    names = {path: imports(path) for path in paths.values()}
    return {
        module: {name if name in paths else name.rpartition(".")[0] for name in names[path]} & set(paths)
        for module, path in paths.items()
    }


def modules_in_cycles(graph: dict[str, set[str]]) -> set[str]:
    """Return the modules that reach themselves."""
    found = set()
    for module, imported in graph.items():
        reached, unseen = set(imported), list(imported)
        while unseen and module not in reached:
            following = graph[unseen.pop()] - reached
            reached |= following
            unseen.extend(following)
        if module in reached:
            found.add(module)
    return found


def libraries(path: Path) -> set[str]:
    """Return the top-level names of all imports in a module."""
    return {name.partition(".")[0] for name in imports(path)}


def package_of(name: str) -> str | None:
    """Return the innermost package of `ALLOWED` that contains a dotted name; None for other packages."""
    return max((each for each in ALLOWED if f"{name}.".startswith(f"{each}.")), key=len, default=None)


def label(path: Path) -> str:
    return str(path.relative_to(ROOT))


def test_packages_import_only_allowed_packages() -> None:
    """A package can then be read, tested and replaced without the packages above it."""
    wrong = []
    for path in modules():
        own = package_of(".".join(path.relative_to(ROOT).with_suffix("").parts))
        if own is None:
            wrong += [] if label(path) == "testing/__init__.py" else [f"{label(path)} is in no package of `ALLOWED`"]
            continue
        others = {package_of(name) for name in imports(path)} - {None, own, *ALLOWED[own]}
        wrong += [f"{label(path)} imports {other}" for other in others]
    assert not wrong, "\n".join(wrong)


def test_runtime_imports_no_actor() -> None:
    """`actors.roles` builds them. Of the supervisor, the runtime knows only the link to it."""
    base = ("actors.runtime.", "actors.links.", "actors.tls.", "actors.supervisor.link")
    graph = {module: imported for module, imported in import_graph().items() if module.startswith(base)}
    assert "actors.runtime.loop" in graph
    wrong = [
        f"{module} imports {other}"
        for module, imported in graph.items()
        for other in imported
        if other.startswith("actors.") and other not in graph
    ]
    assert not wrong, "\n".join(wrong)


def test_raft_knows_nothing_about_gateways() -> None:
    """It is a library, which talks to its owner and to other members."""
    library = [path for path in modules() if label(path).startswith("raft/")]
    assert library, "there is no package raft"
    assert not [label(path) for path in library if "gateway" in path.read_text().lower()]


def test_no_module_imports_a_module_that_imports_it() -> None:
    """Each module can then be read after the ones that it imports; also imports that are only for types count."""
    assert modules_in_cycles({"a": {"b"}, "b": {"c"}, "c": {"b", "d"}, "d": set()}) == {"b", "c"}
    assert not modules_in_cycles(import_graph())


def test_pure_modules_import_no_io() -> None:
    """Raft, storage and actors have no clock, socket, thread or random source of their own."""
    wrong = []
    for path in modules():
        package = ".".join(path.relative_to(ROOT).parts)
        if package.startswith(PURE) and not label(path).startswith(tuple(AT_THE_EDGE)):
            found = (libraries(path) & EDGE) - ({"random"} if label(path) in RNG_TYPE_ONLY else set())
            wrong += [f"{label(path)} imports {name}" for name in found]
    assert not wrong, "\n".join(wrong)


def test_only_zmq_files_import_zmq() -> None:
    """Sockets belong to the transports."""
    wrong = [label(path) for path in modules() if "zmq" in libraries(path) and label(path) not in ZMQ_FILES]
    assert not wrong, f"these import zmq: {wrong}"


def test_client_library_imports_neither_grpc_nor_protobuf() -> None:
    """Its users need not install them. The transport for gRPC is imported only for its endpoints."""
    client = [path for path in modules() if path.relative_to(ROOT).parts[0] == "actd"]
    assert client, "there is no package actd"
    wrong = [label(path) for path in client if libraries(path) & {"grpc", "google"}]
    assert wrong == ["actd/_grpc.py"], f"these need protobuf or grpc: {wrong}"


def gateway_parts() -> dict[str, set[str]]:
    """Return the imports between the gateway's parts: the modules of its assembly, and what is directly in a layer."""

    def part(module: str) -> str:
        return ".".join(module.removeprefix(GATEWAY).split(".")[:2])

    parts: dict[str, set[str]] = {}
    for module, imported in import_graph().items():
        if module.startswith(GATEWAY) and not module.endswith("__init__"):
            others = {part(name) for name in imported if name.startswith(GATEWAY)} - {part(module)}
            parts.setdefault(part(module), set()).update(others)
    return parts


def test_layers_of_the_gateway_import_only_downward() -> None:
    heights = {name: height for height, name in enumerate(LAYERS)} | dict.fromkeys(ASSEMBLY, len(LAYERS))
    parts = gateway_parts()
    assert {part.partition(".")[0] for part in parts} == set(heights), "each module is in a layer or of the assembly"
    upward = [
        f"{part} imports {other}"
        for part, others in parts.items()
        for other in others
        if heights[other.partition(".")[0]] > heights[part.partition(".")[0]]
    ]
    assert not upward, "\n".join(upward)


def test_folders_of_one_layer_of_the_gateway_import_one_way() -> None:
    assert not modules_in_cycles(gateway_parts())
