"""The rules by which readings become findings. docs/doctor.md lists them with their thresholds.

Invariant: a finding is about the present or the last ten minutes, so it ends by itself after its cause. Only a gap
in the backup, its loss and doubtful times are named for a day, a lost disk for an hour, and unshared writes
until somebody dismisses them.
"""

import shlex
import statistics
from collections.abc import Callable, Iterable, Iterator, Sequence
from datetime import UTC, datetime
from itertools import permutations
from typing import Final, Literal, NamedTuple

from actd.doctor import advice
from actd.doctor.backup import FIRST_COPY_S, backup_state, time_text
from actd.doctor.reading import CLOCK_SKEW_S, LOW_DISK_BYTES, SILENT_S, MemberReading, Reading, is_nearly_full
from actd.errors import OTHER_CLUSTER
from actd.units import duration_text, size_text
from protocol.documents.status import DISTRUSTED_S, SAVING, UNKNOWN_ORIGIN, Deletion, DisputedHash, OtherTimeline
from protocol.documents.usage import OTHERS, Load, key_text
from protocol.urls import parse_url

DAY_S: Final = 86400
SLOW_FSYNC_S: Final = 0.05
ROUND_TRIPS_PER_ELECTION_TIMEOUT: Final = 10
"""As etcd's guide "Tuning" demands."""
LEADER_CHANGES_MAX: Final = 3
CALLED_S: Final = 600
FULL_SHARE: Final = 0.8
HISTORY_REVISIONS: Final = 100_000
HISTORY_SHARE: Final = 0.1
"""Of the quota. History matters above this or `HISTORY_REVISIONS`, if there are `REVISIONS_PER_KEY`."""
REVISIONS_PER_KEY: Final = 5
SOURCE_LAG_S: Final = 30
CERTIFICATE_DAYS: Final = 30
FLOOD_OPEN_REQUESTS: Final = 100
FLOOD_BYTES_PER_S: Final = 10 << 20
"""With `FLOOD_OPEN_REQUESTS` the limits of one connection. Those of a host are `HOST_CONNECTIONS` times as high."""
HOST_CONNECTIONS: Final = 5
ROOT_ONLY_KINDS: Final = frozenset({"flood", "overload", "stalled_watcher"})
"""The findings that name clients and keys."""
_COMPACT: Final = "actdctl compact"
_DEFRAG: Final = "actdctl defrag"
READ_ONLY: Final = "The cluster is a read-only copy"
_SOURCE_COMMANDS: Final = ("actd migrate status", "actd standby status")
_TWO_CLUSTERS: Final = "Clients can see two stores. Correct their endpoints, or see docs/timelines.md."
_CAUSES: Final = frozenset({"two_timelines", "diverged"})
_SPLIT_KINDS: Final = frozenset({"down", "no_quorum", "not_returned", "behind", "cut_off", "broken_link", "no_leader"})
"""What a member of another timeline looks like."""
_NO_LEADER: Final = "Check the members' logs, that their disks answer, and that they reach each other's peer URLs."
_IF_SPLIT: Final = "If the two histories are the cause, only the choice between them helps. If not: "
_OWN_STATES: Final = {
    "withdrawn": (
        "has stopped for another timeline",
        "Its cluster was just founded empty, restored or moved here, and has met another one that has its address.",
        "If its volume was not mounted, start it on that. Otherwise its log has the remedy, as serving_stopped:",
        ("actd timeline show", "actd timeline keep TIMELINE"),
    ),
    "superseded": (
        "does not vote beside another timeline",
        "It has met a cluster that was recovered, forced or restored, has newer CAs, or is older than its empty one.",
        "Choose that one here; or if it was a mistake, stop it and choose this member's own:",
        ("actd timeline show", "actd timeline keep TIMELINE"),
    ),
    "copy": (
        "is not at its member's address",
        "It can be a copy whose original still runs, so it speaks to no other member.",
        "For a drill, run `actd fork` on it. If the member has moved here (without a quorum: `actd recover`):",
        ("actdctl member update MEMBER PEER_URL",),
    ),
    "contested": (
        "was removed by another member that has gone on without it",
        "That is so after `actd recover`. Cluster version 0.3 has no timelines, so nothing shows which side is right.",
        "Stop the wrong side, move its directories away, and start it. If this member is of the right one, then on it:",
        ("actd timeline show", "actd timeline keep TIMELINE"),
    ),
    "replaced": (
        "serves from a directory that was replaced",
        "It has had a leader, although a member says that a repair or a recovery has taken its place away.",
        "Look for volumes that were rolled back or mounted late, and start these members on their latest directories.",
        (),
    ),
}


class Finding(NamedTuple):
    """One problem. `remedy` says what to do, and `commands` are its steps in order."""

    kind: str
    severity: Literal["bad", "warn", "note"]
    title: str
    evidence: str
    remedy: str
    commands: tuple[str, ...] = ()


def _last_deletion(reading: Reading) -> Deletion | None:
    """Return the last large deletion of a day."""
    found = [each.state.deletion for each in reading.answering if each.state.deletion]
    recent = [each for each in found if reading.time - each.time < DAY_S]
    return max(recent, key=lambda each: each.revision, default=None)


def _sparing(finding: Finding, deletion: Deletion) -> Finding:
    """Return it without a compaction, which could take the only copy of deleted keys."""
    if _COMPACT not in finding.commands:
        return finding
    warning = f" Compact only if the large deletion of revision {deletion.revision}, and any before it, was meant."
    steps = tuple(each for each in finding.commands if each != _COMPACT)
    return finding._replace(evidence=finding.evidence + warning, commands=steps)


def diagnose(before: Reading, now: Reading, full_in_s: Callable[[str], float | None]) -> list[Finding]:
    """Return the problems of `now`: two histories first, since they can explain the rest, then the worst.

    `before` is some seconds older, or the same if there is none.
    """
    if not now.answering:
        reasons = [f"{each.name}: {each.error}" for each in now.members] or [str(now.error)]
        remedy = "Check the endpoints and the network, and start the members that do not run."
        return [Finding("unreachable", "bad", "No member answers", "; ".join(reasons), remedy)]
    earlier = {finding.title for finding in passing(before)} if before is not now else set()
    found = [
        *_absent(now),
        *_awaited(now),
        *_timelines(now),
        *_vanished(now),
        *_diverged(now),
        *(finding for finding in passing(now) if finding.title in earlier),
    ]
    found += [*_lost_disks(now), *_damage(now), *_undecided(now), *_feeders(now), *_retentions(now)]
    found += [*_alarms(now), *_setup(now), *_elections(now), *_clocks(now), *_history(now), *_backup(now)]
    for member in now.answering:
        old = next((each for each in before.answering if each.id == member.id and each is not member), None)
        found += [*_space(member, full_in_s(member.name)), *_ports(member), *_certificates(member, now.time)]
        found += [*_slow_disk(member, old), *_broken_log(member), *_unshared(member), *_scrub(member, now.time)]
        found += _called(member, now)
        if old is not None:
            found += [*_behind(member, before, now), *_stalled_watchers(member, old)]
    if before is not now and not (before.working or now.working) and all(each.severity != "bad" for each in found):
        found.append(Finding("no_leader", "bad", "No voter works", tolerance_text(now), _NO_LEADER))
    if (deletion := _last_deletion(now)) and deletion.revision > now.newest.compacted:
        found = [_sparing(each, deletion) for each in found]
    if any(finding.kind in _CAUSES for finding in found):
        found = [each._replace(remedy=_IF_SPLIT + each.remedy) if each.kind in _SPLIT_KINDS else each for each in found]
    return sorted(found, key=lambda finding: (finding.kind not in _CAUSES, finding.severity != "bad"))


def notes(reading: Reading) -> Iterator[Finding]:
    """Yield what an operator should know of a cluster, although it can be meant so."""
    state = reading.newest
    if state.is_following:
        evidence = "It follows etcd or a backup, and refuses writes until `actd migrate switch` or `standby promote`."
        remedy = "To see how far it is, run one of these on a member:"
        yield Finding("read_only", "note", READ_ONLY, evidence, remedy, _SOURCE_COMMANDS)
    if last := _last_deletion(reading):
        evidence = f"Revision {last.revision} has deleted {last.keys:,} keys at {time_text(last.time)}."
        remedy = "The log has earlier ones as large_deletion. If it was a mistake that nobody has undone yet:"
        undo = f"actdctl undo --revision {last.revision}"
        yield Finding("large_deletion", "note", "A large deletion", evidence, remedy, (undo,))
    if len(reading.voters) == 1:
        evidence = "Nothing is served while it is down, and its disk can have the only copy of a write."
        remedy = "For production, add two members. For each:"
        yield Finding("single_voter", "note", "A single voter", evidence, remedy, advice.add_steps(state))
    if state.build and not state.is_following and backup_state(reading) is None:
        evidence = "Nothing restores the keys after the loss of all disks, unless you save snapshots."
        remedy = f"Restart the members one by one with {advice.BACKUP.text(state)} (docs/backup.md)."
        yield Finding("no_backup", "note", "No continuous backup", evidence, remedy)


def passing(reading: Reading) -> Iterator[Finding]:
    """Yield the problems that a healthy cluster has for a moment. Their titles have no measured numbers."""
    yield from _leadership(reading)
    yield from _links(reading)
    yield from _second_cluster(reading)
    yield from _rotation(reading)
    yield from _unlisted(reading)
    if reading.leader is not None:  # without one, the requests of every client pile up
        for member in reading.answering:
            yield from _flood(member)


def _unlisted(reading: Reading) -> Iterator[Finding]:
    for each in reading.answering if len(reading.members) > 1 else ():
        if url := each.state.unlisted_url:
            evidence = f"It is at {url}, and the member list has {','.join(each.member.peer_urls)}."
            remedy = "The others lose it at their next restart. Move it now, or correct the list:"
            steps = (f"actdctl member update {each.id} {url}",)
            yield Finding("unlisted", "bad", f"{each.name} has another peer URL", evidence, remedy, steps)


def _retentions(reading: Reading) -> Iterator[Finding]:
    kept = {each.name: each.state.retention for each in reading.answering if each.state.retention}
    if len(set(kept.values())) > 1:
        shown = ", ".join(f"{name} keeps {retention}" for name, retention in kept.items())
        evidence = f"Whichever leads compacts by its own setting: {shown}."
        remedy = "Give every member the same automatic compaction, and restart them one by one."
        yield Finding("retention", "warn", "The members keep different histories", evidence, remedy)


def _feeders(reading: Reading) -> Iterator[Finding]:
    feeding = [(each, each.state.feeder) for each in reading.answering if each.state.feeder]
    if not feeding and reading.newest.is_following:
        evidence = "It refuses writes, and no member that answers has a running feeder."
        remedy = "Run one of these on a member:"
        yield Finding("source", "bad", "The cluster is a copy that follows nothing", evidence, remedy, _SOURCE_COMMANDS)
    for member, feeder in feeding:
        remedy = f"Run one of these on {member.name}:"
        if feeder.problems:
            evidence = "Its log has the reason, as feeder_problem."
            yield Finding(
                "source", "bad", f"The feeder of {member.name} has a problem", evidence, remedy, _SOURCE_COMMANDS
            )
        elif feeder.lag_s > SOURCE_LAG_S:
            evidence = f"It may lack the last {duration_text(feeder.lag_s)}."
            yield Finding("source", "warn", "The cluster is behind its source", evidence, remedy, _SOURCE_COMMANDS)


def _sentence(reason: str) -> str:
    return f"{reason[0].upper()}{reason[1:]}." if reason.partition(" ")[0].isalpha() else f"{reason}."


def _names(members: Iterable[MemberReading]) -> str:
    *first, last = [each.name for each in members] or ["none"]
    return f"{', '.join(first)} and {last}" if first else last


# --- members and their links ---------------------------------------------------------------------------


def tolerance_text(reading: Reading) -> str:
    """Return a sentence on how many more failures the cluster tolerates."""
    more = reading.failures_tolerated
    working = f"{len(reading.working)} of {len(reading.voters)} voters work"
    if more < 0 and sum(map(reading.works, reading.voters)) > len(reading.voters) // 2:
        return f"{working}: the cluster tolerates no more failures, and writes may wait for voters that catch up."
    if more < 0:
        return f"{working}: there is no quorum, so no write is served."
    return f"{working}: the cluster tolerates {more or 'no'} more {'failure' if more == 1 else 'failures'}."


def _absent(reading: Reading) -> Iterator[Finding]:
    absent = [each for each in reading.members if not each.answers]
    down = [each for each in absent if not reading.works(each)]
    waiting = {repair.member: repair for each in reading.members for repair in each.state.waiting_repairs}
    causes = {member: repair.cause for member, repair in waiting.items()}
    lost = [each for each in down if each in reading.voters]
    has_majority = len(reading.voters) - len(lost) > len(reading.voters) // 2
    if not has_majority and reading.leader is None:
        evidence = f"Of {len(reading.voters)} voters, {_names(lost)} did not answer. No write is served."
        survivor = max(reading.answering, key=lambda each: (each in reading.voters, each.state.applied))
        remedy = "If this machine may be cut off, run doctor on theirs first. "
        remedy += f"Start them again. Only if they are lost for good, run this on the machine of {survivor.name}:"
        first_steps: tuple[str, ...] = (advice.recover_step(survivor.state),)
        if replaced := [each for each in lost if causes.get(each.id) == "removed"]:
            evidence += f" {_names(replaced)} run on directories that a repair has replaced by newer ones."
            remedy, first_steps = "Start all members on their latest directories, which can be below a mount point.", ()
        elif emptied := [each for each in lost if causes.get(each.id) == "empty"]:
            evidence += f" {_names(emptied)} run on empty directories."
            remedy = f"Check that their volumes are mounted. Only if that data is gone for good, on {survivor.name}:"
        yield Finding("no_quorum", "bad", "No quorum", evidence, remedy, first_steps)
    held = {each.member for each in reading.newest.held_repairs}
    for each in absent:
        if each.id in held:
            yield _held(each, reading)
        elif repair := waiting.get(each.id):
            evidence = f"Cause: {repair.cause}. It waits for {repair.waits_for}."
            remedy = "Its log says what to do." if "a person" in repair.waits_for else "It goes on by itself."
            yield Finding("repair", "warn", f"{each.name} waits for its repair", evidence, remedy)
        elif each in down:
            evidence = f"{_sentence(each.error)} {tolerance_text(reading)}"
            remedy = (
                f"Look at its log, and start it with {advice.start_text(reading.newest, each.member.name or 'NAME')}."
            )
            steps: tuple[str, ...] = ()
            if has_majority and advice.setup_of(reading.newest) == "init":
                remedy += f" If its disk is lost, run the line of `actd token` there{advice.same_place(each.member)}."
            if has_majority:
                remedy += " Only if its machine is gone for good, replace it:"
                steps = (f"actdctl member remove {each.id}", *advice.add_steps(reading.newest))
            yield Finding("down", "bad" if each in lost else "warn", f"{each.name} is down", evidence, remedy, steps)
        else:
            evidence = f"{_sentence(each.error)} The other members hear it."
            remedy = "Check its firewall and its --advertise-client-urls. Nothing else is known of it from here."
            yield Finding("unreachable", "warn", f"{each.name} does not answer clients", evidence, remedy)


def _held(member: MemberReading, reading: Reading) -> Finding:
    evidence = (
        "It has started with an empty or older directory within an hour after another member did, so their volumes are "
        f"probably not mounted. {tolerance_text(reading)}"
    )
    remedy = (
        "Stop no other member. Mount its volume, and restart it. If you replace disks on purpose, start all members "
        f"with {advice.DISPOSABLE_DISKS.text(reading.newest)}. Only if its data is really gone:"
    )
    steps = (f"actdctl repair allow {member.id}",)
    return Finding("repair_held", "bad", f"The repair of {member.name} waits for you", evidence, remedy, steps)


def _lost_disks(reading: Reading) -> Iterator[Finding]:
    for each in reading.newest.lost_disks:
        evidence = (
            "It has started with an empty or older directory or a damaged log, and gets the data from the others."
        )
        remedy = (
            "If you have not replaced its disk, check that its volume is mounted; restart it only while all others "
            "work. For an hour, the next such member waits for you; then this finding ends."
        )
        yield Finding("lost_disk", "warn", f"{each.name} has lost its disk", evidence, remedy)
    for member in [each for each in reading.answering if each.state.is_rolled_back]:
        evidence = "Another member knows of later entries that it has had. It is not ready until a restart."
        remedy = (
            "Start the members that are down. Mount its volume, and restart it. If that is lost, restart it only when "
            "all follow one leader; otherwise run `actd recover` on a member without this finding."
        )
        yield Finding("rolled_back", "bad", f"{member.name} has started on an older directory", evidence, remedy)


def _broken_log(member: MemberReading) -> Iterator[Finding]:
    if file := member.state.damaged_log:
        evidence = f"The scrub has found damage in {file}, and there is no room for a new file. A start would fail."
        remedy = "Do not restart it. Make room while it runs, and this ends within a minute. Save the data first:"
        title, steps = f"The log of {member.name} is damaged", ("actdctl snapshot FILE",)
        yield Finding("log_damaged", "bad", title, evidence, remedy, steps)
    if directory := member.state.deleted_directory:
        evidence = (
            f"Its log is no longer in {directory}, which was emptied, replaced or mounted over. What it has, "
            "and what it writes, ends with its processes."
        )
        remedy = "Save the keys at once. Then restart such members one by one, each when the last is ready:"
        steps = ("actdctl export '' > keys.jsonl",)
        yield Finding("log_deleted", "bad", f"The files of {member.name} are gone", evidence, remedy, steps)


def _unshared(member: MemberReading) -> Iterator[Finding]:
    for each in member.state.unshared_folders:
        folder = shlex.quote(each)
        evidence = f"A repair has moved its old data to {each}. Those writes can be acknowledged ones."
        evidence += " If its cause was `differs`, that store is probably wrong: then only compare, and dismiss it."
        evidence += " If `actd unshared list` says that the copy may differ, either of the two can be wrong."
        evidence += " Without a third witness the member is then not ready until you dismiss it, and gets no new vote."
        remedy = "On its machine, export them and see what they would change. Import what you need, then dismiss them:"
        steps = (
            f"actd unshared export {folder} unshared.jsonl",
            "actdctl import --dry-run unshared.jsonl",
            f"actd unshared dismiss {folder}",
        )
        title = f"{member.name} has old data with writes that the cluster lacks"
        yield Finding("unshared_writes", "bad", title, evidence, remedy, steps)


def _awaited(reading: Reading) -> Iterator[Finding]:
    is_init = advice.setup_of(reading.newest) == "init"
    rejoin = " If its disk is lost, run the line of `actd token` there, with its old --host and --port." * is_init
    for each in reading.newest.awaited:
        evidence = f"A recovery or a restore has gone on without it. {tolerance_text(reading)}"
        remedy = (
            f"Start it with {advice.start_text(reading.newest, each.name)}, and it joins again; one that has never "
            f"started must be added anew, and a moved one needs `member update`.{rejoin} If it is gone for good:"
        )
        steps = (f"actdctl member remove {each.member}",)
        if each in reading.newest.held_repairs:
            evidence += f" With an empty directory it waits for `actdctl repair allow {each.member}`."
        yield Finding("not_returned", "warn", f"{each.name} has not returned", evidence, remedy, steps)


def _second_cluster(reading: Reading) -> Iterator[Finding]:
    for each in [each for each in reading.answering if each.state.has_twin]:
        evidence = "It gets the answers to another node with a copy of its data. That can cost the cluster its vote."
        remedy = "Stop or fork a drill. After a move, stop the old node; restart the new one if it gets no leader."
        yield Finding("runs_twice", "bad", f"{each.name} runs twice", evidence, remedy)
    for each in reading.answering:
        if OTHER_CLUSTER in each.error:
            yield Finding("two_clusters", "bad", f"{each.name} is another cluster", each.error, _TWO_CLUSTERS)
    for each in reading.strangers:
        if each.state.has_leader and each.id not in [member.id for member in reading.members]:
            evidence = f"It is member {each.id}, which has a leader and is not in the member list of the others."
            title = f"{each.member.client_urls[0]} is another cluster"
            yield Finding("two_clusters", "bad", title, evidence, _TWO_CLUSTERS)
    serving = [each for each in (*reading.answering, *reading.strangers) if each.state.has_leader]
    names = {own.timeline: each.name for each in serving if (own := each.state.timeline)}
    if len(names) > 1 and not any(each.state.other_timelines for each in serving):
        evidence = f"They serve different timelines: {', '.join(f'{name} {id_}' for id_, name in names.items())}."
        yield Finding("two_clusters", "bad", "The members are of different clusters", evidence, _TWO_CLUSTERS)


def _called(member: MemberReading, reading: Reading) -> Iterator[Finding]:
    """Any stranger can call so. It is likely to be true only for the single member that a repeated `init` makes."""
    if reading.time + member.ahead_s - (member.state.distrusted_time or 0) < DISTRUSTED_S:
        evidence = "Another member has newer CAs, and refuses it."
        remedy = "Stop the side that is wrong, by the log's peer_tls_failed, and `actd join` it to the other one."
        yield Finding("two_timelines", "bad", f"{member.name} has missed a rotation", evidence, remedy)
    elif reading.time - (member.state.other_cluster_time or 0) < CALLED_S:
        evidence = (
            "A member with other CAs has called it within ten minutes; its log has the address, as peer_tls_refused. "
            "Unless it has missed a rotation, that cluster can have the real data."
        )
        remedy = (
            "If `actd init` was repeated here by mistake, stop this node, and mount its directory or `actd join` that "
            "cluster. If the caller is a forgotten machine, or has missed a rotation, stop it."
        )
        title = f"Another cluster has {member.name} as its member"
        yield Finding("two_clusters", "bad" if len(reading.members) == 1 else "warn", title, evidence, remedy)


def _diverged(reading: Reading) -> Iterator[Finding]:
    for member in [*reading.answering, *reading.strangers]:
        for each in member.state.diverged[:1]:
            evidence = f"It ignores member {each.member}: {each.reason}. Both can have acknowledged writes."
            remedy = (
                "A directory was rolled back, cloned, forced or restored. Decide which side is right, and stop the "
                "other one. Save its data as below, move its directories away, and start it again. Restart the member "
                "that has this finding in any case."
            )
            title = f"{member.name} has another history than a member"
            yield Finding("diverged", "bad", title, evidence, remedy, ("actd snapshot DATA_DIR FILE",))


def _timelines(reading: Reading) -> Iterator[Finding]:
    heard: dict[tuple[str, str], list[tuple[MemberReading, OtherTimeline]]] = {}
    for member in [*reading.answering, *reading.strangers]:
        if own := member.state.timeline:
            if own.state in _OWN_STATES:
                title, evidence, remedy, steps = _OWN_STATES[own.state]
                yield Finding("timeline", "bad", f"{member.name} {title}", evidence, remedy, steps)
            for other in member.state.other_timelines:
                heard.setdefault((own.timeline, other.timeline), []).append((member, other))
    for (own_id, other_id), views in heard.items():
        if (other_id, own_id) in heard and other_id < own_id:
            continue  # both sides have answered
        here, other = _names(member for member, _ in views), max(views, key=lambda each: each[0].state.applied)[1]
        parted = f"They parted after entry {other.parted_at}. Since then" if other.parted_at else "They are unrelated;"
        evidence = (
            f"Timeline {own_id} is that of {here}, and {other_id} ({other.origin}) that of {other.member} at "
            f"{other.peer_urls}. {parted} the first has {other.own_writes} writes, and the second "
            f"{other.their_writes}."
        )
        remedy = (
            "If one of them is a drill, stop it. Or choose one, on a member of the side that is to give up its data:"
        )
        steps = ("actd timeline keep TIMELINE",)
        both = [other, *[view for _, view in heard.get((other_id, own_id), ())]]
        is_split = any(each.address == "member" and (each.state == "serving" or not each.parted_at) for each in both)
        if other.origin == UNKNOWN_ORIGIN:
            evidence = (
                f"{other.member} at {other.peer_urls} has another history than {here}, and can have other writes."
            )
            remedy, steps = f"Do not replace it before you have saved its data: {SAVING}.", ("actd timeline show",)
        elif other.foreign_cluster:
            remedy = (
                "The other one has another cluster id, so no repair joins them. If it has only got the address of a "
                "member that is gone, update or remove that member. Otherwise remove none. Find out on which "
                "side a volume is not mounted, a machine is forgotten, or a snapshot was restored with other members. "
                "Stop the wrong side, move its directories away, and join its nodes to the right one as their logs say:"
            )
            steps = ("actd timeline show",)
        yield Finding("two_timelines", "bad" if is_split else "warn", "Two timelines", evidence, remedy, steps)


def _vanished(reading: Reading) -> Iterator[Finding]:
    seen = {(each.timeline, each.peer_url) for member in reading.answering for each in member.state.vanished_timelines}
    for timeline in sorted({timeline for timeline, _ in seen}):
        urls = ", ".join(sorted(url for each, url in seen if each == timeline))
        knowing = next(at.name for at in reading.answering if at.state.vanished_timelines)
        evidence = f"A history of timeline {timeline} had writes that this cluster lacks, at {urls}. Nobody has chosen."
        remedy = (
            "They are in the directory that has run there, such as a wrong volume or one below a mount point; "
            "`actd snapshot` saves it. A machine that is only down serves that history again when it starts. "
            f"If it stays away, or was a drill, end the finding on {knowing} with this cluster's own timeline:"
        )
        steps = ("actd timeline show", "actd timeline keep TIMELINE")
        yield Finding("vanished_timeline", "bad", "Writes of another history have vanished", evidence, remedy, steps)


def _leadership(reading: Reading) -> Iterator[Finding]:
    lacking = [each for each in reading.answering if not each.state.has_leader]
    remedy = "Check that the members reach each other's peer URLs, and look at their logs."
    if len(lacking) < len(reading.answering):
        for each in lacking:
            evidence = f"It runs, but does not hear the leader of the others. {tolerance_text(reading)}"
            yield Finding("cut_off", "bad", f"{each.name} is cut off", evidence, remedy)
        for each in reading.answering:
            if each.state.has_leader and not each.refuses_entries and not reading.works(each):
                evidence = f"It runs and knows a leader, which gets no answer from it. {tolerance_text(reading)}"
                yield Finding(
                    "cut_off", "bad", f"{each.name} acknowledges nothing", evidence, "Check its disk and its log."
                )
    elif sum(each.answers for each in reading.voters) > len(reading.voters) // 2:
        yield Finding("no_leader", "bad", "No leader", f"{_names(lacking)} run, but elect none.", _NO_LEADER)


def _behind(member: MemberReading, before: Reading, now: Reading) -> Iterator[Finding]:
    """A number of entries says nothing without their rate, so a member is behind if it lacks what is seconds old."""
    if member.state.applied < max(each.state.applied for each in before.answering) and now.works(member):
        age = duration_text(now.time - before.time)
        evidence = f"It lacks {now.lag(member):,} entries, also some that others had applied {age} ago."
        remedy = "It may be catching up after a restart. If this lasts, check its disk, its processor and its link."
        yield Finding("behind", "warn", f"{member.name} is behind", evidence, remedy, ("actdctl status",))


def _links(reading: Reading) -> Iterator[Finding]:
    for one, other in permutations(reading.answering, 2):
        silence_s, back_s = other.link(one).silence_s, one.link(other).silence_s
        if silence_s is None or back_s is None:
            continue
        address = ", ".join(other.member.peer_urls) or "its peer URL"
        if silence_s >= SILENT_S:
            evidence = f"{other.name} has had no ping of {one.name} for {duration_text(silence_s)}"
            evidence += ", but the other direction works." if back_s < SILENT_S else "."
            remedy = f"Let {one.name} connect to {address}: check firewalls, routes and the members' certificates."
            yield Finding("broken_link", "bad", f"{one.name} does not reach {other.name}", evidence, remedy)
        round_trip_s = one.link(other).round_trip_s or 0
        timeout_s = one.state.election_timeout_s
        needed_s = round_trip_s * ROUND_TRIPS_PER_ELECTION_TIMEOUT
        if needed_s > timeout_s and one.name < other.name:
            evidence = f"Round trips take {duration_text(round_trip_s)}; the election timeout is {timeout_s:g} s."
            change = advice.TIMEOUTS.text(one.state, round(needed_s * 200), round(needed_s * 2000))
            remedy = f"Repair the network. If the distance is the reason, restart each member in turn with {change}."
            title = f"The link between {one.name} and {other.name} is slow"
            yield Finding("slow_link", "warn", title, evidence, remedy)


def _elections(reading: Reading) -> Iterator[Finding]:
    changes = max(each.state.recent_leader_changes for each in reading.answering)
    # A restart of one member after the other can move the leadership once for each.
    if changes > max(LEADER_CHANGES_MAX, len(reading.voters)):
        evidence = f"The leader has changed {changes:.0f} times in ten minutes, and each time requests wait."
        timeout_s = max(each.state.election_timeout_s for each in reading.answering)
        change = advice.TIMEOUTS.text(reading.newest, round(timeout_s * 200), round(timeout_s * 2000))
        remedy = f"Look for a slow disk, link or processor. If it must stay, restart each member in turn with {change}."
        yield Finding("elections", "warn", "Frequent elections", evidence, remedy)


def _clocks(reading: Reading) -> Iterator[Finding]:
    """A clock is wrong if it differs from that of each member that has compared it, so that the odd one is named."""
    differing: dict[str, list[float]] = {}
    for one, other in permutations(reading.members, 2):
        ahead_s = one.link(other).clock_ahead_s
        error_s = (one.link(other).round_trip_s or 0) / 2
        if ahead_s is not None:
            differing.setdefault(other.name, []).append(ahead_s if abs(ahead_s) - error_s > CLOCK_SKEW_S else 0)
    odd = {name: found for name, found in differing.items() if all(found)}
    for name, found in (odd or {name: found for name, found in differing.items() if any(found)}).items():
        ahead_s = statistics.median(filter(None, found))
        evidence = f"It is {duration_text(abs(ahead_s))} {'ahead of' if ahead_s > 0 else 'behind'} other members."
        remedy = "Certificates, tokens and the times in logs depend on it. On its machine:"
        yield Finding("clock", "warn", f"The clock of {name} differs", evidence, remedy, ("timedatectl set-ntp true",))
    if all(each.ahead_s for each in reading.answering):
        ahead_s = statistics.median(each.ahead_s for each in reading.answering)
        evidence = f"It is {duration_text(abs(ahead_s))} {'ahead of' if ahead_s > 0 else 'behind'} this machine."
        remedy = "A time for `undo` or `restore` is one of the cluster's clock. On the machines whose clock is wrong:"
        yield Finding("clock", "warn", "The cluster's clock differs", evidence, remedy, ("timedatectl set-ntp true",))
    member = reading.leader or reading.answering[0]
    doubt, jumped = member.state.doubt, member.state.jumped_time
    if doubt and 0 < doubt.first <= doubt.last and (not (until := doubt.until_time) or reading.time - until < DAY_S):
        evidence = f"The revisions {doubt.first} to {doubt.last} have no sure time. That follows a recovery or a "
        evidence += "restore, a jump of a clock, or clocks that do not agree."
        evidence += f" Times are right again since {time_text(until)}." if until else " No sure time has followed yet."
    elif jumped and reading.time - jumped < DAY_S:
        evidence = f"The members' time has jumped to {time_text(jumped)}."
    else:
        return
    remedy = (
        "For `undo` and `restore`, name such a moment by its revision. If the clock had been wrong for long, "
        "earlier times are wrong by as much. Check the clock of each member:"
    )
    yield Finding("doubtful_time", "warn", "Some times are doubtful", evidence, remedy, ("timedatectl",))


def _setup(reading: Reading) -> Iterator[Finding]:
    voters = sum(not each.member.is_learner for each in reading.members)  # with those that are about to vote
    if voters % 2 == 0 and reading.error is None:  # only the member list tells learners from voters
        evidence = f"{voters} voters tolerate no more failures than {voters - 1}, and need one more for a quorum."
        steps = advice.add_steps(reading.newest)
        yield Finding(
            "even_voters", "warn", "An even number of voters", evidence, "Add a member, or remove one:", steps
        )
    if advice.setup_of(reading.newest) == "init" and reading.newest.has_auth is False and reading.leader:
        evidence = "Each certificate of `actd user` can read and delete all keys, whatever its prefix."
        remedy = "Give each application a user; in a copy that still follows, after the switch. Then:"
        steps = ("actdctl user add root --no-password", "actdctl user grant root root", "actdctl auth enable")
        yield Finding("no_users", "warn", "Authentication is off", evidence, remedy, steps)
    if len({each.release for each in reading.answering}) > 1:
        evidence = ", ".join(f"{each.name} runs {each.release}" for each in reading.answering) + "."
        remedy = "Finish the upgrade: restart the older members with the new release, each only while all work."
        yield Finding("mixed_versions", "warn", "Mixed versions", evidence, remedy, ("actdctl status",))
        return
    cluster, build = reading.newest.cluster_version, reading.newest.build
    if cluster and build and cluster.held and cluster.version != build.newest_version:
        evidence = f"The members can use {build.newest_version}, but the cluster version is held at {cluster.version}."
        if cluster.version == "0.3" and backup_state(reading):
            evidence += " Meanwhile the backup grows beyond its `keep`, and restores only to its end or a revision."
        remedy = "If you do not want to go back any more:"
        yield Finding("held_version", "warn", "An upgrade is held", evidence, remedy, ("actdctl upgrade resume",))


# --- disks and space -----------------------------------------------------------------------------------


def _alarms(reading: Reading) -> Iterator[Finding]:
    if "NOSPACE" in reading.alarms:
        evidence = "A store has reached its quota or filled its disk, and the alarm NOSPACE is active."
        change = advice.QUOTA.text(reading.newest, int(2 * reading.newest.quota_bytes) or "BYTES")
        way = f"make room on the disk, or restart each member in turn with {change}"
        full = [
            each.name
            for each in reading.answering
            if any(
                disk.usable_bytes < min(LOW_DISK_BYTES, (1 - FULL_SHARE) * disk.size_bytes) for disk in each.state.disks
            )
        ]
        if full and not any(each.state.size_bytes > each.quota_bytes / 2 > 0 for each in reading.answering):
            way = f"make room on the disk of {' and '.join(full)}; the quota is not the cause"
        remedy = (
            f"Nothing is lost if you {way}. Or see what fills it, and delete keys or history; "
            "`compact` ends `undo` for all that its --to does not keep:"
        )
        steps: tuple[str, ...] = ("actdctl du", _COMPACT, _DEFRAG, "actdctl alarm disarm")
        if short := [each for each in reading.answering if any(disk.usable_bytes < 0 for disk in each.state.disks)]:
            remedy = f"Make room on the disk of {_names(short)}, which a deletion or a compaction could fill. Then:"
            steps = steps[-1:]
        if all(each.state.has_auto_disarm for each in reading.answering):
            evidence += " It ends by itself when there is room."
            remedy, steps = remedy.removesuffix(" Then:"), steps[:-1] if full or short else steps[:-2]
        elif len(reading.answering) < len(reading.members):
            remedy = f"If the alarm is that of a member that is down, only disarm it, and restart no other. {remedy}"
        yield Finding("no_space", "bad", "No space: writes are refused", evidence, remedy, steps)
    disputes = [each.state.dispute for each in reading.answering]
    if any(disputes):
        yield _dispute(reading, max(disputes, key=len))
    elif "CORRUPT" in reading.alarms:
        evidence = "The alarm CORRUPT is active, usually because of a faulty disk."
        remedy = "If it names no member, a repair has ended the difference: only disarm it, and the stores are "
        remedy += "compared again. Otherwise start that member once with repairs on, or replace it. At another one:"
        steps = ("actdctl alarm list", "actdctl member remove ID", "actdctl alarm disarm")
        yield Finding("corrupt", "bad", "The data of a member differs", evidence, remedy, steps)


def _dispute(reading: Reading, hashes: Sequence[DisputedHash]) -> Finding:
    names = {each.id: each.name for each in reading.members}
    sides: dict[str, list[str]] = {}
    for each in hashes:
        name, source = names.get(each.member, each.member), names.get(each.origin, each.origin)
        sides.setdefault(each.hash, []).append(name if name == source else f"{name} (a copy of {source})")
    evidence = " against ".join(sorted(" and ".join(sorted(side)) for side in sides.values()))
    has_alarm = "CORRUPT" in reading.alarms
    if not has_alarm and {each.id for each in reading.voters} - {each.member for each in hashes}:
        evidence += ". They answer differently, and no further witness has decided who is right."
        remedy = (
            "Start the members that are down, and repair none by hand meanwhile. If one of these is lost, compare the "
            "keys with a backup; a restart of all members then ends this finding. A member that is far behind "
            "gets a copy and decides nothing: then writes stop until you choose, and it keeps its old store."
        )
        return Finding("stores_differ", "bad", "The stores of members differ", evidence, remedy)
    evidence += ". A copy is no second witness, so it is unknown who is right." + " No write is served." * has_alarm
    remedy = (
        "Compare the keys, leases, users and roles of both sides with a backup, or with what you know. "
        "If the store that a copy has replaced speaks against its source, `actd unshared list` there names the key. "
        "Let a member of the right side lead, "
        "after `member promote` if it is a learner. Then stop each of the others in turn, move its store away, and "
        "start it. They become ready only after the last one:"
    )
    steps = (
        "actdctl --endpoints CLIENT_URL get '' --prefix --local",
        "actdctl member lead MEMBER",
        "mv DATA_DIR/store DATA_DIR/store.wrong",
        "actdctl alarm disarm",
    )
    kind, steps_needed = ("corrupt", steps) if has_alarm else ("stores_differ", steps[:-1])
    return Finding(kind, "bad", "The members disagree about their data", evidence, remedy, steps_needed)


def _undecided(reading: Reading) -> Iterator[Finding]:
    for name in [each.name for each in reading.answering if each.state.is_store_undecided]:
        evidence = "It has differed from another one, and no third has decided; or its log has `memory_damaged`. "
        evidence += "A replay has healed that, but clients can have got wrong answers before, also to their txns."
        remedy = "Check its memory and those clients; for a difference, compare it with a backup. Then, on its machine:"
        title, steps = f"The store of {name} may be or have been wrong", ("rm DATA_DIR/store/UNDECIDED",)
        yield Finding("store_undecided", "bad", title, evidence, remedy, steps)


def _damage(reading: Reading) -> Iterator[Finding]:
    damaged = {each.id: (each, each.state.damage) for each in reading.members if each.state.damage}
    repairs = {each.id: each.state.repair for each in reading.members if each.state.repair}
    empty = {member for member, repair in repairs.items() if repair.state == "catching_up" and repair.replaced}
    if damaged and all(each.id in damaged or each.id in empty for each in reading.voters):
        evidence = "The logs are whole, but no voter has a whole store to copy. "
        evidence += " ".join(f"{each.name}: {damage.reason.rstrip('.')}." for each, damage in damaged.values())
        remedy = (
            "A store that only a hash check has outvoted can be the right one, if the others fail their checksums. "
            "If it does not serve again after `store_rechecked`: stop its member, remove store/DIFFERS, and start it. "
            "If all name the same entry, the fault is in that, and the stores are whole. Otherwise "
            "keep the data directories: members that `actd recover` has removed can have an older whole store, also in "
            "a folder damaged.N. Or restore the backup (docs/backup.md):"
        )
        steps: tuple[str, ...] = ("actd backup list URL", "actd restore --help")
        whole = [each.name for each in reading.answering if each.state.is_learner and each.id not in {*damaged, *empty}]
        if whole:
            first = f"The learner {whole[0]} has a whole store. If it is in sync, promote it, and the voters copy that."
            remedy, steps = f"{first} {remedy}", (f"actdctl member promote {whole[0]}", *steps)
        whose = "voter" if whole else "member"
        yield Finding("stores_damaged", "bad", f"Every {whose}'s store is damaged", evidence, remedy, steps)
        return
    for each, damage in damaged.values():
        serves = "fails the reads that meet the damage" if damage.usable else "serves no clients"
        state = f"It still votes, and {serves}."
        severity: Literal["bad", "warn"] = "warn" if damage.repairs else "bad"
        if each is reading.leader and not damage.usable:
            severity, state = "bad", "It leads, so no member gets a snapshot. If that lasts: docs/repair.md, By hand."
        if each.refuses_entries:
            state = "It acknowledges no more writes: its disk has no room for those that wait for a new store."
            severity, state = "bad", f"{state} {tolerance_text(reading)}"
        evidence = f"{_sentence(damage.reason.rstrip('.'))} {state}"
        remedy = f"Its repair waits for {damage.waits_for}."
        if failure := damage.copy_failure:
            remedy += f" The last copy has failed, and is repeated: {failure.rstrip('.')}."
        yield Finding("store_damaged", severity, f"The store of {each.name} is damaged", evidence, remedy)


def scrub_text(reading: Reading) -> str:
    """Return a sentence on when each member has last read its whole store; empty if none reports it."""
    parts = []
    for each in reading.answering:
        at = each.state.scrub_time
        if at is not None:
            never = "not yet" if each.state.scrub_interval_s else "turned off"
            parts.append(f"{each.name} {f'{duration_text(max(0, reading.time - at))} ago' if at else never}")
    return f"Last scrub of the whole store: {', '.join(parts)}." if parts else ""


def _scrub(member: MemberReading, now: float) -> Iterator[Finding]:
    interval_s = member.state.scrub_interval_s
    since = member.state.scrub_time or 0
    since = max(since, member.state.start_time or now)
    if interval_s and now - since > 2 * max(interval_s, DAY_S) and not member.state.damage:
        evidence = f"No scrub has finished for {duration_text(now - since)}, so damage can go unnoticed."
        remedy = "Its log has the reason, as scrub_failed or snapshot_failed."
        yield Finding("no_scrub", "warn", f"{member.name} does not read its whole store", evidence, remedy)


def _slow_disk(member: MemberReading, old: MemberReading | None) -> Iterator[Finding]:
    took_s = member.state.recent_fsync_s or 0
    if not member.is_actd and old is not None:
        total_s = (member.state.fsyncs_s or 0) - (old.state.fsyncs_s or 0)
        syncs = (member.state.fsyncs or 0) - (old.state.fsyncs or 0)
        took_s = total_s / syncs if syncs >= 5 else 0
    if took_s > SLOW_FSYNC_S:
        evidence = f"A sync of its log takes {duration_text(took_s)}; a good disk needs less than 10 ms."
        remedy = f"Give the log a faster disk (for a new member: {advice.WAL_DIR.text(member.state)}), "
        remedy += "or move other programs away. Until then, let another lead:"
        steps = ("actdctl member lead MEMBER",)
        yield Finding("slow_disk", "warn", f"The disk of {member.name} is slow", evidence, remedy, steps)


def _space(member: MemberReading, full_in_s: float | None) -> Iterator[Finding]:
    name, size, quota = member.name, member.state.size_bytes, member.quota_bytes
    is_soon = full_in_s is not None and full_in_s < 7 * DAY_S
    if is_soon or size > FULL_SHARE * quota > 0:
        evidence = f"Its store has {size_text(size)} of {size_text(quota)}. At the quota, writes are refused"
        evidence += "." if full_in_s is None else f": at this rate in {duration_text(full_in_s)}."
        change = advice.QUOTA.text(member.state, int(2 * quota))
        remedy = f"Restart each member in turn with {change}. Or see what fills it, and delete keys or history:"
        severity: Literal["bad", "warn"] = "bad" if full_in_s is not None and full_in_s < DAY_S else "warn"
        yield Finding(
            "quota", severity, f"{name} runs out of quota", evidence, remedy, ("actdctl du", _COMPACT, _DEFRAG)
        )
    unused = size - (member.state.in_use_bytes or size)
    if unused > quota / 2 > 0:
        evidence = f"Compactions have freed {size_text(unused)}, which still count against the quota."
        yield Finding(
            "unused_space", "warn", f"The store of {name} is mostly empty", evidence, "Return it:", (_DEFRAG,)
        )
    for disk in member.state.disks:
        free, whole = disk.free_bytes, disk.size_bytes
        if is_nearly_full(disk):
            evidence = f"{disk.directory} has {size_text(free)} of {size_text(whole)} free."
            if disk.headroom_bytes:
                evidence += f" Puts leave {size_text(disk.headroom_bytes)}, which it takes to delete the keys."
            remedy = "A full disk stops its member, or all puts. Make room or enlarge the disk; on its machine:"
            steps = (f"df -h {disk.directory}", f"du -sh {disk.directory}/*  # damaged.N is old data of a repair")
            yield Finding("disk_full", "bad", f"The disk of {name} is nearly full", evidence, remedy, steps)
    files, limit = member.state.open_files, member.state.open_files_max
    if files > FULL_SHARE * limit > 0:
        evidence = f"It has {files:.0f} of {limit:.0f}. At the limit, connections are refused."
        remedy = "Raise LimitNOFILE of its systemd unit, or before its start:"
        yield Finding("open_files", "warn", f"{name} runs out of files", evidence, remedy, ("ulimit -n 65536",))


def _history(reading: Reading) -> Iterator[Finding]:
    member = reading.leader or reading.answering[0]
    state = member.state
    compacted, keys, in_use = max(0, state.compacted), state.key_count, state.in_use_bytes
    revisions = state.revision - compacted
    # With more revisions than bytes, most are those that a recovery has skipped.
    is_large = in_use > revisions > HISTORY_REVISIONS or in_use > HISTORY_SHARE * member.quota_bytes > 0
    # A client such as Kubernetes may compact, and etcd does not tell whether it will: so they get a day.
    is_automatic = member.state.has_auto_compaction
    is_old = reading.time - max(state.compacted_time, state.start_time) > DAY_S
    is_neglected = not is_automatic and (is_old or (is_automatic is False and not compacted))
    if is_large and is_neglected and revisions > REVISIONS_PER_KEY * keys:
        evidence = f"The store keeps {revisions:,.0f} revisions of {keys:,.0f} keys, {size_text(in_use)} in all."
        remedy = f"Restart each member in turn with {advice.COMPACTION.text(state)}. To drop the history now:"
        steps = (_COMPACT,)
        yield Finding("no_compaction", "warn", "Nobody compacts the history", evidence, remedy, steps)


# --- security ------------------------------------------------------------------------------------------


def _ports(member: MemberReading) -> Iterator[Finding]:
    ports = [(each.port, each.address, each.security) for each in member.state.exposed_ports]
    if not member.is_actd:  # etcd tells only what it advertises
        for port, urls in (("client", member.member.client_urls), ("peer", member.member.peer_urls)):
            addresses = [parse_url(url) for url in urls if url.startswith("http://")]
            ports += [(port, address.host_port, "none") for address in addresses if not address.is_local]
    if plain := [address for _, address, security in ports if security == "none"]:
        evidence = f"Other machines can read and change what goes to {' and '.join(plain)}."
        remedy = "Listen on 127.0.0.1, or use https:// URLs with certificates (docs/security.md):"
        yield Finding(
            "no_tls", "warn", f"{member.name} has ports without TLS", evidence, remedy, ("actd keygen --help",)
        )
    anonymous = [(port, address) for port, address, security in ports if security != "mutual"]
    if (clients := [at for port, at in anonymous if port != "peer"]) and member.state.has_auth is False:
        evidence = f"Whoever reaches {' or '.join(clients)} can read and delete all keys."
        remedy = "Give the applications users and roles (docs/security.md), then:"
        steps = ("actdctl user add root", "actdctl user grant root root", "actdctl auth enable")
        yield Finding("no_users", "bad", f"{member.name} is open to everybody", evidence, remedy, steps)
    if peers := [address for port, address in anonymous if port == "peer" and address not in plain]:
        evidence = f"{' and '.join(peers)} has TLS, but asks for no certificate."
        remedy = f"Restart it with {advice.PEER_CERTIFICATES.text(member.state)}."
        yield Finding("open_peer_port", "warn", f"{member.name} accepts any peer", evidence, remedy)


def _rotation(reading: Reading) -> Iterator[Finding]:
    if unfinished := [each for each in reading.answering if each.state.is_rotating]:
        evidence = f"The replaced authority is still trusted at {_names(unfinished)}, and users cannot renew there."
        remedy = "With all members up, run it again on one of them. After a theft the grace is 0s:"
        steps = ("actd rotate --grace DURATION",)
        yield Finding("rotation", "bad", "A rotation has not finished", evidence, remedy, steps)
    if damaged := [each for each in reading.answering if each.state.has_damaged_cas]:
        evidence = "No certificate is renewed there, and no rotation or join works."
        remedy = "Copy pki/authorities.json from another member. An only member makes new ones:"
        title, steps = f"The CA keys of {_names(damaged)} are damaged", ("actd rotate --grace 0s",)
        yield Finding("authorities", "bad", title, evidence, remedy, steps)


def _certificates(member: MemberReading, now: float) -> Iterator[Finding]:
    if users := ", ".join(member.state.unrenewed_users):
        evidence = f"It cannot write, or move away, the folders of {users} in DIR/users; its log says why."
        remedy = "Move them away, and run `actd user` again for those that are still needed."
        yield Finding("unrenewed", "warn", f"{member.name} does not renew some users", evidence, remedy)
    for file in {each.file: each for each in member.state.certificates}.values():
        end, renews, is_overdue = file.expiry_time, file.renews, member.state.is_renewal_overdue
        if end > now and not (is_overdue if renews else end - now < CERTIFICATE_DAYS * DAY_S):
            continue
        when = f"expires in {duration_text(end - now)}" if end > now else "has expired"
        evidence = f"{file.file} {when}: {datetime.fromtimestamp(end, UTC):%Y-%m-%d %H:%M} UTC."
        steps: tuple[str, ...]
        if renews:
            remedy, steps = "Its renewal fails, and its log says why.", ()
        elif file.use == "ca":
            is_own = advice.setup_of(member.state) == "init"
            remedy, steps = "Replace the CA (docs/security.md):", ("actd rotate" if is_own else "actd keygen --help",)
        else:
            remedy, steps = "Replace the file; the member loads it without a restart:", ("actd keygen --help",)
        title = f"A certificate of {member.name} expires"
        yield Finding("certificate", "bad" if end - now < 7 * DAY_S else "warn", title, evidence, remedy, steps)


# --- the backup ----------------------------------------------------------------------------------------


def _backup_settings(member: MemberReading) -> dict[str, str]:
    settings = member.state.backup_settings or ()
    return {name: str(value) or "none" for name, value in settings if value is not None}


def _backup(reading: Reading) -> Iterator[Finding]:
    state = backup_state(reading)
    if state is None:
        return
    settings = {each.name: _backup_settings(each) for each in reading.answering if each in reading.voters}
    pairs = {pair for each in settings.values() for pair in each.items()}  # release 0.3 reports fewer
    if len(pairs) > len(dict(pairs)) or len(set(map(bool, settings.values()))) > 1:
        shown = [f"{name}: {', '.join(map(' '.join, each.items())) or 'no backup'}" for name, each in settings.items()]
        evidence = f"Whichever leads writes it with its own settings. {'; '.join(shown)}."
        remedy = "Give every member the same settings for the backup, and restart them one by one."
        severity: Literal["bad", "warn"] = "bad" if state.lag_s is None and reading.leader else "warn"
        yield Finding("backup_differs", severity, "The members differ in their backup", evidence, remedy)
    in_log = "The leader's log has the reason, as"
    if state.pauses_serving:
        remedy = f"{in_log} backup_failed. It serves again by itself. Keep its data until then."
        yield Finding("backup_pauses", "bad", "The only voter waits for its bucket", state.text, remedy)
    elif state.is_late and (state.failing or state.to_revision is not None or (state.lag_s or 0) > FIRST_COPY_S):
        remedy = f"Check the bucket and its credentials. {in_log} backup_failed. It catches up by itself."
        yield Finding("backup_late", "bad", "The backup is late", state.text, remedy)
    elif set(state.failing) - {"log", "check"} or ("log" in state.failing and state.to_revision is None):
        yield Finding("backup_failing", "warn", "A task of the backup fails", state.text, f"{in_log} backup_failed.")
    if state.gap_time is not None and reading.time - (state.from_time or 0) < DAY_S:
        evidence = f"No moment between {time_text(state.gap_time)} and {time_text(state.from_time or 0)} is restorable."
        remedy = "It is closed, and all later moments are safe. To see what there is:"
        yield Finding("backup_gap", "warn", "The backup has a gap", evidence, remedy, ("actdctl backup list",))
    yield from _backup_place(reading)
    if state.has_failed_verification:
        remedy = f"{in_log} backup_verification_failed. A new copy follows by itself. To check again:"
        steps = ("actdctl backup verify",)
        yield Finding("backup_damaged", "bad", "The backup has failed its verification", state.text, remedy, steps)


def _backup_place(reading: Reading) -> Iterator[Finding]:
    listing = ("actdctl backup list",)
    if blind := [each for each in reading.answering if "check" in each.state.backup.failing]:
        evidence = "As leader it would write elsewhere, or not at all. Its log has the reason, as backup_failed."
        remedy = "Give it the same endpoint and credentials. All members must share a directory."
        yield Finding("backup_unseen", "bad", f"The backup is not seen by {_names(blind)}", evidence, remedy)
    leader = reading.leader or reading.answering[0]
    vanished = leader.state.backup.vanished_time
    if vanished and reading.time - vanished < DAY_S:
        evidence = f"At {time_text(vanished)} files were found missing or damaged. A new copy follows if it is needed."
        remedy = (
            "Unless you have changed the URL or moved a generation away, find out what deletes files. What is left:"
        )
        yield Finding("backup_vanished", "bad", "Moments of the backup have vanished", evidence, remedy, listing)
    if ahead_s := leader.state.backup.clock_ahead_s:
        evidence = f"It is {ahead_s:+.0f} s from it, so `restore` and `undo` refuse times that are near a write."
        remedy = "Set the clock that is wrong. It is measured again after that step, and at each upload."
        yield Finding("backup_clock", "warn", "The cluster's clock is not that of its bucket", evidence, remedy)
    if lacked := leader.state.backup.lacked_generation:
        evidence = f"Generation {lacked} has them, so the disks were rolled back, or a clone has written there."
        remedy = "Restore it elsewhere, and take what you need. Then move its folder to another URL. To see it:"
        yield Finding("backup_rollback", "bad", "The cluster lacks entries of its backup", evidence, remedy, listing)
    elif leader.state.backup.branches:
        evidence = (
            "It has another branch, or a timeline that a person has begun, as by a restore or a recovery. With "
            "restore_at_start, a stopped cluster will not start."
        )
        remedy = (
            "Give a drill another URL. Move the folder of a generation that is not this cluster's present one to "
            "another URL, but delete none unseen: it can have this cluster's past, or later writes:"
        )
        yield Finding("backup_branch", "warn", "A restore would ask for a generation", evidence, remedy, listing)


# --- clients -------------------------------------------------------------------------------------------


def _floods(load: Load, connections: int) -> bool:
    # By Little's law, the time of requests in each second is the number of open requests.
    has_many = load.time_ms_per_s / 1000 > FLOOD_OPEN_REQUESTS * connections
    has_large = load.in_bytes_per_s + load.out_bytes_per_s > FLOOD_BYTES_PER_S * connections
    return load.name != OTHERS and (has_many or has_large)


def _flood(member: MemberReading) -> Iterator[Finding]:
    top = member.load
    if top is None:
        return
    if top.total.refused_per_s:
        most = [max(rows, key=lambda load: load.refused_per_s) for rows in (top.addresses, top.users, top.methods)]
        evidence = (
            f"It refuses {top.total.refused_per_s:,.0f} of {top.total.requests_per_s:,.0f} requests a second, most "
            f"of them of {', '.join(load.name for load in most if load.name)}."
        )
        remedy = "Slow that program down, and let it pause before a retry. To see its load:"
        yield Finding("overload", "warn", f"{member.name} is overloaded", evidence, remedy, ("actdctl top",))
        return
    flooding = [load for load in top.connections if _floods(load, 1)]
    for load in (flooding or [load for load in top.addresses if _floods(load, HOST_CONNECTIONS)])[:1]:
        size = size_text(load.in_bytes_per_s + load.out_bytes_per_s)
        heaviest = [rows[0].name for rows in (top.methods, top.prefixes, top.users) if rows]
        evidence = (
            f"{load.name} makes {load.requests_per_s:,.0f} requests with {size} a second, and keeps "
            f"{load.time_ms_per_s / 1000:,.0f} open. Heaviest at this member: {', '.join(filter(None, heaviest))}."
        )
        remedy = "Slow the program down, or let it watch instead of reading again and again. To see its load:"
        yield Finding("flood", "warn", f"A client floods {member.name}", evidence, remedy, ("actdctl top",))


def _stalled_watchers(member: MemberReading, old: MemberReading) -> Iterator[Finding]:
    if member.clients is None or old.clients is None:
        return
    waited = {(each.stream, each.key, each.next_revision) for each in old.clients.watchers if each.state == "behind"}
    stalled = [each for each in member.clients.watchers if (each.stream, each.key, each.next_revision) in waited]
    worst = max((each for each in stalled if each.state == "behind"), key=lambda each: each.lag_revisions, default=None)
    if worst is not None and worst.lag_revisions:
        owners = [
            (each.address, each.name, each.user) for each in member.clients.connections if worst.stream in each.streams
        ]
        who = ", ".join(filter(None, owners[0])) if owners else "a client"
        evidence = (
            f"The watcher of {key_text(bytes.fromhex(worst.key))} ({who}) is {worst.lag_revisions:,} revisions behind"
        )
        evidence += f" and does not move; {len(stalled) - 1:,} more do not." if stalled[1:] else " and does not move."
        remedy = "Restart that program. It misses every change, and after a compaction its watch ends."
        yield Finding("stalled_watcher", "warn", f"A watcher at {member.name} does not read", evidence, remedy)
