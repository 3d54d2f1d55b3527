"""Whether a node without data may take the place of the cluster in a backup (docs/backup.md#restore-at-the-start).

A cluster with this setting rewrites a note every `BEAT_MS`, also when it is idle, and so does a node that restores. A
node goes on only after the bucket has not changed for three beats, and still has not after its own first note. Of two
that try at once, at least one sees the note of the other, and begins again.

A successor has won if its claim still holds after its full copy and its first beat; until then it has no directory. A
predecessor beats before it lists. So it sees that beat, or the successor sees its own and gives up.

Invariant: that silence is found without comparing two clocks.
"""

import random
import threading
import time
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import contextmanager, suppress
from itertools import pairwise
from typing import Final, NamedTuple

from backup.archive import Archive
from backup.bucket import Bucket, BucketFailed
from backup.catalog import NOWHERE, About, ArchiveError, Catalog, History, Target
from backup.names import FORMAT_DIR, FOUNDING, Generation, Note
from protocol.timeline import EMPTY_LINEAGE, Lineage, Origin, Timeline, has_fork, may_be_same
from protocol.types import Index

BEAT_MS: Final = 5000
BEAT_NAMES: Final = 16
"""Beats are the notes up to this number, which no member has. On a mount they take the names in turn."""
WAITING: Final = BEAT_NAMES + 1
"""The note with which a waiting node shows itself that a beat could have arrived. It breaks no silence."""
SILENT_BEATS: Final = 3
FOUNDING_MS: Final = 30_000
"""A founder has uploaded data within this time after its claim."""


def _latest(archive: Archive, cluster: int, asked: Collection[str]) -> tuple[History, dict[str, int]]:
    """Return the generation to restore, and when each file of the cluster was written."""
    catalog = archive.catalog(cluster)
    history = catalog.choose(Target())
    if history.about is None or not history.about.beats:
        raise ArchiveError("the cluster in the backup does not show whether it runs; restore it with `actd restore`")
    if not history.about.lineage:
        raise ArchiveError("at cluster version 0.3 nothing would stop an older disk; restore it with `actd restore`")
    if unasked := [url for urls in history.about.peer_urls if set(urls).isdisjoint(asked) for url in urls]:
        raise ArchiveError(
            f"the cluster in the backup has voters that this node cannot ask, at {', '.join(unasked)}; if those have "
            "lost their data too, restore it with `actd restore`"
        )
    end = Directory(0, history.about.lineage, history.generation.began_ms, history.end.index, is_only_voter=True)
    # A stranger can be its successor: etcdutl keeps neither id nor lineage.
    if catalog.strangers and (other := _successor(archive.catalog(is_for_node=True), end, has_data=False)):
        raise ArchiveError(
            f"the backup also has {other.folder}, which can be later. If that is the right one, give this node the "
            "initial flags of that cluster; move the folder of the other one to another URL"
        )
    if parent := catalog.replaced_by_hand(history):
        raise ArchiveError(
            f"a person has begun a timeline after {parent.generation.folder}, and nothing shows whether that was a "
            "drill. See `actd backup list`, and move the folders of the wrong side to another URL"
        )
    return history, {name: unix_ms for each in catalog.histories.values() for name, unix_ms in _stored(each).items()}


def _stored(history: History) -> dict[str, int]:
    probes = [note.name for note in history.notes("seen") if note.number == WAITING]
    probes += [note.name for note in history.notes("wanted")]  # `actd backup copy` shows no running member
    return {name: unix_ms for name, unix_ms in history.stored_ms.items() if name not in probes}


class Claim:
    """A node's note in the generation that it restores."""

    def __init__(self, archive: Archive, history: History, number: int) -> None:
        self._archive, self.history, self._number = archive, history, number
        self.note = self.renew()

    def renew(self) -> str:
        return self._archive.write_note(self.history.generation, "seen", self._number)

    def next_generation(self, unix_ms: int) -> int:
        """Return the name of a generation that begins now, and after all others that have a valid file."""
        histories = self._archive.catalog(self.history.generation.cluster).histories.values()
        return max([unix_ms, *(each.generation.began_ms + 1 for each in histories if each.about or each.points)])

    def holds(self) -> bool:
        """Return whether nobody else has written to the generation since it was listed."""
        generation = self.history.generation
        now = self._archive.catalog(generation.cluster).histories.get(generation)
        before, after = _stored(self.history), _stored(now) if now and now.points else {}
        return self.note in after and all(before.get(name) == at for name, at in after.items() if name != self.note)

    def wins(self, generation: Generation) -> bool:
        """Beat in the node's new generation, and return whether it may serve. After `BucketFailed` that is open."""
        if not self.holds():  # a predecessor that is back would stop for the beat
            return False
        self._archive.write_note(generation, "seen", 0)
        return self.holds()

    def give_up(self, generation: Generation) -> None:
        """Take back a beat, also one that is still on its way. That is a write, because deleting can be forbidden."""
        self._archive.write_note(generation, "withdrawn", 0)

    def clear_attempts(self) -> None:
        """Delete the copies of earlier attempts, which can take the room for this one. This claim has ended theirs."""
        histories = self._archive.catalog(self.history.generation.cluster).histories.values()
        attempts = [each for each in histories if each.is_attempt]
        if attempts and self.holds():  # otherwise one of them can be later
            for history in attempts:
                withdraw(self._archive, history)


def withdraw(archive: Archive, history: History) -> None:
    """Delete the beat and the copy of an attempt. Its other notes stay, to explain a manifest that arrives late."""
    beats = [note for note in history.notes("seen") if note.number == 0]
    with suppress(BucketFailed):  # the bucket may refuse deletions
        for file in (*beats, *(each for each in history.listed if not isinstance(each, Note))):
            archive.delete(file)


def await_claim(archive: Archive, cluster: int, asked: Collection[str], pause: Callable[[float], None]) -> Claim | None:
    """Wait for three beats, and return this node's claim to the backup; None if somebody else writes, or nobody can.

    That can be a member whose volume has come since it answered, so all must be asked again.

    Args:
        archive: the backup.
        cluster: the id of the node's cluster.
        asked: the peer URLs of the initial members, itself among them, which are known to have no data.
        pause: waits for some seconds.

    Raises:
        NodeError: the backup cannot be read, or does not tell what to restore.
    """
    number = random.SystemRandom().getrandbits(62)
    history, before = _latest(archive, cluster, asked)
    for beats in [1] * SILENT_BEATS + [random.SystemRandom().random()]:
        try:
            archive.write_note(history.generation, "seen", WAITING)
        except BucketFailed:
            pause(BEAT_MS / 1000)
            return None
        pause(beats * BEAT_MS / 1000)
    if _latest(archive, cluster, asked)[1] != before:
        return None
    claim = Claim(archive, history, number)
    claim.renew()  # a beat overwrites too, so a bucket that refuses this has shown no silence
    return claim if _latest(archive, cluster, asked)[1] | {claim.note: 0} == before | {claim.note: 0} else None


def claim_founding(bucket: Bucket) -> bool:
    """Note that this node founds a cluster at an empty URL; return False if another has just done the same."""
    own = f"{FOUNDING}{random.SystemRandom().getrandbits(62)}"
    bucket.put(own, b"")
    claims = {name: each.unix_ms for name, each in bucket.list(FORMAT_DIR).items() if name.startswith(FOUNDING)}
    if own in claims and sum(abs(claims[own] - unix_ms) < FOUNDING_MS for unix_ms in claims.values()) == 1:
        return True
    with suppress(BucketFailed):  # or its own next start would wait for it
        bucket.delete(own)
    return False


@contextmanager
def renewing(renew: Callable[[], object]) -> Iterator[None]:
    """Return a context in which a claim is renewed at each beat."""
    ended = threading.Event()

    def beat() -> None:
        while True:
            time.sleep(BEAT_MS / 1000)  # `Event.wait` can last as much longer as the clock is set back
            if ended.is_set():
                return
            with suppress(BucketFailed):
                renew()

    threading.Thread(target=beat, daemon=True).start()
    try:
        yield
    finally:
        ended.set()


class Directory(NamedTuple):
    """What the log of a member says about its place in the backup."""

    member: int
    lineage: Lineage
    generation: int
    last_index: int
    is_only_voter: bool
    times_ms: Mapping[Index, int] = {}
    """The times of the entries that its log still has."""
    highest_ms: int = 0
    """The highest time of its whole past; 0 if that is unknown."""

    def owns(self, history: History) -> bool:
        """Return whether its cluster writes that generation. Other voters can be ahead, also by a recovery."""
        is_named = history.generation.began_ms == self.generation
        theirs = history.about.lineage if history.about else ()
        if self.is_only_voter:
            end = history.named_end
            if 0 < self.highest_ms < end.unix_ms:
                return False  # an older image has gone on there, or at version 0.3 a successor
            is_same_entry = end.is_doubtful or self.times_ms.get(Index(end.index)) in (None, end.unix_ms)
            if is_named:
                return end.index <= self.last_index and is_same_entry
            return (
                not theirs and self.lineage == EMPTY_LINEAGE and not 0 < self.generation < history.generation.began_ms
            )
        if not self.lineage[-1].is_named:  # it is restored from a file, and its cluster can have begun without it
            return any(may_be_same(each.id, self.lineage[-1].id) for each in theirs)
        is_relative = not set(self.lineage).isdisjoint(theirs)
        return is_named or (is_relative and _last_restore(theirs) == _last_restore(self.lineage))

    def is_left_by(self, history: History) -> bool:
        """Return whether a member has gone on there without this one."""
        known, theirs = [each.id for each in self.lineage], history.about.lineage if history.about else ()
        return any(each.origin in (Origin.RECOVERY, Origin.FORCE) and each.id not in known for each in theirs)

    def has_all_of_unused(self, history: History) -> bool:
        """Return whether that was begun by its timeline, never got data, and notes only writes that it has."""
        about, late = history.about, [note.number for note in history.notes("late")]
        if about is None or about.copied or history.named_end != NOWHERE:
            return False
        return about.lineage == self.lineage and 0 < max(late, default=0) <= self.last_index

    def has_given_up(self, history: History) -> bool:
        """Return whether an operator has recovered it without the rest of that generation."""
        theirs = [each.id for each in history.about.lineage[-1:]] if history.about else []
        return any(parent.id in theirs and child.origin == Origin.RECOVERY for parent, child in pairwise(self.lineage))


def _last_restore(lineage: Lineage) -> Timeline | None:
    return next((each for each in reversed(lineage) if each.origin == Origin.RESTORE), None)


def successor_of(archive: Archive, directory: Directory) -> Generation | None:
    """Return a generation that can have later writes: any but its own, and those that it continues.

    A descendant that it has run beside is a drill, unless that has restored at its start: to a cluster that has hung,
    this one looks the same. So is an unrelated cluster without that setting.

    All clusters count, because a restore can change the id and lose the lineage. If there is none, the member shows
    that it is back and looks again, so a node that restores now either is found or gives up. A bucket that refuses
    this note, because it is full, refuses that node's claim too.

    Raises:
        BucketFailed: the backup cannot be read.
        ArchiveError: a generation can be later, and what it says about itself cannot be read.
    """
    catalog = archive.catalog(is_for_node=True)
    if found := _successor(catalog, directory):
        return found
    for history in catalog.of_timeline(directory.lineage[-1].id):
        with suppress(BucketFailed):
            archive.write_note(history.generation, "seen", directory.member)
    return _successor(archive.catalog(is_for_node=True), directory)


def replacement_of(catalog: Catalog, own: History, lineage: Lineage, revision: int) -> int | None:
    """Return the generation of a node that has started by itself in place of a running one; 0 if there is none.

    None means that this is not known yet. Such a node beats before it serves; until then its generation has no data,
    and it gives up at the predecessor's next beat. `lineage` and `revision` are those of the node itself, because the
    files of `own` can be deleted.
    """
    is_founder = revision <= 1 and not own.points and [each.origin for each in lineage] == [Origin.FOUNDING]
    found: int | None = 0
    for other in catalog.histories.values():
        if other.unread_about and other.named_end.term > own.named_end.term:
            found = None
        elif (about := other.about) and other.named_end != NOWHERE and lineage:
            is_second_founder = is_founder and about.beats and set(lineage).isdisjoint(about.lineage)
            is_later = any(each.id == lineage[-1].id for each in about.lineage[:-1])
            if is_second_founder or (about.is_successor and is_later):
                if any(note.number == 0 for note in other.notes("seen")):
                    return other.generation.began_ms
                found = None
    return found


def ceding(catalog: Catalog, own: History, successor: int, written: int) -> About | None:
    """Return the note of a replaced node; None if its successor lacks the entry `written`, its `last_write`."""
    other = catalog.histories.get(own.generation._replace(began_ms=successor))
    later = other.timelines_after(own) if other else ()
    if not (own.about and later and written <= later[0].last_inherited):
        return None
    return own.about.model_copy(update={"ceded_at": later[0].last_inherited})


def has_leader(archive: Archive, directory: Directory, pause: Callable[[float], None]) -> bool:
    """Return whether a leader beats in a generation of the directory's cluster. `pause` waits for some seconds."""

    def beats() -> set[tuple[str, int]]:
        own = filter(directory.owns, archive.catalog(is_for_node=True).histories.values())
        return {
            (at.name, each.stored_ms[at.name]) for each in own for at in each.notes("seen") if at.number <= BEAT_NAMES
        }

    before = beats()
    for _ in range(SILENT_BEATS):
        pause(BEAT_MS / 1000)
        if beats() - before:
            return True
    return False


def _successor(catalog: Catalog, directory: Directory, *, has_data: bool = True) -> Generation | None:
    own = [each for each in catalog.histories.values() if directory.owns(each) and not directory.is_left_by(each)]
    timeline = directory.lineage[-1]

    def is_excused(other: History) -> bool:
        if other.about is None:
            return False
        if directory.has_all_of_unused(other) or any(each.has_moved_from(other) for each in own):
            return True
        is_drill = any(other.timelines_after(each) and each.has_run_beside(other) for each in own)
        is_stranger = has_data and set(other.about.lineage).isdisjoint(directory.lineage) and not other.about.beats
        is_drill |= is_stranger and any(each.about and other.generation.began_ms in each.about.branches for each in own)
        is_drill &= not other.about.is_successor
        return is_drill or has_fork(other.about.lineage, directory.lineage) or directory.has_given_up(other)

    others = [each for each in catalog.beside(directory.lineage) if not is_excused(each)]
    for history in reversed(others):
        if history not in own and not history.unread_about:
            return history.generation
    own_term = min([each.end.term for each in catalog.of_timeline(timeline.id)], default=timeline.branch.term)
    noted_ms = max([each.noted_ms for each in own], default=0)  # unread notes from before its own stop nothing
    for history in others if directory.is_only_voter else [each for each in others if each not in own]:
        # Every restore from a backup raises the term.
        if history.named_end.term > own_term or (history.unread_end and history.noted_ms >= noted_ms):
            history.check_about("see with `actd backup list` whether it is later, and then restore that --generation")
    return None
