"""Looks up SRV records in the DNS, which Python's standard library cannot do (RFC 1035 and 2782)."""

import random
import socket
import struct
from collections.abc import Sequence
from pathlib import Path
from typing import Final, NamedTuple

RESOLVER_FILE: Final = Path("/etc/resolv.conf")
DNS_PORT: Final = 53
TIMEOUT_S: Final = 5.0
ATTEMPTS: Final = 2
"""Questions to each server, as with the default of the C library."""
REPLY_BYTES_MAX: Final = 65_535
LABELS_MAX: Final = 128
"""Limit for the labels of a name, also against references in a circle."""
_HEADER: Final = struct.Struct(">HHHHHH")
_RECORD: Final = struct.Struct(">HHIH")
_SRV_DATA: Final = struct.Struct(">HHH")
_SRV: Final = 33
_INTERNET: Final = 1
_RECURSION_DESIRED: Final = 0x0100
_TRUNCATED: Final = 0x0200
_CODE: Final = 0x000F
_NO_SUCH_NAME: Final = 3


class SrvRecord(NamedTuple):
    """One server of a service."""

    target: str
    """The host name, without the dot at its end."""
    port: int


def lookup_srv(name: str, servers: Sequence[str] | None = None, port: int = DNS_PORT) -> list[SrvRecord]:
    """Return the SRV records of `name`; none if the name does not exist.

    Args:
        name: for example `_etcd-server._tcp.example.com`.
        servers: the addresses of the DNS servers; default: those of this machine.
        port: the port of the DNS servers.

    Raises:
        OSError: no server has answered.
    """
    error: OSError = OSError(f"no DNS server in {RESOLVER_FILE}")
    for server in ATTEMPTS * list(name_servers(RESOLVER_FILE.read_text()) if servers is None else servers):
        try:
            return _ask(name, (server, port))
        except ValueError as invalid:
            error = OSError(f"{server}: {invalid}")
        except OSError as failed:
            error = failed
    raise error


def name_servers(text: str) -> list[str]:
    """Return the servers in the text of a resolv.conf file."""
    lines = [line.split() for line in text.splitlines()]
    return [words[1] for words in lines if len(words) > 1 and words[0] == "nameserver"]


def _ask(name: str, server: tuple[str, int]) -> list[SrvRecord]:
    question_id = random.getrandbits(16)
    question = pack_question(name, question_id)
    family = socket.AF_INET6 if ":" in server[0] else socket.AF_INET
    with socket.socket(family, socket.SOCK_DGRAM) as datagrams:
        datagrams.settimeout(TIMEOUT_S)
        datagrams.connect(server)
        datagrams.send(question)
        reply = datagrams.recv(REPLY_BYTES_MAX)
    if len(reply) >= _HEADER.size and _HEADER.unpack_from(reply)[1] & _TRUNCATED:
        with socket.create_connection(server, TIMEOUT_S) as stream, stream.makefile("rb") as replies:
            stream.sendall(struct.pack(">H", len(question)) + question)
            reply = replies.read(int.from_bytes(replies.read(2), "big"))
    return parse_reply(reply, question_id)


def pack_question(name: str, question_id: int) -> bytes:
    """Return the message that asks for the SRV records of `name`."""
    labels = [label.encode("idna") if not label.isascii() else label.encode() for label in name.strip(".").split(".")]
    packed = b"".join(bytes((len(label),)) + label for label in labels)
    header = _HEADER.pack(question_id, _RECURSION_DESIRED, 1, 0, 0, 0)
    return header + packed + b"\0" + struct.pack(">HH", _SRV, _INTERNET)


def parse_reply(reply: bytes, question_id: int) -> list[SrvRecord]:
    """Return the SRV records in a reply.

    Raises:
        ValueError: the reply is invalid or reports an error.
    """
    try:
        answered_id, flags, questions, answers, _, _ = _HEADER.unpack_from(reply)
        if answered_id != question_id:
            raise ValueError("the reply belongs to another question")
        if flags & _CODE == _NO_SUCH_NAME:
            return []
        if flags & _CODE:
            raise ValueError(f"the server reports error {flags & _CODE}")
        at = _HEADER.size
        for _ in range(questions):
            at = _read_name(reply, at)[1] + 4
        records = []
        for _ in range(answers):
            at = _read_name(reply, at)[1]
            kind, _, _, size = _RECORD.unpack_from(reply, at)
            at += _RECORD.size
            if kind == _SRV:
                _, _, port = _SRV_DATA.unpack_from(reply, at)
                records.append(SrvRecord(_read_name(reply, at + _SRV_DATA.size)[0], port))
            at += size
    except (struct.error, IndexError, UnicodeDecodeError) as error:
        raise ValueError("the reply is not a valid DNS message") from error
    return records


def _read_name(message: bytes, at: int) -> tuple[str, int]:
    """Return the name at an offset, and the offset after it. A part can be a reference to an earlier name."""
    labels: list[str] = []
    end = 0
    for _ in range(LABELS_MAX):
        length = message[at]
        if length >= 0xC0:
            end = end or at + 2
            at = (length & 0x3F) << 8 | message[at + 1]
        elif length:
            labels.append(message[at + 1 : at + 1 + length].decode("ascii"))
            at += 1 + length
        else:
            return ".".join(labels), end or at + 1
    raise IndexError("a reference in a circle")
