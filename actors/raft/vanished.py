"""Histories that had writes of their own, and are no longer heard.

That is another timeline, or this one on older directories that have gone on. Such a directory can lie below a mount
point, or be the volume of another cluster, and so can one that has kept them in a marked folder. Then only those who
have heard it can tell a person. `protocol.sightings` says what ends that.
"""

from collections.abc import Callable, Collection, Sequence
from hashlib import sha256
from typing import Final
from zlib import crc32

from protocol.damage import Damage
from protocol.messages.peer import DurablePingReply, RepairRequest, TimelineReport
from protocol.sightings import Run, Sighting, Sightings
from protocol.timeline import TimelineId
from protocol.types import COUNT_MAX, MemberId
from protocol.urls import connect_urls
from raft.configuration import Configuration
from raft.core import Raft

RIVAL_ELECTION_TIMEOUTS: Final = 10
"""For so long another history counts as heard. And so long a member with own writes looks for the others."""
UNNAMED_STEP_MS: Final = 10_000
"""The unit of the extent of a history that names no run: the time for which it has been heard."""


def places_of(report: TimelineReport, table: Configuration, *, is_vouched: bool) -> tuple[str, ...]:
    """Return where a rival is. One that `is_vouched` has got our call at a member's address, whatever URLs it names."""
    records = (table.members | table.awaited()).values()
    if not is_vouched or listed_urls(report.peer_urls, table):
        return report.peer_urls
    named = [each for each in records if each.name == report.name] or records
    return tuple([url for each in named for url in each.peer_urls])


def listed_urls(urls: tuple[str, ...], table: Configuration, former: Collection[str] = ()) -> tuple[str, ...]:
    """Return those that are of a member or of an awaited one, or lead to one of the `former` ones."""
    known = [url for each in (table.members | table.awaited()).values() for url in each.peer_urls]
    return tuple([url for url in urls if url in known or not set(former).isdisjoint(connect_urls((url,)))])


class Vanished:
    """This member's sightings. `remember` gets each change."""

    def __init__(
        self, known: Sightings, random_bits: Callable[[int], int], remember: Callable[[Sightings], None]
    ) -> None:
        self.known, self._random_bits, self._remember = known, random_bits, remember
        self._id = 0
        self._knows_marks = False
        self._marks: dict[MemberId, list[Run]] = {}
        """Those that each member has last called its own. An older copy of its directory has its id too."""
        self._heard: dict[int, tuple[int, int]] = {}
        """How far and until when another history has the run of a sighting, and so is a finding itself."""
        self._asking_until: dict[str, int] = {}
        """Until when a directory with data is known to wait for its repair at an address."""

    def _set(self, known: Sightings) -> None:
        self.known = known
        self._remember(known)

    def runs(self, core: Raft) -> tuple[Run, Run]:
        """Return the runs by which another timeline, and another history of this one, know its writes.

        All members have the first, so any can end it: its id is the term of the last entry (thesis, section 3.5), and
        each start skips terms at random. An only member skips none, but its copies add members with other ids. The
        second is that of this process: machines that resume with their memory split a timeline within one term.
        """
        self._id = self._id or self._random_bits(63) | 1
        table, last = core.configuration, core.log.last
        process = Run(self._id, last.index)
        if len(table.members) == 1 or not table.lineage[-1].is_named:
            return process, process
        digest = sha256(f"{table.lineage[-1].id} {last.term} {sorted(table.members)}".encode()).digest()
        return Run(int.from_bytes(digest[:8]) & COUNT_MAX | 1, last.index), process

    def show(self, core: Raft, *, is_split: bool) -> None:
        """Note that another history can have heard of this one's writes; `is_split`: one of the same timeline."""
        self._set(self.known.with_shown(self.runs(core)[is_split]))

    def note(self, core: Raft, timeline: TimelineId, urls: tuple[str, ...], run: Run) -> None:
        """Note that a history at these addresses has writes that ours lacks. Only a person ends one without a `run`."""
        if urls and not run.id:
            place = crc32(f"{timeline} {urls}".encode())
            run = Run((self.runs(core)[1].id ^ place) & ~1, core.now // UNNAMED_STEP_MS)
        self._set(self.known.with_seen([Sighting(timeline, url, run) for url in urls]))
        self.hear(core, timeline, (run,), goes_on=False)

    def hear(self, core: Raft, timeline: TimelineId, runs: Sequence[Run], *, goes_on: bool) -> None:
        """Note that a history with these runs answers. If the first `goes_on`, other members can have heard more of it.

        Its timeline alone shows nothing, because an older copy has that too.
        """
        self._heard = {key: heard for key, heard in self._heard.items() if heard[1] > core.now}
        keys = {_key(each.timeline, each.run) for each in self.known.seen}
        for at, run in enumerate(runs):
            key = _key(timeline, run)
            extent = COUNT_MAX if (goes_on and not at) or not run.id % 2 else run.extent
            if key in keys and extent >= self._heard.get(key, (0, 0))[0]:
                self._heard[key] = extent, _heard_until(core)

    def _is_heard(self, core: Raft, sighting: Sighting) -> bool:
        extent, until = self._heard.get(_key(sighting.timeline, sighting.run), (0, 0))
        return core.now < until and extent >= sighting.run.extent

    def _is_kept(self, mark: Sighting, keepers: Collection[MemberId]) -> bool:
        return mark.keeper in keepers and mark.run in self._marks.get(mark.keeper, [mark.run])

    def on_marks(self, newest: int | None) -> None:
        """Note the number of this directory's newest marked folder; 0 if it has none, None if that is unknown."""
        self._knows_marks |= newest is not None
        if newest is not None and newest != self.known.mark.extent:
            self._set(self.known.with_mark(Run(self._random_bits(63) | 1, newest) if newest else Run()))

    def end(self, runs: Collection[Run]) -> None:
        self._set(self.known.without(runs))

    def on_repair_request(self, core: Raft, request: RepairRequest) -> None:
        record = core.configuration.members.get(request.member) or core.configuration.returning.get(request.member)
        if record is not None and request.damage not in (Damage.EMPTY.value, Damage.OUTDATED.value):
            self._asking_until = {url: until for url, until in self._asking_until.items() if until > core.now}
            self._asking_until |= dict.fromkeys(record.peer_urls, _heard_until(core))

    def told(self, core: Raft, timeline: TimelineId) -> tuple[tuple[Sighting, ...], tuple[Run, ...]]:
        """Return the sightings and the ended runs for a reply to a ping. No run ends before its mark is told."""
        known, record = self.known, core.configuration.members.get(core.member)
        urls = record.peer_urls[:1] if record and known.mark.id else ()
        seen = (*known.seen, *[Sighting(timeline, url, known.mark, core.member) for url in urls])
        return seen, (*known.ended, *known.shown) if self._knows_marks and record else ()

    def on_told(self, core: Raft, sender: MemberId, reply: DurablePingReply) -> None:
        """Merge what a member knows. It can be of another history until it has committed an entry of our leader."""
        is_ours = reply.has_leader and reply.shares_leader and reply.committed.term == core.term
        own = [each for each in reply.sightings if each.keeper == sender]
        self._marks = {each: runs for each, runs in self._marks.items() if each in core.configuration.members}
        self._marks |= {sender: [each.run for each in own], core.member: []}
        # A repair gives a keeper another id, and an update another address. Only it knows which are the last.
        moved = [each.run for each in own if each not in self.known.seen]
        marks = [each.run for each in (*self.known.seen, *own) if each.keeper]
        known = self.known._replace(seen=tuple([each for each in self.known.seen if each.run not in moved]))
        known = known.without(reply.ended if is_ours else ())
        self._set(known.with_seen([*own, *[each for each in reply.sightings if is_ours and each.run not in marks]]))

    def unheard(self, core: Raft, keepers: Collection[MemberId]) -> tuple[Sighting, ...]:
        """Return the sightings of histories that are silent, and the marks that none of `keepers` reports itself."""
        return tuple([
            each for each in self.known.seen
            if not (self._is_kept(each, keepers) if each.keeper else self._is_heard(core, each))
            if each.keeper or core.now >= self._asking_until.get(each.peer_url, 0)
        ])  # fmt: skip


def _key(timeline: TimelineId, run: Run) -> int:
    """Each witness has an id of its own for a history that names none."""
    return run.id if run.id % 2 else timeline


def _heard_until(core: Raft) -> int:
    return core.now + RIVAL_ELECTION_TIMEOUTS * core.config.election_timeout_ms
