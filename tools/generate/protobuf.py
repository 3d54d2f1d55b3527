"""Generates `protocol/protobuf/*_pb2.py` and their type stubs from the `.proto` files in the same directory.

`python -m tools.generate.protobuf`. Needs the development dependencies (grpcio-tools, mypy-protobuf). With `--check` it
writes nothing and exits with status 1 if the generated code is out of date.
"""

import ast
import importlib
import os
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Annotated

import typer
from google.protobuf.descriptor_pb2 import DescriptorProto, EnumDescriptorProto, FileDescriptorProto, FileDescriptorSet

from commands.command import Command

ROOT = Path(__file__).parents[2]
PROTO_DIRECTORY = Path("protocol/protobuf")

app = Command("generate.protobuf", __doc__)


def proto_files() -> list[str]:
    return [str(PROTO_DIRECTORY / path.name) for path in sorted((ROOT / PROTO_DIRECTORY).glob("*.proto"))]


def protoc(*arguments: str) -> None:
    """Run the protobuf compiler in the repository.

    Raises:
        RuntimeError: it failed; the message contains its output.
    """
    command = [sys.executable, "-m", "grpc_tools.protoc", "-I.", *arguments, *proto_files()]
    path = os.pathsep.join((str(Path(sys.executable).parent), os.environ.get("PATH", "")))
    done = subprocess.run(
        command, cwd=ROOT, capture_output=True, text=True, check=False, env={**os.environ, "PATH": path}
    )
    if done.returncode:
        raise RuntimeError(done.stderr.strip())


def compiled() -> dict[str, FileDescriptorProto]:
    """Return the descriptors of the `.proto` files by name."""
    with tempfile.TemporaryDirectory() as directory:
        target = Path(directory, "descriptors")
        protoc(f"--descriptor_set_out={target}")
        found = FileDescriptorSet.FromString(target.read_bytes()).file
    for file in found:
        clear_json_names(list(file.message_type))
    return {file.name: file for file in found}


def clear_json_names(messages: list[DescriptorProto]) -> None:
    """Clear the fields that the compiler adds to descriptor sets but not to generated code."""
    for message in messages:
        for field in message.field:
            field.ClearField("json_name")
        clear_json_names(list(message.nested_type))


def generated(name: str) -> FileDescriptorProto:
    """Return the descriptor in the committed code of a `.proto` file."""
    module = importlib.import_module(name.replace("/", ".").removesuffix(".proto") + "_pb2")
    return FileDescriptorProto.FromString(module.DESCRIPTOR.serialized_pb)


def names_of(messages: list[DescriptorProto], enums: list[EnumDescriptorProto]) -> Iterator[str]:
    """Yield all messages, fields, enums and enum values that a type stub must declare."""
    for enum in enums:
        yield enum.name
        yield from (value.name for value in enum.value)
    for message in messages:
        yield message.name
        yield from (field.name for field in message.field)
        yield from names_of(list(message.nested_type), list(message.enum_type))


def declared(stub: Path) -> set[str]:
    """Return all names that a type stub declares, in any class."""
    found: set[str] = set()
    for node in ast.walk(ast.parse(stub.read_text())):
        if isinstance(node, ast.ClassDef | ast.FunctionDef):
            found.add(node.name)
        elif isinstance(node, ast.AnnAssign) and isinstance(node.target, ast.Name):
            found.add(node.target.id)
    return found


def stale() -> list[str]:
    """Return a description of each file that is out of date.

    Compares descriptors instead of text, because the text depends on the version of the compiler.
    """
    found = []
    for name, file in compiled().items():
        if generated(name) != file:
            found.append(f"{name}: the generated code is out of date")
        stub = (ROOT / name).with_name(Path(name).stem + "_pb2.pyi")
        missing = sorted(set(names_of(list(file.message_type), list(file.enum_type))) - declared(stub))
        if missing:
            found.append(f"{name}: the type stub does not declare {', '.join(missing)}")
    return found


@app.command()
def generate(check: Annotated[bool, typer.Option("--check", help="write nothing; only compare")] = False) -> None:
    """Write the generated code. With --check, only report what is out of date."""
    if not check:
        protoc("--python_out=.", "--mypy_out=quiet:.")
        typer.echo(f"generated {len(proto_files())} modules in {PROTO_DIRECTORY}")
        return
    found = stale()
    for line in found:
        typer.echo(line, err=True)
    if found:
        typer.echo("run: python -m tools.generate.protobuf", err=True)
    raise typer.Exit(1 if found else 0)


if __name__ == "__main__":
    app()
