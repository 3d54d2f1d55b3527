"""The targets by name."""

from typing import Final

from testing.fuzz.backup_target import BACKUP
from testing.fuzz.client_port.http1 import HTTP1
from testing.fuzz.client_port.http2 import HTTP2
from testing.fuzz.client_port.json_gateway import JSON
from testing.fuzz.client_port.v2_api import V2
from testing.fuzz.config_target import CONFIG
from testing.fuzz.protobuf_target import PROTOBUF
from testing.fuzz.target_interface import FuzzTarget
from testing.fuzz.wal_reader_target import WAL
from testing.fuzz.zmq_endpoint_target import ZMQ

TARGETS: Final[dict[str, FuzzTarget]] = {
    target.name: target for target in (HTTP1, HTTP2, PROTOBUF, JSON, V2, ZMQ, WAL, CONFIG, BACKUP)
}
