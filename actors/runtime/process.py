"""The process of an actor: its arguments, and how it gets its links and runs until the actor halts."""

import time
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Final, cast

import zmq

from actors.links.local import LocalLinks
from actors.links.peers import PeerLinks, PeerListener
from actors.links.poller import SocketPoller
from actors.links.sockets import Connect
from actors.runtime.actor import Actor
from actors.runtime.loop import ActorLoop, now_ms
from actors.supervisor.link import SupervisorLink
from actors.tls.peers import PeerTls
from config.cluster import ClusterConfig
from config.node import NodeConfig
from protocol.node import NodeIdentity
from protocol.types import Incarnation, MemberId, Millis, StoreId
from protocol.urls import connect_urls, parse_url

if TYPE_CHECKING:
    from storage.engine.disk import PosixDisk
    from storage.engine.rocksdb import RocksEngine

LOCKED_DIR: Final = Path()
"""The working directory of every actor, which is the data directory that the node has locked. Its path can come to lead
to another one, as when a volume is mounted late, and RocksDB would delete all files there that it does not know."""
CHECKPOINT_CACHE_BYTES = 16 << 20
"""For each reader of a checkpoint, which reads most blocks once."""


@dataclass(frozen=True)
class ProcessContext:
    """The arguments of a process's entry point."""

    identity: NodeIdentity
    config: ClusterConfig
    node: NodeConfig
    data_dir: Path
    """Its path, for people and for reading. Writes go to `LOCKED_DIR`."""
    sockets_dir: Path
    """The directory of the sockets between the node's processes."""
    supervisor_link: SupervisorLink
    siblings: dict[str, Incarnation]
    """The actors to connect to, with their incarnations."""
    arguments: dict[str, object]
    """The arguments of a helper, from `SpawnHelper`."""
    umask: int
    """For files that other users need. The umask of this process allows access only to its own user."""
    start_directory: Path
    """The working directory in which the node was started. The socket files in peer URLs are relative to it."""

    def peer_addresses(self) -> dict[MemberId, tuple[str, ...]]:
        """Return the addresses of the initial members, and of the member that a helper sends to."""
        urls = {each.member: connect_urls(each.peer_urls) for each in self.identity.initial_members}
        if "peer_urls" in self.arguments:
            other = cast("MemberId", self.arguments["to"] if "to" in self.arguments else self.arguments["sender"])
            urls[other] = cast("tuple[str, ...]", self.arguments["peer_urls"])
        return {member: tuple(map(self.dial, each)) for member, each in urls.items() if each}

    def dial(self, peer_url: str) -> str:
        """Return the address of a peer URL for links: `tls://` for https, `tcp://` for http, `ipc://` for a file."""
        address = parse_url(peer_url)
        if address.is_unix:
            address = address._replace(host=str(self.start_directory / address.host))
        return address.peer_connect()

    def connect_to_peers(self, connect: Connect) -> Connect:
        """Return the function that connects to other members: `connect`."""
        return connect

    def clock(self) -> Callable[[], Millis]:
        return now_ms

    def unix_ms(self) -> int:
        return time.time_ns() // 1_000_000

    def disk(
        self,
        observe_sync: Callable[[float], None] | None = None,
        observe_write: Callable[[float], None] | None = None,
    ) -> PosixDisk:
        """Return the disk of the data directory. The observers receive the seconds that each sync and write takes."""
        from storage.engine.disk import PosixDisk

        return PosixDisk(LOCKED_DIR, observe_sync, observe_write)

    def open_store(self, path: str) -> RocksEngine:
        """Return the applier's engine in the directory `path` of the data directory."""
        from storage.engine.rocksdb import RocksEngine

        return RocksEngine(LOCKED_DIR, path, self.config.storage)

    def open_checkpoint(self, path: str, *, direct: bool = False) -> RocksEngine:
        """Return the checkpoint in the directory `path` of the data directory, for reading."""
        from storage.engine.rocksdb import RocksEngine

        config = self.config.storage.model_copy(update={"block_cache_bytes": CHECKPOINT_CACHE_BYTES})
        engine = RocksEngine(LOCKED_DIR, path, config, read_only=True, direct=direct)
        engine.on_progress = self.supervisor_link.progress.step  # a scan skips compacted rows without a turn
        return engine

    def open_links(self, sockets: SocketPoller, context: zmq.Context[zmq.Socket[bytes]], actor: str) -> LocalLinks:
        """Return the links of this process's actor, connected to the node's other actors."""
        with_pyzmq = self.config.links.sockets == "pyzmq"
        incarnation = self.identity.incarnation
        links = LocalLinks(sockets, actor, incarnation, context if with_pyzmq else None, self.sockets_dir)
        for sibling, incarnation in self.siblings.items():
            links.connect(sibling, incarnation)
        return links


Role = Callable[[ProcessContext], int]
"""A role's entry point; returns the exit status."""


def run_actor_loop(
    context: ProcessContext,
    actor: Actor,
    *,
    connects_to_peers: bool,
    listens_to_peers: bool,
    is_known_member: Callable[[MemberId, StoreId], bool] = lambda _member, _store: False,
    may_be_replaced: Callable[[MemberId], bool] = lambda _member: False,
    on_peer_links: Callable[[PeerLinks], None] = lambda _links: None,
) -> int:
    """Run `actor` in this process until it halts; return the exit status, 0 unless it failed.

    Args:
        context: the process's arguments.
        actor: the actor.
        connects_to_peers: whether it sends to other members.
        listens_to_peers: whether it receives from other members.
        is_known_member: whether a member with this data directory belongs to the cluster.
        may_be_replaced: see `PeerListener`.
        on_peer_links: is called with the links to other members, before the actor starts.
    """
    sockets = SocketPoller()
    zmq_context: zmq.Context[zmq.Socket[bytes]] = zmq.Context()  # it starts its threads with the first socket
    links = context.open_links(sockets, zmq_context, actor.name)
    node = context.node
    tls = PeerTls(node.peer_transport_security, context.data_dir, actor.metrics, node.peer_source_address or None)
    peer_links = None
    if connects_to_peers:
        addresses = context.peer_addresses()
        connect = context.connect_to_peers(tls.connect)
        peer_links = PeerLinks(sockets, context.identity, addresses, actor.metrics, context.dial, connect)
        peer_links.connect_all()
        on_peer_links(peer_links)
    peer_listener = None
    if listens_to_peers:
        listeners = [address.peer_listen() for address in context.node.peer_listeners]
        peer_listener = PeerListener(
            sockets, context.identity, listeners[0], actor.metrics, is_known_member, tls.accept_from, may_be_replaced
        )
        for more in listeners[1:]:
            peer_listener.listen(more)
    halt = ActorLoop(actor, context.supervisor_link, links, peer_links, peer_listener, context.clock()).run()
    zmq_context.term()
    sockets.close()
    return 1 if halt.failed else 0
