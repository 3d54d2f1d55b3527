"""Send frames between simulated nodes, with the production header and the production rules for admission.

Does what a node's peer port does apart from sockets: addresses, headers, admission, refusals and their rate, and frames
relayed to helpers. Also injects flipped bits in snapshot chunks and frames that no member sent. Delay and loss are in
`testing.simulator.cluster.network`.
"""

import random
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, Final

from actors.runtime.actor import Source
from actors.runtime.effects import SendPeer, SendToUrl
from protocol.codec import decode, encode
from protocol.entries import LogPosition
from protocol.errors import PeerFault
from protocol.messages.lifecycle import PeerGone, StopActor
from protocol.messages.peer import HELPER_KINDS, JOINING_NODE_KINDS, Heartbeat, PeerRefused, SnapshotChunk
from protocol.messages.raft_wal import EntriesPersisted
from protocol.peer_header import ANONYMOUS_HEADER, PEER_WIRE_VERSION, PeerHeader, is_from_joining_node, refusal
from protocol.timeline import NO_TIMELINE
from protocol.types import NO_MEMBER, ClusterId, Index, MemberId, StoreId, Term
from testing.simulator.cluster.actor_process import HELPERS, Host, MailboxItem, Process
from testing.simulator.cluster.environment import Environment

REFUSAL_INTERVAL_US: Final = 5_000_000
"""Minimum interval between two refusals to one member, so that many wrong frames cause few answers."""


class PeerTraffic:
    """All frames between the nodes of one world."""

    def __init__(self, world: Environment) -> None:
        self._world = world
        self._rng = world.rng("peers")
        self.hosts: list[Host] = []
        """All machines that have listened."""
        self.with_stale_names: list[Host] = []
        """These reach nobody, and can be reached."""
        self._node_by_url: dict[str, Host] = {}
        self._accepted_headers: dict[tuple[MemberId, bytes], PeerHeader] = {}
        """Accepted headers by receiver, so that each is checked only once."""
        self._refused_us: dict[tuple[MemberId, MemberId], int] = {}

    def listen(self, node: Host) -> None:
        """Make a machine reachable at its addresses. It replaces another machine at the same address."""
        self._node_by_url.update(dict.fromkeys(node.reachable_peer_urls, node))
        if node not in self.hosts:
            self.hosts.append(node)

    def node_at(self, url: str) -> Host | None:
        """Return the machine at an address, whether it is on or not."""
        return self._node_by_url.get(url)

    def ask_to_join(self, node: Host, url: str, packet: tuple[bytes, bytes]) -> None:
        """Send the join request of `node` to the machine at `url`. `packet` is header and body."""
        receiver = self._node_by_url.get(url)
        if receiver is None or receiver is node:
            return
        for at_us in self._world.network.arrivals(self._world.now_us, node.link, receiver.link, bulk=False):
            self._world.at(at_us, self.receive, receiver, *packet)

    def send_to_url(self, process: Process, effect: SendToUrl, leave_us: int) -> None:
        world, node, receiver = self._world, process.node, self._node_by_url.get(effect.url)
        if receiver is None or receiver is node or node in self.with_stale_names:
            return
        header = PeerHeader(
            PEER_WIRE_VERSION, world.cluster, node.member, effect.to, node.store, process.timeline, "raft"
        )
        head = ANONYMOUS_HEADER if effect.to == NO_MEMBER else header.pack()
        for at_us in world.network.arrivals(leave_us, node.link, receiver.link, bulk=False):
            world.at(at_us, self._arrive, process, receiver, head, effect.body, leave_us)

    def send(self, process: Process, effect: SendPeer, leave_us: int) -> None:
        world = self._world
        sender = process.node.member
        assert effect.to != sender, f"{process!r} sends itself a peer message"
        receiver = None
        for url in process.addresses.get(effect.to, ()):
            if receiver is None or receiver.member != effect.to:  # a link goes on to the next address
                receiver = self._node_by_url.get(url, receiver)
        if receiver is None or process.node in self.with_stale_names:
            world.counts["frames_to_unknown_address"] += 1
            return
        world.counts["frames"] += 1
        body = effect.body
        if effect.actor == "snapshot_receiver" and world.fault_plan.chunk_rot and world.faults_active:
            body = self._maybe_flip_bit(body)
        head = process.packed_headers.get((effect.to, effect.actor))
        if head is None:
            head = process.packed_headers[effect.to, effect.actor] = PeerHeader(
                PEER_WIRE_VERSION,
                world.cluster,
                sender,
                effect.to,
                process.node.store,
                process.timeline,
                effect.actor,
            ).pack()
        arrivals_us = world.network.arrivals(
            leave_us, process.node.link, receiver.link, bulk=effect.bulk, size_bytes=len(head) + len(body)
        )
        process.observer.observe_send_peer(process, effect, leave_us, arrivals_us)
        for at_us in arrivals_us:
            world.at(at_us, self._arrive, process, receiver, head, body, leave_us)

    def report_gone(self, gone: Host, to: Host) -> None:
        """Let the links of `to` find that `gone` closes its connections and refuses new ones, if the network tells."""
        world, raft = self._world, to.processes.get("raft")
        if to is gone or raft is None:
            return
        ends_us = [world.network.arrivals(world.now_us, gone.link, to.link, bulk=bulk) for bulk in (False, True)]
        if all(ends_us):
            item = MailboxItem(Source("links"), encode(PeerGone(member=gone.member)))
            world.at(max(each[0] for each in ends_us), raft.deliver, item)

    def _maybe_flip_bit(self, body: bytes) -> bytes:
        """Flip one bit of a snapshot chunk with probability `chunk_rot`. TCP's checksum is too weak for this."""
        if self._rng.random() >= self._world.fault_plan.chunk_rot:
            return body
        message = decode(body)
        if not isinstance(message, SnapshotChunk) or not message.data:
            return body
        assert body.endswith(message.data), "the data is what a chunk's encoding ends with"
        self._world.counts["fault_chunk_rot"] += 1
        damaged = bytearray(body)
        damaged[-1 - self._rng.randrange(len(message.data))] ^= 1 << self._rng.randrange(8)
        return bytes(damaged)

    def _arrive(self, sender: Process, receiver: Host, head: bytes, body: bytes, left_us: int) -> None:
        if sender.alive or sender.died_us >= left_us:
            self.receive(receiver, head, body, sender)

    def _answer(self, node: Host, caller: Process, body: bytes) -> None:
        for at_us in self._world.network.arrivals(self._world.now_us, node.link, caller.node.link, bulk=False):
            self._world.at(at_us, caller.deliver, MailboxItem(Source("raft"), body))

    def receive(self, receiver: Host, head: bytes, body: bytes, sender: Process | None = None) -> None:
        """Handle a frame that arrives at a node's peer port."""
        world = self._world
        if receiver.joining_node is not None:
            receiver.joining_node.receive(head, body)
            return
        raft = receiver.processes.get("raft")
        if raft is None or not raft.alive:
            world.counts["frames_undelivered"] += 1
            return
        header = self._accepted_headers.get((receiver.member, head)) or self._check_header(raft, head)
        if header is None:
            return
        if is_from_joining_node(header):
            if self._is_valid(body, JOINING_NODE_KINDS):
                answer = None if sender is None else partial(self._answer, receiver, sender)
                raft.deliver(MailboxItem(Source("raft"), body, answer=answer))
        elif header.actor == "raft":
            raft.deliver(MailboxItem(Source("raft", header.sender, header.store, header.timeline), body))
        elif header.actor in HELPER_KINDS:
            if self._is_known_sender(raft, header) and self._is_valid(body, HELPER_KINDS[header.actor]):
                raft.relay(header.actor, body)
        else:
            world.counts["frame_faults"] += 1

    @staticmethod
    def _is_known_sender(raft: Process, header: PeerHeader) -> bool:
        actor: Any = raft.actor
        return bool(actor.is_known_member(header.sender, header.store))

    def _is_valid(self, body: bytes, kinds: frozenset[str]) -> bool:
        try:
            decode(body, kinds)
        except PeerFault:
            self._world.counts["frame_faults"] += 1
            return False
        return True

    def _check_header(self, raft: Process, head: bytes) -> PeerHeader | None:
        """Return the unpacked header; None if the frame is rejected."""
        here = raft.node.member
        try:
            header = PeerHeader.unpack(head)
        except PeerFault:
            self._world.counts["frame_faults"] += 1
            return None
        if is_from_joining_node(header):
            return header
        problem = refusal(header, self._world.cluster, here)
        if problem:
            self._world.counts["frame_refusals"] += 1
            self._refuse(raft, header.sender, problem)
            return None
        self._accepted_headers[here, head] = header
        return header

    def _refuse(self, raft: Process, member: MemberId, problem: str) -> None:
        """Tell a known member why its frame was refused, at most once per `REFUSAL_INTERVAL_US`."""
        world = self._world
        here = raft.node.member
        refused_us = self._refused_us.get((here, member))
        if member not in raft.addresses or member == here:
            return
        if refused_us is None or world.now_us - refused_us >= REFUSAL_INTERVAL_US:
            self._refused_us[here, member] = world.now_us
            raft.node.send_peer(raft, SendPeer(member, encode(PeerRefused(reason=problem))), world.now_us)

    # --- frames that no member sent ----------------------------------------------------------------

    def send_wrong_frames(self, rng: random.Random, hosts: Sequence[Host], is_bound: Callable[[Host], bool]) -> None:
        """Deliver a few frames with a wrong cluster, version, member or data directory, or with an invalid body.

        `is_bound` returns whether every log says which data directory belongs to a member.
        """
        known = [node for node in hosts if node.member != NO_MEMBER]
        receiver = rng.choice(known)
        others = [node for node in known if node is not receiver] or [receiver]
        for _ in range(rng.randint(1, 5)):
            sender = rng.choice(others)
            head, body = self._wrong_frame(rng, sender, receiver, is_bound=is_bound(sender))
            self.receive(receiver, head, body)

    def _wrong_frame(self, rng: random.Random, sender: Host, receiver: Host, *, is_bound: bool) -> tuple[bytes, bytes]:
        """Return a header that must be refused with a harmful body, or a valid header with an invalid body."""
        right = PeerHeader(
            PEER_WIRE_VERSION, self._world.cluster, sender.member, receiver.member, sender.store, NO_TIMELINE, "raft"
        )
        harmful = encode(Heartbeat(term=Term(1_000_000), commit=Index(1_000_000), round=0))
        heads = [
            right._replace(cluster=ClusterId(right.cluster ^ 1)),
            right._replace(version=PEER_WIRE_VERSION + 1),
            right._replace(receiver=MemberId(receiver.member ^ 1)),
            right._replace(sender=receiver.member),
            right._replace(actor="wal"),
            right._replace(sender=MemberId(right.sender ^ 1)),
        ]
        if is_bound:
            # Until every log binds the member to its data directory, the member id is enough.
            heads.append(right._replace(store=StoreId(right.store ^ 1)))
        bodies = (
            encode(StopActor()),
            encode(EntriesPersisted(ticket=1 << 40, last=LogPosition(Term(9), Index(1 << 40)))),
            harmful[: rng.randrange(len(harmful))],
            harmful.replace(b"commit", b"cOmmit"),
            rng.randbytes(rng.randrange(100)),
        )
        shape = rng.randrange(len(heads) + len(bodies) + 2)
        if shape < len(heads):
            return heads[shape].pack(), harmful
        if shape < len(heads) + len(bodies):
            return right.pack(), bodies[shape - len(heads)]
        if shape == len(heads) + len(bodies):
            return right._replace(actor=rng.choice(HELPERS)).pack(), rng.randbytes(20)
        return rng.randbytes(rng.randrange(90)), harmful
