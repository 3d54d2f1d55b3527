"""Large txns are checked during several turns, so that they do not delay other clients."""

from core_parts import TIMEOUT_MS, ask, lead, make_core, progress, put, turn

from actors.gateway.actor import Gateway
from protocol.commands import decode_batch
from protocol.errors import ErrorCode
from protocol.messages import gateway_raft
from protocol.protobuf import rpc_pb2 as rpc
from testing.fuzz.expensive_requests import put_or_delete, txn_of

LARGE = txn_of(put_or_delete, 200_000).SerializeToString()
TWICE = rpc.TxnRequest(success=[*txn_of(put_or_delete, 200_000).success] * 2).SerializeToString()


def leading_core() -> Gateway:
    core = make_core()
    lead(core, 1)
    progress(core, 1)
    return core


def turns_until_proposed(core: Gateway, now: int = 0) -> tuple[int, list[bytes]]:
    """Run turns until commands are proposed; return the number of turns and the commands."""
    for number in range(1, 1000):
        for message in turn(core, now):
            if isinstance(message, gateway_raft.ProposeBatch):
                return number, [body for _, body in decode_batch(message.data).commands]
        assert core.deadline is not None
        now = max(now, core.deadline)
    raise AssertionError("nothing is proposed")


def test_large_txn_does_not_delay_a_later_put() -> None:
    core = leading_core()
    ask(core, 1, "Txn", LARGE)
    ask(core, 2, "Put", put())

    assert turns_until_proposed(core) == (1, [put()])
    turns, commands = turns_until_proposed(core)

    assert commands == [LARGE]
    assert turns > 2


def test_large_txn_with_duplicate_keys_is_refused() -> None:
    core = leading_core()
    ask(core, 1, "Txn", TWICE)

    for now in range(1000):
        turn(core, now)

    assert core.answers == [(1, ErrorCode.DUPLICATE_KEY, b"")]


def test_cancelled_large_txn_is_not_checked() -> None:
    core = leading_core()
    ask(core, 1, "Txn", TWICE)
    ask(core, 2, "Txn", LARGE)
    turn(core)

    core.cancel(1)

    assert turns_until_proposed(core)[1] == [LARGE]
    assert core.answers == []


def test_large_txn_expires_during_its_check() -> None:
    core = leading_core()
    ask(core, 1, "Txn", LARGE, until=50)
    ask(core, 2, "Txn", LARGE)

    turn(core, TIMEOUT_MS + 100)

    assert core.answers == [(1, ErrorCode.DEADLINE_EXCEEDED, b""), (2, ErrorCode.TIMEOUT, b"")]
    assert turn(core, TIMEOUT_MS + 200) == []
    assert not core.scheduler.planned
