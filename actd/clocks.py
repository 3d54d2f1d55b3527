"""Compares the clock of this machine with those of the voters, before a time of the one is asked of the others."""

import contextlib
import statistics
import time
from datetime import UTC, datetime, timedelta

from actd.aio import AsyncClient
from actd.doctor import Doctor
from actd.doctor.reading import CLOCK_SKEW_S, clock_ahead_s
from actd.errors import ActdError, Compacted, DoubtfulTime
from actd.units import duration_text
from protocol.documents.status import ClockError


async def check_clocks(client: AsyncClient, moment: datetime | None, *, is_for_writing: bool = False) -> None:
    """Raise `DoubtfulTime` if `moment` means another revision by this machine's clock than by the cluster's.

    None is a moment of another history, for which the clocks must agree. If it `is_for_writing`, they must be known.
    """
    asked_time, state, reason = time.time(), None, "release 0.3 does not tell it"
    try:
        state = await client.member_status()
    except ActdError as error:
        reason = str(error)
    if state is None or state.time is None:
        if is_for_writing:
            with contextlib.suppress(Compacted, DoubtfulTime):
                await client.revision_at(
                    moment or datetime.now(UTC)
                )  # raises the better error at etcd, which has no times
            raise DoubtfulTime(0, 0, f"the cluster's clock is unknown ({reason}); give a revision")
        return
    own_s = clock_ahead_s(state, asked_time)
    members = await client.members(linearizable=False) if state.links else ()
    learners = {f"{each.id:x}" for each in members if each.is_learner}
    links = [link for link in state.links if link.member not in learners]
    clocks_s = [own_s + link.clock_ahead_s for link in links if link.clock_ahead_s is not None]
    clocks_s += [] if state.is_learner else [own_s]
    if not clocks_s:
        raise DoubtfulTime(0, 0, "this learner knows no voter's clock yet; ask a voter, or give a revision")
    for ahead_s in sorted({statistics.median_low(clocks_s), statistics.median_high(clocks_s)}):  # two are no majority
        if abs(ahead_s) > CLOCK_SKEW_S:
            await _check_clock(client, moment, ahead_s)


async def _check_clock(client: AsyncClient, moment: datetime | None, ahead_s: float) -> None:
    revisions, own, theirs = "a revision", 0, 0
    if moment is not None:
        with contextlib.suppress(Compacted):
            own, theirs = [await client.revision_at(moment + timedelta(seconds=each)) for each in (ahead_s, 0)]
            if own == theirs:
                return
            revisions = f"revision {own} if the time is of this machine, or {theirs} if it is of the cluster"
    differs = f"{duration_text(abs(ahead_s))} {'ahead of' if ahead_s > 0 else 'behind'}"
    text = f"the cluster's clock is {differs} this machine's; give {revisions}"
    raise DoubtfulTime(min(own, theirs), max(own, theirs), text)


async def check_measured_clocks(client: AsyncClient, moment: datetime) -> bool:
    """Raise `DoubtfulTime` if the clock of the backup's bucket gives a time of the history another revision.

    Return False if there is a backup, and its leader does not tell what was measured. The rule is `backup.clocks`'s.
    """
    state = await client.member_status()
    if state.backup_settings is None:
        return True
    if not state.is_leader:
        async with Doctor(client) as doctor:
            leader = (await doctor.read(with_clients=False)).leader
        state = leader.state if leader else state
    with contextlib.suppress(Compacted):  # then the backup is read, and tells it
        found = await client.revision_at(moment)
        for error in state.backup.clock_errors:
            await _check_measured_clock(client, moment, found, error)
    return state.backup.generation is not None


async def _check_measured_clock(client: AsyncClient, moment: datetime, found: int, error: ClockError) -> None:
    after, last = int(error.after), int(error.last or (await client.status()).revision)
    if not after <= found <= last:
        return
    other = last if error.ahead_s > 0 else after
    with contextlib.suppress(Compacted, DoubtfulTime):
        other = min(max(await client.revision_at(moment + timedelta(seconds=error.ahead_s)), after), last)
    if other != found:
        first, last = sorted((found, other))
        differs = f"{duration_text(abs(error.ahead_s))} {'ahead of' if error.ahead_s > 0 else 'behind'}"
        text = f"the cluster's clock was {differs} that of the backup's bucket then; give one of the revisions from"
        raise DoubtfulTime(first, last, f"{text} {first} to {last}. By the cluster's clock it is {found}")
