"""The notices to raft that this node serves watchers or serializable reads."""

from core_parts import ask, get, lead, make_core
from watch_world import WatchWorld

from actors.gateway.actor import Gateway
from actors.runtime.effects import Send
from protocol.messages.gateway_raft import ServingClientsChanged
from protocol.types import Millis


def notifies(gateway: Gateway, now: int) -> bool:
    gateway.wake(Millis(now))
    return Send("raft", ServingClientsChanged()) in gateway.end_turn(Millis(now))


def test_only_serializable_reads_send_notices_and_at_most_two_per_election_timeout() -> None:
    gateway = make_core()
    lead(gateway, 1)
    notified_at = []
    for now in range(0, 3000, 100):
        ask(gateway, now, "Range", get(serializable=now < 2000), now)
        notified_at += [now] if notifies(gateway, now) else []
    assert notified_at == [0, 500, 1000, 1500]


def test_notice_is_repeated_in_time_while_a_watcher_is_open() -> None:
    world = WatchWorld()
    client = world.connect()
    world.say(client, create_request={"key": b"k"})
    world.settle()
    for now in (500, 1000, 1500):
        assert world.core.deadline == now
        assert notifies(world.core, now)
    world.table.cancel(1)
    assert not notifies(world.core, 2000)
    assert world.core.deadline is None
    assert world.core.scheduler.planned == []
