"""Compares the clock of this machine with the voters', before a time is asked. The members compare the bucket's."""

import asyncio
import contextlib
import statistics
import time
from datetime import UTC, datetime, timedelta
from typing import Final

from actd.aio import AsyncClient
from actd.doctor import Doctor
from actd.doctor.reading import CLOCK_SKEW_S, clock_ahead_s
from actd.errors import ActdError, Compacted, DoubtfulTime
from actd.units import duration_text
from protocol.documents.status import BackupProgress

MEASURING_S: Final = 5.0
POLL_S: Final = 0.25


async def check_clocks(client: AsyncClient, moment: datetime | None, *, is_for_writing: bool = False) -> None:
    """Raise `DoubtfulTime` if `moment` means another revision by the cluster's clock than by this machine's.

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
    is_old = state.cluster_version is not None and state.cluster_version.version == "0.3"  # its log has no measurements
    if (is_for_writing or is_old) and moment is not None and state.backup_settings is not None:
        await await_measurement(client, moment, is_for_writing=is_for_writing)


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


async def await_measurement(client: AsyncClient, moment: datetime, *, is_for_writing: bool = True) -> None:
    """Raise `DoubtfulTime` unless the log has what the bucket shows of this time, or gets that soon.

    A read goes on if the leader knows nothing of the bucket, as it would without a backup.
    """
    give_up_at = time.monotonic() + MEASURING_S
    with contextlib.suppress(Compacted):  # then the backup is read, and tells it
        while True:
            backup, found = await _progress(client), await client.revision_at(moment)
            # A clock that is ahead has given the next revision too late a time.
            needed = min(found + 1, (await client.status()).revision)
            if needed <= (backup.clock_revision or 0) or not (is_for_writing or backup.generation):
                return
            if time.monotonic() >= give_up_at:
                reason = "the upgrade from 0.3 is not complete, or the leader or its bucket does not answer"
                text = (
                    f"nothing confirms the cluster's clock yet, because {reason}; give a revision. By that clock it is"
                )
                raise DoubtfulTime(found, found, f"{text} {found}")
            await asyncio.sleep(POLL_S)


async def _progress(client: AsyncClient) -> BackupProgress:
    """Return the leader's; an empty one if that does not answer."""
    if (state := await client.member_status()).is_leader:
        return state.backup
    async with Doctor(client, MEASURING_S) as doctor:
        leader = (await doctor.read(with_clients=False)).leader
    return leader.state.backup if leader else BackupProgress()
