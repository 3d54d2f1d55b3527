"""A value in all formats in which a person can read it, the most useful one first."""

import json
from typing import Any, Final, NamedTuple

import yaml

from dashboard.keys.kubernetes import read_object

SHOWN_BYTES_MAX: Final = 256 * 1024
"""Longer values are cut, and shown as text or hex only."""
HEX_BYTES_MAX: Final = 16 * 1024
HEX_LINE_BYTES: Final = 16
PREVIEW_BYTES: Final = 200


class Format(NamedTuple):
    """A value as text; `name` is what people call the format."""

    name: str
    text: str


def formats_of(value: bytes) -> list[Format]:
    shown = value[:SHOWN_BYTES_MAX]
    found: list[Format] = []
    if len(shown) == len(value):
        found += _structured(value)
    text = _text(shown, is_cut=len(shown) < len(value))
    if text is not None:
        found.append(Format("Text", text))
    found.append(Format("Hex", hex_dump(value[:HEX_BYTES_MAX])))
    return found


def preview_of(value: bytes) -> str:
    """Return the beginning of a value in one line."""
    shown = value[:PREVIEW_BYTES]
    text = _text(shown, is_cut=len(shown) < len(value))
    if text is not None:
        return "".join(character if character.isprintable() else "\ufffd" for character in " ".join(text.split()))
    return "a Kubernetes object" if value.startswith(b"k8s\0") else f"binary: {shown[:24].hex(' ', -2)}"


def _structured(value: bytes) -> list[Format]:
    kubernetes = read_object(value)
    if kubernetes is not None:
        return [Format("Kubernetes", to_yaml(kubernetes))]
    try:
        text = value.decode()
    except UnicodeDecodeError:
        return []
    try:
        parsed = json.loads(text)
    except ValueError, RecursionError:
        return [Format("YAML", text)] if is_yaml(text) else []
    if not isinstance(parsed, dict | list):
        return []
    return [Format("JSON", json.dumps(parsed, indent=2, ensure_ascii=False)), Format("YAML", to_yaml(parsed))]


def to_yaml(parsed: Any) -> str:
    text: str = yaml.dump(parsed, Dumper=_Dumper, sort_keys=False, allow_unicode=True, width=1000)
    return text


class _Dumper(yaml.SafeDumper):
    """Writes texts of several lines as blocks, and no aliases."""

    def ignore_aliases(self, data: Any) -> bool:
        return True


def _write_text(dumper: yaml.SafeDumper, text: str) -> yaml.ScalarNode:
    return dumper.represent_scalar("tag:yaml.org,2002:str", text, style="|" if "\n" in text else None)


_Dumper.add_representer(str, _write_text)


def is_yaml(text: str) -> bool:
    """Return whether the text is a YAML mapping or list. Nothing is built, so aliases cannot use up memory."""
    if ":" not in text and "- " not in text:
        return False
    try:
        events = [type(event) for event in yaml.parse(text, Loader=yaml.SafeLoader)]
    except yaml.YAMLError, RecursionError:
        return False
    return len(events) > 2 and events[2] in (yaml.MappingStartEvent, yaml.SequenceStartEvent)


def _text(value: bytes, *, is_cut: bool) -> str | None:
    """Return the value if it is text, else None. The last character of a cut value may be incomplete."""
    try:
        text = value.decode()
    except UnicodeDecodeError as error:
        if not is_cut or error.start < len(value) - 3:
            return None
        text = value[: error.start].decode()
    return None if any(ord(character) < 32 and character not in "\t\n\r" for character in text) else text


def hex_dump(value: bytes) -> str:
    """Return the bytes as `xxd` prints them."""
    lines = []
    for at in range(0, len(value), HEX_LINE_BYTES):
        line = value[at : at + HEX_LINE_BYTES]
        printed = "".join(chr(byte) if 32 <= byte < 127 else "." for byte in line)
        lines.append(f"{at:06x}  {line.hex(' ', 2):<39}  {printed}")
    return "\n".join(lines)
