"""The leader proposes the end of times to live when its time of day has reached them."""

from core_parts import ME, OTHER, commands_of, lead, make_core, tell

from actors.gateway.actor import Gateway
from actors.gateway.services.v2 import CHECK_INTERVAL_MS, RETRY_MS
from protocol.errors import ErrorCode
from protocol.messages.gateway_applier import StoreProgressed
from protocol.types import Index, Revision
from protocol.v2 import V2Action, V2Command, decode_v2_command

SECOND_NS = 1_000_000_000


def expiring_at(second: int, leader: int) -> Gateway:
    """Return a gateway whose clock and time of day begin at 0 and 100 s."""
    gateway = make_core()
    gateway.unix_ns = lambda: 100 * SECOND_NS + gateway.scheduler.now * 1_000_000
    lead(gateway, 1, leader)
    state = StoreProgressed(
        applied=Index(1), revision=Revision(1), compacted=Revision(0), logical_bytes=0, v2_expiry_ns=second * SECOND_NS
    )
    tell(gateway, "applier", state)
    return gateway


def test_expiry_is_proposed_at_its_time_and_its_answer_has_the_next() -> None:
    gateway = expiring_at(102, ME)
    assert (commands_of(gateway, 0), gateway.deadline) == ([], 2001)
    (expiry,) = commands_of(gateway, 2001, response=(1000 * SECOND_NS).to_bytes(8, "big"))
    assert decode_v2_command(expiry[1:]) == V2Command(V2Action.EXPIRE, now_ns=102_001_000_000)
    assert commands_of(gateway, 2002) == []
    assert (commands_of(gateway, 10_000), gateway.deadline) == ([], 2002 + CHECK_INTERVAL_MS)


def test_only_the_leader_proposes_until_it_succeeds() -> None:
    gateway = expiring_at(1, OTHER)
    assert (commands_of(gateway, 0), gateway.deadline) == ([], RETRY_MS)
    lead(gateway, 2)
    assert len(commands_of(gateway, RETRY_MS, ErrorCode.LEADER_CHANGED)) == 1
    assert len(commands_of(gateway, 2 * RETRY_MS)) == 1
    assert commands_of(gateway, 3 * RETRY_MS) == []
