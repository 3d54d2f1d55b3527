"""The committed protobuf code matches the `.proto` files."""

from pathlib import Path

from google.protobuf.descriptor_pb2 import FileDescriptorProto

from tools.generate import protobuf


def test_generated_code_is_current() -> None:
    """After a change of a `.proto` file, `python -m tools.generate.protobuf` must be run."""
    assert protobuf.stale() == []


def test_all_proto_files_are_compared() -> None:
    files = protobuf.compiled()
    assert sorted(files) == protobuf.proto_files()
    assert "PutRequest" in {message.name for message in files["protocol/protobuf/rpc.proto"].message_type}


def test_changed_field_number_is_detected() -> None:
    file = FileDescriptorProto()
    file.CopyFrom(protobuf.generated("protocol/protobuf/mvcc.proto"))
    assert file == protobuf.generated("protocol/protobuf/mvcc.proto")
    file.message_type[0].field[0].number += 90
    assert file != protobuf.generated("protocol/protobuf/mvcc.proto")


def test_name_missing_in_stub_is_detected(tmp_path: Path) -> None:
    stub = tmp_path / "some_pb2.pyi"
    stub.write_text("class KeyValue:\n    key: bytes\n    def value(self) -> bytes: ...\n")
    file = protobuf.generated("protocol/protobuf/mvcc.proto")
    names = set(protobuf.names_of(list(file.message_type), list(file.enum_type)))
    assert {"KeyValue", "key", "value", "mod_revision"} <= names
    assert protobuf.declared(stub) & names == {"KeyValue", "key", "value"}
