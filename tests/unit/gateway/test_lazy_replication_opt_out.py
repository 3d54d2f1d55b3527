"""The notices to raft that this node serves watchers or serializable reads."""

from actors.gateway.lazy_replication_opt_out import ServingClients
from actors.runtime.effects import Send
from protocol.messages.gateway_raft import ServingClientsChanged
from protocol.types import Millis

NOTIFIED = [Send("raft", ServingClientsChanged())]


def test_node_without_clients_sends_no_notice() -> None:
    """It has no deadline either."""
    serving_clients = ServingClients(1000)
    assert serving_clients.end_turn(Millis(5), has_watchers=False, has_local_reads=False) == []
    assert serving_clients.deadline is None


def test_reads_send_at_most_two_notices_per_election_timeout() -> None:
    """None is due after the last read."""
    serving_clients = ServingClients(1000)
    notified_at = [
        now
        for now in range(0, 2000, 10)
        if serving_clients.end_turn(Millis(now), has_watchers=False, has_local_reads=True)
    ]
    assert notified_at == [0, 500, 1000, 1500]
    assert serving_clients.deadline is None


def test_notice_is_repeated_while_watchers_are_open() -> None:
    """Each comes before raft forgets the last one."""
    serving_clients = ServingClients(1000)
    now = Millis(0)
    for _ in range(5):
        assert serving_clients.end_turn(now, has_watchers=True, has_local_reads=False) == NOTIFIED
        assert serving_clients.end_turn(now, has_watchers=True, has_local_reads=True) == []
        assert serving_clients.deadline is not None
        assert now < serving_clients.deadline < now + 1000
        now = serving_clients.deadline
    assert serving_clients.end_turn(now, has_watchers=False, has_local_reads=False) == []
    assert serving_clients.deadline is None


def test_watcher_after_a_read_repeats_the_notice_in_time() -> None:
    """The notice for the read expires like any other."""
    serving_clients = ServingClients(1000)
    assert serving_clients.end_turn(Millis(0), has_watchers=False, has_local_reads=True) == NOTIFIED
    assert serving_clients.end_turn(Millis(100), has_watchers=True, has_local_reads=False) == []
    assert serving_clients.deadline == 500
