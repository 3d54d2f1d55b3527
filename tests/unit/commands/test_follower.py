"""The directory that `actd migrate` and `actd standby` make from the copy of their source."""

from contextlib import closing
from pathlib import Path

from etcd_files import CLUSTER, write_database

from actors.feeder.position import Position
from actors.supervisor.data_dir import RESTORING_DIR
from commands.follower import write_follower
from commands.restore import NewNode
from config.cluster import ClusterConfig, NodeConfig
from protocol.protobuf import rpc_pb2 as rpc
from protocol.timeline import Origin
from protocol.types import Index, Term
from storage.bbolt import BoltFile
from storage.engine.rocksdb import RocksEngine
from storage.snapshot_dirs import STORE_DIR
from storage.snapshot_file import StoreBuilder
from storage.source import SourceStore
from testing.simulator.storage.store_driver import has_right_checksum

CONFIG = ClusterConfig(nodes=(NodeConfig(name="n1", client="127.0.0.1:1", peer="127.0.0.1:2", zmq="127.0.0.1:3"),))


def test_copy_of_etcd_keeps_its_checksum_when_it_begins_to_follow(tmp_path: Path) -> None:
    file, target = tmp_path / "db", tmp_path / "data"
    write_database(file, rpc.AlarmMember(memberID=5, alarm=rpc.AlarmType.NOSPACE))
    (target / RESTORING_DIR).mkdir(parents=True)
    with closing(RocksEngine(target / RESTORING_DIR, STORE_DIR, CONFIG.storage)) as engine:
        StoreBuilder(engine, Term(2), Index(7)).build(BoltFile(memoryview(file.read_bytes())), keep_alarms=True)
    position = Position(source="etcd", cluster=CLUSTER, index=7)
    write_follower(target, NewNode(CONFIG, "n1", CONFIG.founding(), target), position, Origin.TAKEOVER)
    with closing(RocksEngine(target, STORE_DIR, CONFIG.storage, read_only=True)) as engine:
        assert list(SourceStore(engine).alarms.raised) == [(rpc.AlarmType.NOSPACE, 5)]
        assert has_right_checksum(engine)
