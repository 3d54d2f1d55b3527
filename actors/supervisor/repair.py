"""The repair of a damaged node, while its actors do not run (docs/repair.md, docs/decisions/0041).

The node asks the other members until their leader has agreed (`actors.raft.repairs`). Only then does it move its data
aside. `Repair` has no sockets and no clock, so the simulator runs it too.

There is no journal: after a crash at any step the node is still damaged, and begins again. It then asks with a new id
for its data directory, so no member id is ever used with two logs.

Invariant: without the leader's consent no file changes. `storage.kept_data` says what becomes of old data.
"""

import time
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from contextlib import closing, suppress
from pathlib import Path
from typing import Final

from actors.links.poller import SocketPoller
from actors.links.push import PushSocket
from actors.links.zmtp import pack_packet, unpack_packet
from actors.runtime.bootstrap import JOIN_POLL_MS, LISTEN_MS, RETRY_MS, JoinedCluster, open_peer_port
from actors.tls.peers import PeerTls
from protocol import codec
from protocol.damage import LOST_DISK, Damage, Damaged, RepairStory, removed_member
from protocol.entries import LOG_START
from protocol.errors import DiskFailed, NodeError, PeerFault, StartRefused
from protocol.files import files_in, is_symlink
from protocol.messages import peer
from protocol.node import Memory
from protocol.peer_header import ANONYMOUS_HEADER, PEER_HEADER_BYTES, PEER_WIRE_VERSION, PeerHeader
from protocol.sightings import Run, Sighting, Sightings
from protocol.timeline import (
    BEFORE_UPGRADE,
    EMPTY_LINEAGE,
    NO_TIMELINE,
    Origin,
    Timeline,
    TimelineId,
    is_named,
    may_be_same,
)
from protocol.types import NO_STORE, ClusterId, MemberId, StoreId
from protocol.urls import Address, connect_urls, parse_url
from raft.settings import REPAIR_WINDOW_S, RaftConfig
from storage.engine.disk import Disk, PosixDisk, read_file
from storage.kept_data import (
    LOGGED_FILE,
    STORIES_FILE,
    Unshared,
    begun_folder,
    kept_folders,
    move_aside,
    new_folder,
    note_story,
    read_mark,
    read_stories,
    replace_json,
    unfinished_folder,
)
from storage.snapshot_dirs import STAGE_DIR, STORE_DIR
from storage.wal.end import END_FILE
from storage.wal.format import HEAD_BYTES, segment_number_of, unpack_head
from storage.wal.reader import WAL_DIR, salvage

DATA: Final = (WAL_DIR, END_FILE, STORE_DIR, STAGE_DIR)
"""What a node gives up with its identity. The log is first, because without it the rest never starts again."""
ASK_INTERVAL_MS: Final = 200
REPORT_INTERVAL_S: Final = 30.0
UNANSWERED_MAX: Final = 25
"""After so many questions without an answer, the last reason for waiting no longer holds."""
OWN_CONTACTS_FIRST: Final = 10
"""For so many questions; far less than the patience after which a node goes another way."""
SUCCESSOR_REPORTS: Final = 3
"""So many reports of a later timeline, without a sign of the node's own between them, let the node ask that one."""
DEPARTURE_PATIENCE_S: Final = 10.0
"""A node that leaves its timeline gives that up if the other one is silent for so long: it may have left too."""
CONTACTS_MAX: Final = 64
TICKETS_MAX: Final = 4
HEARD_KINDS: Final = ("RepairReply", "RepairRequest", "ClusterDescription", "TimelineReport")
BY_HAND: Final = "docs/repair.md says what to do by hand"
NO_ANSWER: Final = "an answer of the other members"
NOT_ADDED: Final = "a person: the chosen cluster has no place for this node. Add it there (`actdctl member add`)"
UNCOUNTED_DISK: Final = (
    "a person, because cluster version 0.3 does not count lost disks. If a volume is not mounted, mount it; if the "
    "data is really gone, run this node with --disposable-disks until it is repaired, and then restart it without"
)
ONLY_OTHER_TIMELINE: Final = (
    f"{NO_ANSWER}. Only a cluster of another timeline asks for this address. If that is the right one, stop this node, "
    "move its data directory away, and start it again. Keep that: it can have writes that the other cluster lacks, "
    "which `actd snapshot --without-log` saves"
)


class Repair:
    """One attempt to repair a node: its question, the answers so far, and the steps on its disk.

    Args:
        damaged: why it asks.
        old: its identity; zeros if it has none.
        store: a new id for its data directory.
        peer_urls: its own.
        contacts: those of the members that its flags and its directory name.
        history: the cluster that they name, and the timeline that may repair it; NO_TIMELINE if it has no data.
        leaves: the timeline of its data, if that is whole but of another one than that.
        awaits_add: as in `Departure`.
        voters: the other voters in its log, if they are known.
        name: its own. Without data it takes only the place of a member with that name.
    """

    def __init__(
        self,
        damaged: Damaged,
        old: tuple[MemberId, StoreId],
        store: StoreId,
        peer_urls: tuple[str, ...],
        contacts: Iterable[str],
        history: tuple[ClusterId, TimelineId],
        *,
        leaves: TimelineId | None = None,
        awaits_add: bool = False,
        voters: Iterable[int] = (),
        name: str = "",
    ) -> None:
        self.damaged = damaged
        self.store = store
        self.contacts: list[str] = []
        """The peer URLs to send `request` to; answers add to them."""
        self._silence = NOT_ADDED if awaits_add else NO_ANSWER
        self.waits_for = self._silence
        self.has_met_members = False
        self.joined: JoinedCluster | None = None
        """The new identity, once the repair is granted."""
        self.sightings = Sightings()
        """Those of its directory. It adds the histories with writes that it hears at its members' addresses."""
        self.on_sightings: Callable[[], None] = lambda: None
        """Is called when those can have changed."""
        self.on_removed: Callable[[], None] = lambda: None
        """Is called before the node ends because an operator has removed its member."""
        self.gives_way_to_backup: list[tuple[str, ...]] | None = None
        """If this node can restore the cluster: the peer URLs of the members that have not asked without data yet."""
        self.patience_s = DEPARTURE_PATIENCE_S
        self.is_disposable = True
        """As `RaftConfig.disposable_disks`."""
        self.predates_timelines = False
        """Its data is of cluster version 0.3, so no cluster that was founded later is its own."""
        self.timeline_age_ms = 0
        """It has had its timeline for at least so long, so that descends from no younger cluster."""
        self._is_refused = awaits_add
        """The timeline for which it leaves has no place for it yet. Its later silence revives nothing."""
        self._leaves = leaves
        self._begun = ""
        """The folder that has the note of the log."""
        self._answered_s: float | None = None
        """When `has_given_up` was first called after the last answer."""
        self._member, self._old_store = old
        self._peer_urls = peer_urls
        self._voters, self._name = set(voters), name
        self._tickets: deque[bytes] = deque(maxlen=TICKETS_MAX)
        self._cluster, self._timeline = history
        self._reports = self._unanswered = self._without_leader = 0
        self._successors: dict[int, int] = {}
        """Later timelines that may repair the node, each with the last entry that they surely have of its log."""
        self._stranger: peer.TimelineReport | None = None
        """The last call by a cluster with another history than this node's, until it is answered."""
        self._upgraded = NO_TIMELINE
        """The last timeline that has shown itself to be no stranger. Only `predates_timelines` needs that."""
        self._is_reporting = False
        """At most every second question gives way to that answer."""
        self._add_contacts(contacts)

    def check_allowed(self, disk: Disk, config: RaftConfig, unix_s: int) -> None:
        """Raise `StartRefused` if repairs are off, or if this node has needed too many."""
        if not config.max_repairs:
            raise StartRefused(f"{self.damaged}. Repairs are turned off (max-repairs is 0); {BY_HAND}")
        recent = [story for story in read_stories(disk) if 0 <= unix_s - story.unix_s < REPAIR_WINDOW_S]
        if len(recent) >= config.max_repairs:
            raise StartRefused(
                f"{self.damaged}. This member was repaired {len(recent)} times within an hour, last after: "
                f"{recent[-1].reason}. Check its disk and memory; then remove {STORIES_FILE} from its data directory"
            )

    def has_given_up(self, now_s: float) -> bool:
        """Return whether the node starts again, on its own timeline or from the backup. Call it regularly."""
        if self._answered_s is None:
            self._answered_s = now_s
        has_other_way = (self._leaves is not None and not self._is_refused) or self.gives_way_to_backup == []
        return has_other_way and now_s - self._answered_s >= self.patience_s

    def next_request(self) -> bytes:
        """Return the question. It shows the latest tickets in turn, because the leader of a drill can answer too."""
        self._is_reporting = self._stranger is not None and not self._is_reporting
        if self._stranger is not None and self._is_reporting:
            call, self._stranger = self._stranger, None
            return codec.encode(self._answer(call))
        self._tickets.rotate()
        self._unanswered += 1
        self._without_leader += 1
        if self._unanswered == UNANSWERED_MAX:
            self.waits_for = self._silence
        request = peer.RepairRequest(
            peer_urls=self._peer_urls,
            member=self._member,
            damage=self.damaged.damage.value,
            store=self.store,
            ticket=self._tickets[0] if self._tickets else b"",
            old_store=self._old_store,
        )
        return codec.encode(request)

    def _answer(self, call: peer.TimelineReport) -> peer.TimelineReport:
        """Return the report that there is another history at this address. Without a log only its id is known."""
        timeline = BEFORE_UPGRADE if self.predates_timelines else Timeline(self._timeline, Origin.FOUNDING)
        report = peer.brief_report(self._cluster, self._name, self._peer_urls, timeline)
        called = (call.name, next(iter(call.peer_urls), ""))
        has_run_there = set(self._peer_urls).isdisjoint(call.expected)
        may_descend = has_run_there and not may_be_same(timeline.id, EMPTY_LINEAGE[0].id)
        proofs, age_ms = (report.proof(call.ticket),), self.timeline_age_ms if may_descend else report.age_ms
        if self._has_parted_from(call):
            parted = {"rolled_back": (timeline.id,), "runs": (Run(), (Run(), *self.sightings.shown)[-1])}
            return report.model_copy(update={"proofs": (report.proof(self._old_store),), **parted})
        return report.model_copy(update={"proofs": proofs, "called": called, "age_ms": age_ms})

    def _has_parted_from(self, call: peer.TimelineReport) -> bool:
        """Whether the node has writes that its own timeline lacks. It can vanish before its repair has marked them."""
        return self.damaged.unshared_after is not None and call.timeline == self._timeline and is_named(call.timeline)

    def _is_stranger(self, call: peer.TimelineReport) -> bool:
        if self.predates_timelines:
            return any(each.origin == Origin.FOUNDING and each.is_named for each in call.lineage[:1])
        return is_named(self._timeline) and not any(may_be_same(each.id, self._timeline) for each in call.lineage)

    def receive(self, packet: bytes) -> None:
        """Note the answer in a packet; ignore other packets.

        Raises:
            StartRefused: the cluster does not take this node back.
        """
        with suppress(PeerFault, ValueError):
            header = PeerHeader.unpack(packet[:PEER_HEADER_BYTES])
            is_own = may_be_same(header.timeline, self._timeline)
            for body in unpack_packet(packet, PEER_HEADER_BYTES) if header.version == PEER_WIRE_VERSION else ():
                with suppress(PeerFault):
                    message = codec.decode(body, HEARD_KINDS)
                    if isinstance(message, peer.RepairRequest):
                        self._on_other_request(message)
                    elif isinstance(message, peer.TimelineReport):
                        self.has_met_members |= message.cluster == self._cluster
                        self._on_report(message)
                    elif self.joined is not None or not (is_own or header.timeline in self._successors):
                        continue
                    elif isinstance(message, peer.RepairReply) and message.store == self.store:
                        self._on_reply(header, message)
                    elif isinstance(message, peer.ClusterDescription) and self._is_meant(header, message.store):
                        # The node's flags can be from a time when it was alone, or had other peers.
                        self._add_contacts(url for view in message.members for url in view.peer_urls)

    def _on_other_request(self, request: peer.RepairRequest) -> None:
        self.has_met_members |= self.damaged.damage is Damage.EMPTY  # they call it when they serve again
        if self.gives_way_to_backup and not request.has_data:
            asking = set(request.peer_urls)
            self.gives_way_to_backup = [urls for urls in self.gives_way_to_backup if asking.isdisjoint(urls)]

    def _is_meant(self, header: PeerHeader, store: StoreId) -> bool:
        """Whether a member that was not asked has this node's directory in its log, or the one that it has lost.

        So has a drill. It counts only when the members that were asked have shown no leader for a while.
        """
        if self.contacts and self._without_leader < OWN_CONTACTS_FIRST:
            return False
        return store != NO_STORE and self._old_store in (store, NO_STORE) and header.cluster == self._cluster

    def _on_report(self, report: peer.TimelineReport) -> None:
        """Turn to a timeline that has succeeded the node's own, if that one shows no leader.

        A node with data asks only at the addresses that it knows, where a recovered copy is not.
        """
        ids = [each.id for each in report.lineage]
        is_other = self._is_stranger(report) or self._has_parted_from(report)
        # A cluster that does not know the node counts its writes against a history without an id.
        has_writes = any(each.has_some for other, each in report.writes if other in (self._timeline, BEFORE_UPGRADE.id))
        if self._is_stranger(report) and self._leaves is None and has_writes:
            seen = [Sighting(report.timeline, url, report.runs[0]) for url in report.peer_urls if url in self.contacts]
            self.sightings = self.sightings.with_seen(seen)
            self.on_sightings()
        if report.ticket and report.called[1] and self._leaves is None and is_other:
            self._stranger = report
            self.waits_for = ONLY_OTHER_TIMELINE if self.predates_timelines else self.waits_for
        elif report.has_leader and not self._is_stranger(report):
            self._upgraded = report.timeline
        if self._timeline in ids and self._leaves in ids[ids.index(self._timeline) :]:
            return  # the timeline that it gives up is a successor of the chosen one
        places = (*report.addresses, *(() if self._leaves is None else report.expected))  # it waits for a `member add`
        # Without its identity the node has the cluster id from its flags, which is not that of a grown cluster.
        is_related = self._old_store == NO_STORE and is_named(self._timeline) and self._timeline in ids
        is_listed = (is_related or report.cluster == self._cluster) and not set(self._peer_urls).isdisjoint(places)
        if not report.has_leader or not is_listed or report.timeline in (self._timeline, BEFORE_UPGRADE.id):
            return
        later = [each for at, each in enumerate(report.lineage[1:]) if report.lineage[at].id == self._timeline]
        if self._timeline != NO_TIMELINE and not later and self.waits_for == NO_ANSWER:
            self.waits_for = ONLY_OTHER_TIMELINE
        self._reports += self._timeline == NO_TIMELINE or bool(later)
        if self._reports < SUCCESSOR_REPORTS:
            return
        if self._timeline == NO_TIMELINE:
            self._add_contacts(report.peer_urls)
        elif later and len(self._successors) < CONTACTS_MAX:
            self._successors[report.timeline] = later[0].commit

    def _on_reply(self, header: PeerHeader, reply: peer.RepairReply) -> None:
        if self.predates_timelines and is_named(header.timeline) and header.timeline != self._upgraded and reply.ticket:
            return  # only its report shows whether it was founded later
        self._answered_s, self._unanswered = None, 0
        shared_until = self._successors.get(header.timeline)
        # Without data it has no timeline of its own. If it found this one by a report, that can be a drill.
        is_found = self._timeline == NO_TIMELINE and self._reports >= SUCCESSOR_REPORTS
        if shared_until is None and not is_found and (reply.ticket or not reply.reason):  # its timeline has a leader
            self._reports, self._successors, self._without_leader = 0, {}, 0
        if reply.verdict == "refused":
            if self._leaves is None:
                if reply.reason == removed_member(header.receiver):
                    self.on_removed()
                raise StartRefused(f"{self.damaged}. It is not repaired: {reply.reason}")
            self.waits_for = f"a person: {reply.reason}"  # a restart would serve the abandoned timeline again
            self._is_refused = True
            return
        expected = next((view.name for view in reply.members if view.member == header.receiver), "")
        if self._old_store == NO_STORE and self._name and expected not in ("", self._name):
            raise StartRefused(  # before it shows the ticket: an address can be given to any other machine
                f"{self.damaged}. But that member is {expected}, and this node is {self._name}. To take its place, "
                "start the node with that name; otherwise give it another peer URL or --initial-cluster-token"
            )
        self._add_contacts(url for view in reply.members if view.member != header.receiver for url in view.peer_urls)
        is_counted = is_named(header.timeline) or self.is_disposable or self.damaged.damage not in LOST_DISK
        is_voter = any(view.member == header.receiver and not view.is_learner for view in reply.members)
        if reply.ticket and reply.verdict == "wait" and is_voter and not is_counted:  # a rollout would empty them all
            self.waits_for = UNCOUNTED_DISK
            return
        if reply.ticket and reply.ticket not in self._tickets:
            self._tickets.append(reply.ticket)
        self.waits_for = reply.reason or self.waits_for
        if reply.verdict == "replaced":
            self.joined = JoinedCluster.from_reply(header, reply.members)
            if self.damaged.unshared_after is None and self._leaves is None:
                self.damaged.unshared_after = (
                    0 if shared_until is None and self._can_have_gone_on(header, reply) else shared_until
                )

    def _can_have_gone_on(self, header: PeerHeader, reply: peer.RepairReply) -> bool:
        """Whether an older copy can have had a quorum beside the cluster's: its voters are others, or unknown."""
        voters = {view.member for view in reply.members if not view.is_learner} - {header.receiver}
        damage, has_others = self.damaged.damage, self._voters != voters
        if is_named(self._timeline):
            return has_others and damage in (Damage.OUTDATED, Damage.REMOVED)
        if self._timeline == NO_TIMELINE and not self.predates_timelines and damage is not Damage.EMPTY:
            return True  # it has lost the file of its timeline, which can be one before a recovery
        # At cluster version 0.3 nothing compares its log with that of a recovery.
        has_data = self._old_store != NO_STORE or self.predates_timelines
        return has_data and (has_others or damage is Damage.REMOVED)

    def _add_contacts(self, urls: Iterable[str]) -> None:
        others = connect_urls(tuple(url for url in urls if url not in self._peer_urls))
        self.contacts = list(dict.fromkeys((*self.contacts, *others)))[:CONTACTS_MAX]

    def unshared(self, disk: Disk, unix_s: int) -> Unshared | None:
        """Return the mark for the old data if it can have writes that the cluster lacks.

        An attempt that a crash has interrupted counts too: this one may only have found that the log is missing.
        """
        folder = unfinished_folder(disk, self._old_store, DATA)
        earlier, after = read_mark(disk, folder) if folder else None, self.damaged.unshared_after
        if after is None or (earlier is not None and earlier.after <= after):
            return earlier
        return Unshared(after, self._old_store, unix_s, str(self.damaged))

    def memory_after(self, marked_until: int) -> Memory:
        """Return what the node remembers with its new identity. The index is as in `Sightings.after_repair`."""
        assert self.joined is not None, "the repair was granted"
        return Memory(self.joined.timeline, sightings=self.sightings.after_repair(marked_until))

    def set_aside(self, disk: Disk, unix_s: int, *, supersedes: bool) -> RepairStory:
        """Move the old data aside as `move_aside` does, and note the repair. The caller then stores the new identity.

        Raises:
            DiskFailed: a disk error.
        """
        assert self.joined is not None, "without a quorum everything stays where it is"
        kept = move_aside(disk, DATA, self.unshared(disk, unix_s), supersedes=supersedes, begun=self._begun)
        story = RepairStory(unix_s, self.damaged.damage.value, str(self.damaged), self._member, kept)
        note_story(disk, story)
        return story

    def note_log(self, disk: Disk, log_disk: Disk) -> None:
        """Before anything moves, leave what the log on `log_disk` has committed for the comparison with the copy.

        Only that shows a majority that was rolled back to where the store ends. Two timelines know where they parted.

        Raises:
            DiskFailed: the note cannot be written.
        """
        assert self.joined is not None, "the repair was granted"
        timeline, self._begun = self.joined.timeline, begun_folder(disk, DATA)
        is_same = self._leaves is None and is_named(timeline) and self._timeline in (timeline, NO_TIMELINE)
        if self._begun or self.unshared(disk, 0) is not None:
            return
        last = LOG_START
        with suppress(DiskFailed):  # the repair does not depend on the disk's old files
            names = sorted(name for name in log_disk.list(WAL_DIR) if is_same and segment_number_of(name) is not None)
            last = salvage(read_file(log_disk, f"{WAL_DIR}/{name}") or b"" for name in names)
        if last.index or disk.exists(STORE_DIR):  # an empty note still names the folder for the next attempt
            self._begun = new_folder(disk)
            replace_json(disk, self._begun, LOGGED_FILE, last)
            disk.sync_dir(".")


def writers_of(log: Path) -> dict[int, int]:
    """Return the data directories that the readable files in the folder `log` name, each with its cluster."""
    writers = {}
    for segment in files_in(log, ".wal"):
        with suppress(OSError, NodeError), segment.open("rb") as file:
            if found := unpack_head(file.read(HEAD_BYTES)):
                writers[found[0].store] = found[0].cluster
    return writers


def take_back_log(link: Path, store: StoreId) -> None:
    """Let `link` lead to the log of the directory `store` again, if a repair has moved that aside in `--wal-dir`.

    That repair has run while the directory's volume was not mounted, so what it has found out is hidden now.
    """
    if not is_symlink(link) or store in writers_of(log := link.resolve()):
        return
    disk = PosixDisk(log.parent)
    for folder in reversed(kept_folders(disk).values()):
        if writers_of(log.parent / folder / log.name).keys() == {store}:
            move_aside(disk, (log.name,), supersedes=False)
            disk.rename(f"{folder}/{log.name}", log.name)
            disk.sync_dir(".")
            return


def ask_for_repair(repair: Repair, listeners: Sequence[Address], tls: PeerTls, report: Callable[[str], None]) -> None:
    """Ask until the repair is granted or given up, however long that takes. `report` is told what the node waits for.

    Raises:
        StartRefused: the cluster refuses, or there is no other member.
    """
    with closing(SocketPoller()) as sockets, open_peer_port(sockets, listeners, tls) as port:
        links: dict[str, PushSocket] = {}
        ask_at, reported_at = time.monotonic(), dict[str, float]()
        began = ask_at
        while repair.joined is None and not repair.has_given_up(now := time.monotonic()):
            if not repair.contacts and not repair.has_met_members and now - began >= 2 * LISTEN_MS / 1000:
                raise StartRefused(f"{repair.damaged}. No other member is known that could repair it; {BY_HAND}")
            if now >= reported_at.get(repair.waits_for, now - REPORT_INTERVAL_S) + REPORT_INTERVAL_S:
                reported_at[repair.waits_for] = now
                report(repair.waits_for)
            if now >= ask_at:
                ask_at, request = now + ASK_INTERVAL_MS / 1000, pack_packet(ANONYMOUS_HEADER, [repair.next_request()])
                for url in repair.contacts:
                    if url not in links:
                        links[url] = PushSocket(
                            sockets, parse_url(url).peer_connect(), 1, RETRY_MS, connect_to=tls.connect
                        )
                    links[url].ping(now, receiver_runs=True)
                    links[url].send([request])
            sockets.wait(JOIN_POLL_MS)
            for packet in port.take():
                repair.receive(packet)
