"""At a shared limit the largest holder loses, and in the gateway's queues holders take turns."""

from typing import Any

import pytest
from core_parts import lead, make_core, method, only_turn, put, turn
from hypothesis import given
from hypothesis import strategies as st

from actors.gateway.actor import Gateway
from actors.gateway.core.credentials import Credentials
from actors.gateway.core.sharing import FairQueue, Holder, SharedLimit, address_of, losses
from protocol.commands import decode_batch
from protocol.errors import ErrorCode
from protocol.types import Millis


def holder(user: str | None = "", address: str = "127.0.0.1", second: int = 0) -> Holder:
    """Return a connection of `user`; of a stranger for None."""
    made = Holder(address, 1000 * second)
    if user is not None:
        made.identify(user)
    return made


@pytest.mark.slow
@pytest.mark.parametrize("connections", [1, 20, 2000])
@pytest.mark.parametrize(
    "attacker", [{"user": None}, {"user": "other"}, {"address": "10.0.0.1"}, {"second": 5}], ids=str
)
def test_connections_of_one_attacker_do_not_outweigh_a_client(connections: int, attacker: dict[str, Any]) -> None:
    """The client gets and keeps 400 of 2,000 places, however often the attacker asks again."""
    evicted: list[tuple[str, int]] = []
    limit = SharedLimit(2000, evicted.append)
    client, attackers = holder(), [holder(**attacker) for _ in range(connections)]
    for number in range(4000):
        limit.take(attackers[number % connections], ("attacker", number))
        if number >= 2000 and number % 5 == 0:
            assert limit.take(client, ("client", number))

    assert limit.total == 2000
    assert {owner for owner, _ in evicted} == {"attacker"}


def test_strangers_lose_before_a_larger_user_but_keep_a_hundredth() -> None:
    """Without it, nobody could log in while a user holds everything."""
    limit = SharedLimit[tuple[str, int]](1000, lambda _item: None)
    user, stranger = holder("app"), holder(None)
    assert all(limit.take(user, ("user", number)) for number in range(1000))

    assert sum(limit.take(stranger, ("stranger", number)) for number in range(100)) == 10
    assert not limit.take(user, ("user", 1000))
    assert losses({user: 900, stranger: 100}, 95, 1000) == {stranger: 90, user: 5}


@given(
    st.lists(st.tuples(st.sampled_from([None, "a", "b"]), st.sampled_from("xy"), st.integers(0, 1)), min_size=1),
    st.lists(st.tuples(st.integers(0, 99), st.integers(1, 60), st.booleans())),
)
def test_limit_holds_and_refuses_nothing_below_it(
    kinds: list[tuple[str | None, str, int]], steps: list[tuple[int, int, bool]]
) -> None:
    """Its total is that of the items that were neither released nor evicted."""
    holders = [holder(*kind) for kind in kinds]
    held: dict[int, int] = {}
    limit = SharedLimit(200, held.__delitem__)
    for item, (who, amount, releases) in enumerate(steps):
        before = dict(held)
        if limit.take(holders[who % len(holders)], item, amount):
            held[item] = amount
        assert held == before | {item: amount} or sum(before.values()) + amount > 200
        if releases and who in held:
            limit.release(who)
            del held[who]
        limit.check()
        assert limit.total == sum(held.values()) <= 200


def test_branches_of_a_queue_take_turns_at_each_level() -> None:
    queue: FairQueue[str] = FairQueue()
    for item in ("ax1", "ax2", "ax3", "ay1", "ay2", "bx1", "bx2", "cx1"):
        queue.append(tuple(item[:2]), item)
    queue.discard("cx1")
    queue.appendleft(("b", "x"), "bx0")

    assert [queue.popleft() for _ in range(len(queue))] == ["bx0", "ax1", "bx1", "ay1", "bx2", "ax2", "ay2", "ax3"]


def submit(core: Gateway, who: Holder, call_ids: range, name: str, body: bytes) -> None:
    """Submit the same request of KV several times."""
    for call_id in call_ids:
        core.submit(call_id, method(name), body, Millis(0), None, Credentials(holder=who))


def test_small_put_passes_the_large_ones_of_another_client() -> None:
    core = make_core()
    lead(core, 1)
    submit(core, holder(), range(1, 50), "Put", put(value=bytes(600_000)))
    submit(core, holder(), range(50, 51), "Put", put(b"small"))

    assert put(b"small") in [body for _, body in decode_batch(turn(core)[0].data).commands]


def test_evicted_put_gets_a_definite_error_only_if_it_was_not_proposed() -> None:
    """A proposed one can still be applied."""
    core = make_core(max_pending_requests=4)
    lead(core, 1)
    greedy = holder()
    submit(core, greedy, range(1, 4), "Put", put())
    only_turn(core)
    submit(core, greedy, range(4, 6), "Put", put())
    submit(core, holder(), range(6, 8), "Put", put())
    turn(core)

    too_many = ErrorCode.TOO_MANY_REQUESTS
    assert core.answers == [(5, too_many, b""), (4, too_many, b""), (3, ErrorCode.TIMEOUT, b"")]


def test_connections_are_grouped_by_host_without_port() -> None:
    assert [address_of(peer) for peer in (("10.0.0.1", 5), ("::1", 6, 0, 0), "/socket")] == ["10.0.0.1", "::1", ""]
