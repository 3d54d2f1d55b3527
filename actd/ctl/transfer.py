"""`actdctl export` and `import`: the keys of a prefix as lines of JSON, of any size and in bounded memory.

The first line names the prefix and the revision. A line for each pair follows in the order of the keys, as from
`get --json`. The last line has their number, so that a file that is cut off is noticed before anything is written.
`actd unshared export` also writes lines with `deleted` in place of a value.
"""

import base64
import contextlib
import json
import os
import sys
import tempfile
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from datetime import datetime
from typing import IO, Annotated, Any, Final, NamedTuple

import msgpack
import typer

from actd import ActdError, Client, Get, KeyValue, Put, RangeResult, Unsupported, mod_revision
from actd.calls import expiring
from actd.ctl.connection import Connection, with_connection
from actd.ctl.failure import Exit, Failure, failure_of
from actd.ctl.keys import PLAN_KEYS, At, counted, pair_json
from actd.ctl.output import Json, Yes, confirm, escaped, json_field, note, print_json, print_line, progress
from protocol.documents.history import V2_LEASE

FORMAT: Final = 1
BATCH_KEYS: Final = 100
BATCH_BYTES: Final = 256 * 1024
"""The limits of one transaction, well below the servers' defaults."""


class _Write(NamedTuple):
    key: bytes
    value: bytes
    replaces: int = 0
    """The revision of the value that the plan has seen; 0: the key did not exist."""


@dataclass
class _Plan:
    new: int = 0
    overwritten: int = 0
    unchanged: int = 0
    left_out: int = 0
    deleted: int = 0
    examples: list[bytes] = field(default_factory=list)
    """The first of the overwritten keys."""


@with_connection
def export(connection: Connection, prefix: Annotated[str, typer.Argument(help='"" for all keys')], rev: At = 0) -> None:
    """Print the keys and values of a prefix at one revision, for `import`."""
    wanted = os.fsencode(prefix)
    with connection.client() as client:
        revision = client.revision_at(rev) if isinstance(rev, datetime) else rev
        counting = client.get_prefix(wanted, count_only=True, revision=revision)
        revision = revision or counting.revision
        print_json({"actd_export": FORMAT, **json_field("prefix", wanted), "revision": revision})
        count = 0
        with (
            client.range_stream(wanted, revision=revision) as pairs,
            progress("keys", counting.count, is_wanted=not sys.stdout.isatty()) as show,
        ):
            for count, pair in enumerate(_with_v2_leases(client, pairs), 1):
                print_json(pair_json(pair))
                show(count)
    print_json({"keys": count})


def _with_v2_leases(client: Client, pairs: Iterable[KeyValue]) -> Iterator[KeyValue]:
    """Give `V2_LEASE` to the pairs that v2 lets expire, so that an import does not make them last."""
    for batch in _batches(pairs):
        found: tuple[int, ...] = ()
        with contextlib.suppress(Unsupported):
            found = client.submit(expiring({pair.mod_revision for pair in batch})).result().revisions
        for pair in batch:
            yield pair.model_copy(update={"lease": V2_LEASE}) if pair.mod_revision in found else pair


@with_connection
def import_(
    connection: Connection,
    file: Annotated[typer.FileBinaryRead, typer.Argument(help="from `export`; - is standard input")],
    to: Annotated[str | None, typer.Option(metavar="PREFIX", help="in place of the exported prefix")] = None,
    leased: Annotated[bool, typer.Option("--leased", help="also keys that had a lease; they get none")] = False,
    dry_run: Annotated[bool, typer.Option("--dry-run", help="only show the plan")] = False,
    yes: Yes = False,
    as_json: Json = False,
) -> None:
    """Store the keys of an export. Other values are overwritten only after a confirmation, and nothing is deleted."""
    plan = _Plan()
    with connection.client() as client, tempfile.TemporaryFile() as spool:
        _compare(client, _read(file, None if to is None else os.fsencode(to), leased, plan), plan, spool)
        if as_json:
            print_json({name: count for name, count in vars(plan).items() if name not in ("examples", "deleted")})
        else:
            print_line(f"{plan.new:,} new, {plan.overwritten:,} to overwrite, {plan.unchanged:,} unchanged")
        if plan.left_out:
            note(f"{counted(plan.left_out)} with a lease left out: with --leased they are stored without one")
        if plan.deleted:
            note(f"{counted(plan.deleted)} marked as deleted left out: an import deletes nothing")
        if dry_run:
            return
        examples = ", ".join(map(escaped, plan.examples)) + (", ..." if plan.overwritten > PLAN_KEYS else "")
        confirm(f"Overwrite {counted(plan.overwritten)} ({examples})?", yes or not plan.overwritten)
        spool.seek(0)
        _store(client, (_Write(*each) for each in msgpack.Unpacker(spool)), plan.new + plan.overwritten)
    if not as_json:
        print_line(f"stored {counted(plan.new + plan.overwritten)}")


def _bytes(fields: dict[str, Any], name: str) -> bytes:
    return str.encode(fields[name]) if name in fields else base64.b64decode(fields[f"{name}_base64"], validate=True)


def _read(file: IO[bytes], to: bytes | None, leased: bool, plan: _Plan) -> Iterator[_Write]:
    """Yield the pairs of an export that are to be imported. Raise `Failure` if it is invalid or incomplete."""
    number, last = 1, b""
    try:
        header = json.loads(file.readline())
        if header["actd_export"] != FORMAT:
            raise Failure("the export has a newer format: update actdctl", Exit.USAGE)
        prefix = _bytes(header, "prefix")
        for number, line in enumerate(file, 2):
            fields = json.loads(line)
            if "keys" in fields:
                if fields["keys"] == number - 2 and not file.read(1024).strip():
                    return
                break
            key = _bytes(fields, "key")
            if key <= last or not key.startswith(prefix):
                raise Failure(f"line {number}: the key is out of order, or not of the prefix", Exit.USAGE)
            last = key
            if fields.get("deleted") is True:
                plan.deleted += 1
            elif "lease" in fields and not leased:
                plan.left_out += 1
            else:
                yield _Write(key if to is None else to + key[len(prefix) :], _bytes(fields, "value"))
    except (ValueError, KeyError, TypeError, RecursionError) as error:
        raise Failure(f"line {number} is not from `actdctl export`; nothing is changed", Exit.USAGE) from error
    raise Failure("the export does not end with the number of its keys; nothing is changed", Exit.USAGE)


def _batches[Pair: (_Write, KeyValue)](writes: Iterable[Pair]) -> Iterator[list[Pair]]:
    batch: list[Pair] = []
    size = 0
    for write in writes:
        more = 2 * len(write.key) + len(write.value)  # a key is in the condition too
        if batch and (len(batch) == BATCH_KEYS or size + more > BATCH_BYTES):
            yield batch
            batch, size = [], 0
        batch.append(write)
        size += more
    if batch:
        yield batch


def _compare(client: Client, writes: Iterable[_Write], plan: _Plan, spool: IO[bytes]) -> None:
    """Complete the plan, and keep the writes that change something in `spool`."""
    with progress("compared") as show:
        for batch in _batches(writes):
            found = client.txn().then(*(Get(write.key) for write in batch)).commit()
            for write, result in zip(batch, found.results, strict=True):
                assert isinstance(result, RangeResult), "all operations read"
                if not result:
                    plan.new += 1
                elif result.pairs[0].value == write.value:
                    plan.unchanged += 1
                    continue
                else:
                    plan.overwritten += 1
                    plan.examples = [*plan.examples, write.key][:PLAN_KEYS]
                spool.write(msgpack.packb(write._replace(replaces=result.pairs[0].mod_revision if result else 0)))
            show(plan.new + plan.overwritten + plan.unchanged)


def _store(client: Client, writes: Iterable[_Write], total: int) -> None:
    """Store the writes, but none over a value that the plan has not seen."""
    done = 0
    with progress("stored", total) as show:
        for batch in _batches(writes):
            try:
                if not _store_batch(client, batch):
                    raise Failure("another client has changed a key since the plan", Exit.REFUSED)
            except (ActdError, Failure) as error:
                line = f"{error}. {done:,} of {counted(total)} are stored: run the import again for the rest"
                raise Failure(line, failure_of(error).code) from error
            done += len(batch)
            show(done)


def _store_batch(client: Client, batch: list[_Write]) -> bool:
    txn = client.txn().if_(*(mod_revision(write.key) == write.replaces for write in batch))
    key, value, _ = batch[0]
    if len(key) + len(value) <= BATCH_BYTES:
        return txn.then(*(Put(write.key, write.value) for write in batch)).commit().succeeded
    # The largest pair that a put can carry does not fit into a transaction.
    return txn.commit().succeeded and bool(client.put(key, value).revision)
