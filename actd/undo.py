"""Undoes changes by writing the old values as new changes, so that watchers see them (docs/history.md).

It needs only etcd's API and the user's own rights. A plan is made first, and kept in a temporary file.

Invariants: no write replaces a version that the plan has not seen. A key that has its old value needs no step, so an
undo that was interrupted is completed by the next one.
"""

import asyncio
import contextlib
import tempfile
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Iterator
from dataclasses import dataclass, field
from datetime import datetime
from typing import Final, Literal, NamedTuple, Self

import msgpack

from actd.aio import AsyncClient
from actd.calls import Key, expiring, prefix_range
from actd.clocks import check_clocks
from actd.errors import Compacted, DoubtfulTime, LeaseNotFound, TooLarge, Unsupported
from actd.moments import Moment
from actd.results import KeyValue
from actd.txn import Delete, Put, mod_revision
from protocol.documents.history import V2_LEASE

BATCH_KEYS: Final = 128
BATCH_BYTES: Final = 1024 * 1024
"""The limits of one transaction, within the servers' defaults. One that is refused is divided."""
BOUND_BYTES: Final = 1024
"""A question to the history has only so much of each key, because its size is limited."""
SILENCE_S: Final = 10.0
"""A watch cannot tell that a revision has no events. After this time without any, the keys are compared instead."""

Action = Literal["restore", "revert", "delete", "changed", "expired"]
"""A key that is missing, has another value, or is new; or one that is left as it is, because it has changed meanwhile
or because its old lease has ended. No write of v3 can give a time to live of v2, so that counts as such a lease."""
WRITES: Final[tuple[Action, ...]] = ("restore", "revert", "delete")
Backup = Callable[[Moment, bytes, bytes], Awaitable[Iterable[KeyValue]]]
"""Returns the pairs that a key range had at a moment, in order. Those that expire by v2 have `V2_LEASE`."""
_Pairs = AsyncIterator[KeyValue]
_Versions = tuple[bytes, KeyValue | None, KeyValue | None]
"""A key, with its earlier and its later version."""


class Step(NamedTuple):
    """What happens to one key."""

    action: Action
    key: bytes
    value: bytes
    lease: int
    replaces: int
    """The revision of the version that the plan has seen; 0: the key did not exist."""


@dataclass
class Undo:
    """A plan, and a context manager that deletes it. Call one `plan_` method, show its `steps`, and `apply` it.

    Attributes:
        client: the client of the user.
        prefix: only these keys are changed.
        overwrite: also undo the keys that have changed meanwhile.
        leased: also bring back the keys whose lease has ended. They get none.
        backup: is read if the history is compacted.
        only_backup: the past is always that of `backup`. That can be another history, whose versions and revisions
            say nothing about the present ones.
        revision: the revision that the plan takes as the present; 0 until the plan has chosen the current one.
        on_progress: gets the number of keys that were compared, or written.
    """

    client: AsyncClient
    prefix: Key = b""
    overwrite: bool = False
    leased: bool = False
    backup: Backup | None = None
    only_backup: bool = field(default=False, kw_only=True)
    revision: int = 0
    on_progress: Callable[[int], object] = lambda _keys: None
    counts: Counter[Action] = field(default_factory=Counter, init=False)
    """The number of steps of each kind."""
    may_revive: bool = field(default=False, init=False)
    """The history does not tell whether a key that the plan restores was made and deleted again meanwhile."""
    written: int = field(default=0, init=False)
    """The number of steps that `apply` has done so far."""

    def __enter__(self) -> Self:
        self._spool = tempfile.TemporaryFile()
        self._range = prefix_range(self.prefix)
        self._deleted: set[bytes] = set()
        self._lease_lives: dict[int, bool] = {0: True, V2_LEASE: False}
        self._has_read_backup = False
        return self

    def __exit__(self, *_exc: object) -> None:
        self._spool.close()

    @property
    def writes(self) -> int:
        """The number of steps that change a key."""
        return sum(self.counts[action] for action in WRITES)

    def steps(self) -> Iterator[Step]:
        """Yield the steps of the plan."""
        self._spool.seek(0)
        return map(Step._make, msgpack.Unpacker(self._spool))

    async def plan_return(self, moment: Moment) -> None:
        """Plan to give the keys the values that they had at a revision or time.

        The first change of a key after that moment is the mistake. So a key has changed meanwhile if it has another
        value after several changes, or is new and has a lease, as a lock that somebody holds.

        Raises:
            DoubtfulTime: also if the cluster's clock is unknown, or gives the time another revision than this one,
                or than that of the backup's bucket; and for a time before the first write.
        """
        if isinstance(moment, datetime):
            await check_clocks(self.client, None if self.only_backup else moment, is_for_writing=True)
            if not self.only_backup and await self._is_before_first_write(moment):
                raise DoubtfulTime(1, 1, "that time is before the first write; to delete all keys, give revision 1")
        compared, batch = 0, []
        async for key, old, now in _joined(self._pairs_at(moment), self._present()):
            batch += [(key, old, now)] * (old != now)
            if len(batch) == BATCH_KEYS:
                await self._plan_returns(batch)
                batch = []
            compared += 1
            self.on_progress(compared)
        await self._plan_returns(batch)

    async def _is_before_first_write(self, moment: datetime) -> bool:
        with contextlib.suppress(Compacted, DoubtfulTime):
            return await self.client.revision_at(moment) == 1
        return False

    async def _plan_returns(self, batch: list[_Versions]) -> None:
        for key, old, now in await self._with_v2_leases(batch):
            if self.only_backup:
                has_changed = now is not None
            elif now is None or old is None:
                has_changed = now is not None and (now.version > 1 or now.lease != 0)
            else:
                has_changed = now.create_revision != old.create_revision or now.version > old.version + 1
            await self._add(key, old, now, has_changed=has_changed)

    async def plan_revert(self, revision: int) -> None:
        """Plan to revert the changes of one revision. A key has changed meanwhile if that is not its last change."""
        changes = await self._changes_of(revision) if revision > 1 else []
        await self._choose_present()
        self._deleted = {key for key, _, made in changes if made is None}
        changed = await self._changed_after(revision)
        for at in range(0, len(changes), BATCH_KEYS):
            batch = changes[at : at + BATCH_KEYS]
            present = await asyncio.gather(*(self.client.get(key, revision=self.revision) for key, _, _ in batch))
            both = [(key, old, now) for (key, old, _), now in zip(batch, present, strict=True)]
            marked = await self._with_v2_leases(both)
            for (key, old, now), (_, _, made), unmarked in zip(marked, batch, present, strict=True):
                await self._add(key, old, now, has_changed=made not in (now, unmarked) or key in changed)
            self.on_progress(at + len(batch))

    async def apply(self) -> None:
        """Do the plan. `written` stays below `writes` if keys have changed, or leases have ended, since the plan."""
        batch: list[Step] = []
        size, was_blind, changed = 0, self.may_revive, await self._changed_after(self.revision)
        if self.may_revive and not was_blind:
            return  # the history was compacted since the plan, and half of a rename would lose the value
        for step in (step for step in self.steps() if step.action in WRITES and step.key not in changed):
            more = 2 * len(step.key) + len(step.value)  # a key is in the condition too
            if batch and (len(batch) == BATCH_KEYS or size + more > BATCH_BYTES):
                await self._write(batch)
                batch, size = [], 0
            batch.append(step)
            size += more
        if batch:
            await self._write(batch)

    async def _present(self) -> _Pairs:
        await self._choose_present()
        async for pair in self._stored_at(self.revision):
            yield pair

    async def _choose_present(self) -> None:
        """Call it when the past is read: a backup can take longer than the cluster keeps a revision."""
        self.revision = self.revision or (await self.client.range(self._range[0])).revision

    async def _is_in_history(self, moment: Moment) -> bool:
        if self.backup is not None and self.only_backup:
            return False
        try:
            await self.client.get(self._range[0], revision=moment)  # a watch would wait for a future revision
        except Compacted:
            if self.backup is None:
                raise
            return False
        return True

    async def _pairs_at(self, moment: Moment) -> _Pairs:
        if await self._is_in_history(moment):
            async for pair in self._stored_at(moment):
                yield pair
        elif self.backup is not None:
            self._has_read_backup = True
            for pair in await self.backup(moment, *self._range):
                yield pair

    async def _stored_at(self, moment: Moment) -> _Pairs:
        async with await self.client.range_stream(*self._range, revision=moment) as pairs:
            async for pair in pairs:
                yield pair

    async def _changes_of(self, revision: int) -> list[_Versions]:
        # etcd 3.4 drops the deletions of the compacted revision itself.
        if await self._is_in_history(revision) and await self._is_in_history(revision - 1):
            with contextlib.suppress(Compacted, TimeoutError):
                return await self._watch(revision)
        both = _joined(self._pairs_at(revision - 1), self._pairs_at(revision))
        return [(key, old, made) async for key, old, made in both if _revision_of(old) != _revision_of(made)]

    async def _changed_after(self, revision: int) -> set[bytes]:
        """Return the keys to bring back that have a later change. Their absence cannot tell: it has no version."""
        deleted, changed = self._deleted, set[bytes]()
        if not deleted or self.overwrite:
            return changed
        span = min(deleted)[:BOUND_BYTES], prefix_range(max(deleted)[:BOUND_BYTES])[1]
        self.may_revive, before = True, None
        with contextlib.suppress(Unsupported):
            while not self.only_backup:
                page = await self.client.changes(*span, first_revision=revision + 1, before=before)
                changed |= deleted.intersection(change.key for change in page.changes)
                if (before := page.following) is None:
                    self.may_revive = page.compacted > revision + 1
                    break
        return changed

    async def _watch(self, revision: int) -> list[_Versions]:
        """Return the changes of a revision; raise `TimeoutError` if no event shows them, or that there are none."""
        changes: dict[bytes, _Versions] = {}
        watch = self.client.watch(*self._range, start_revision=revision, prev_kv=True, timeout_s=SILENCE_S)
        try:
            async with watch as events, asyncio.timeout(SILENCE_S) as limit:
                async for event in events:
                    if event.revision != revision:
                        break
                    if event.previous is None and event.pair.version != 1:
                        raise Compacted("the revision before it is compacted")
                    # A transaction can delete a range, and put one of its keys.
                    old = changes[event.key][1] if event.key in changes else event.previous
                    changes[event.key] = event.key, old, event.pair if event.kind == "put" else None
                    limit.reschedule(0)  # a revision arrives as a whole, so to wait means that it has ended
        except TimeoutError:
            if not changes:
                raise
        return list(changes.values())

    async def _with_v2_leases(self, batch: list[_Versions]) -> list[_Versions]:
        """Return the versions with `V2_LEASE` in those that expire. The cluster is not asked about a backup's."""
        asks_old, found = not self._has_read_backup, set[int]()
        asked = {pair.mod_revision for _, old, now in batch for pair in (now, old if asks_old else None) if pair}
        if asked:
            with contextlib.suppress(Unsupported):
                found = set((await self.client.submit(expiring(asked))).revisions)

        def marked(pair: KeyValue | None) -> KeyValue | None:
            return pair.model_copy(update={"lease": V2_LEASE}) if pair and pair.mod_revision in found else pair

        return [(key, marked(old) if asks_old else old, marked(now)) for key, old, now in batch]

    async def _add(self, key: bytes, old: KeyValue | None, now: KeyValue | None, *, has_changed: bool) -> None:
        if old == now:
            return
        value, lease = (old.value, old.lease) if old else (b"", 0)
        if lease not in self._lease_lives:
            self._lease_lives[lease] = (await self.client.lease_time_to_live(lease)).ttl_s >= 0
        has_ended = not self._lease_lives[lease]
        if old and now and now.value == value and (has_ended or now.lease == lease):
            return
        action: Action = "delete" if old is None else "restore" if now is None else "revert"
        if has_changed and not self.overwrite:
            action = "changed"
        elif has_ended and not self.leased:
            action = "expired"
        self.counts[action] += 1
        self._spool.write(msgpack.packb(Step(action, key, value, 0 if has_ended else lease, _revision_of(now))))

    async def _write(self, batch: list[Step]) -> None:
        if await self._try_to_write(batch):
            self.written += len(batch)
            self.on_progress(self.written)
        elif len(batch) > 1:
            await self._write(batch[: len(batch) // 2])
            await self._write(batch[len(batch) // 2 :])

    async def _try_to_write(self, batch: list[Step]) -> bool:
        txn = self.client.txn().if_(*(mod_revision(step.key) == step.replaces for step in batch))
        for step in batch:
            txn.then(Delete(step.key) if step.action == "delete" else Put(step.key, step.value, lease=step.lease))
        try:
            return (await txn.commit()).succeeded
        except LeaseNotFound:
            return False
        except TooLarge:
            # The largest pair that a put can carry does not fit into a transaction, so here a write could come between.
            action, key, value, lease, replaces = batch[0]
            if len(batch) > 1 or _revision_of(await self.client.get(key)) != replaces:
                return False
            try:
                await (self.client.delete(key) if action == "delete" else self.client.put(key, value, lease=lease))
            except TooLarge as error:
                remedy = "raise --max-key-bytes or --max-request-bytes of the members"
                error.args = (f"the key that begins with {key[:60]!r} is too large to be written again; {remedy}",)
                raise
            return True


def _revision_of(pair: KeyValue | None) -> int:
    return pair.mod_revision if pair else 0


async def _joined(earlier: _Pairs, later: _Pairs) -> AsyncIterator[_Versions]:
    """Yield each key of two ordered streams with its pair in both."""
    old, new = await anext(earlier, None), await anext(later, None)
    while old or new:
        key = min(pair.key for pair in (old, new) if pair)
        versions = key, old if old and old.key == key else None, new if new and new.key == key else None
        yield versions
        old = await anext(earlier, None) if versions[1] else old
        new = await anext(later, None) if versions[2] else new
