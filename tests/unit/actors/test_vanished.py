"""A member remembers who has marked data, and reports it if that directory vanishes before the mark is dismissed."""

import pytest
from test_peer_admission import raft_of
from test_probes import pinging_driver
from test_raft import N2, N3

from actors.raft.vanished import vanished
from protocol.damage import Damage
from protocol.entries import LOG_START
from protocol.messages import peer
from protocol.types import StoreId


@pytest.mark.parametrize(
    ("answers", "damage", "is_reported"),
    [
        ((True,), Damage.EMPTY, True),
        ((True, None), Damage.OUTDATED, True),
        ((True, False), Damage.EMPTY, False),
        ((True,), Damage.LOG, False),
        ((False,), Damage.EMPTY, False),
    ],
    ids=["lost", "hidden after a restart", "dismissed", "kept by its successor", "none"],
)
def test_marks_of_a_replaced_member(answers: tuple[bool | None, ...], damage: Damage, *, is_reported: bool) -> None:
    driver = pinging_driver()
    core, timelines = raft_of(driver), driver.actor.timelines
    for has_marks in answers:
        facts = {"sent_at": driver.now, "unix_ms": 0, "has_marks": has_marks}
        driver.turn(peer.DurablePingReply(durable=LOG_START, asker=LOG_START, **facts), sender=N3)
    assert not timelines.vanished(core)
    urls = core.configuration.members[N3].peer_urls
    request = peer.RepairRequest(peer_urls=urls, member=N3, damage=damage.value, store=StoreId(99), ticket=b"")
    timelines.on_repair_request(core, request)
    later = core.configuration.alone(N2, core.configuration.members[N2])
    assert [each.peer_url for each in vanished(timelines.memory, later, ())] == list(urls) * is_reported
