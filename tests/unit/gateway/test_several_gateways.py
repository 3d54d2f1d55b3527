"""One of a node's gateways, without sockets: barriers, tokens, limits, periodic tasks and metrics."""

from random import Random

import pytest

from actors.gateway.auth.credentials_from_headers import Credentials
from actors.gateway.auth.simple_tokens import SimpleTokens
from actors.gateway.gateway_core import GatewayCore
from actors.gateway.http.metrics_page import MetricsPage, Sample
from actors.gateway.open_streams import StreamHead
from actors.gateway.rpc_table import METHODS, WATCH
from actors.gateway.sharing.holder import Holder
from actors.gateway.siblings import read_order_barriers
from actors.gateway.siblings.shared_limits import share_of_one_gateway
from actors.gateway.siblings.shared_tokens import SHARE_DELAY_MS, SharedTokens
from actors.runtime.actor_interface import Source
from actors.runtime.effects import Send
from config.cluster_settings import ClusterConfig
from protocol.gateway_numbers import GATEWAY_NAMES, sender_of
from protocol.message import Message
from protocol.messages.actor_lifecycle import ActorStarted
from protocol.messages.authentication import AuthChanged
from protocol.messages.gateway_raft import LeadershipChanged
from protocol.messages.membership import MemberView
from protocol.messages.several_gateways import BarrierPassed, RequestBarrier, TokensUsed
from protocol.node_identity import NodeIdentity
from protocol.protobuf import rpc_pb2 as rpc
from protocol.types import ClusterId, Incarnation, Index, MemberId, Millis, StoreId, Term
from storage.spool import whole
from testing.simulator.cluster.size_and_settings import plain_config
from testing.simulator.storage.power_cut_disk import SimDisk

NOW = Millis(0)
MEMBER = MemberId(1)
MEMBER_LIST = METHODS[b"/etcdserverpb.Cluster/MemberList"]
STATUS = METHODS[b"/etcdserverpb.Maintenance/Status"]


def identity_of(gateway: int) -> NodeIdentity:
    """Return the identity of one of two gateways."""
    return NodeIdentity(ClusterId(9), MEMBER, "n1", StoreId(1), Incarnation(2), (), (), GATEWAY_NAMES[:2], gateway)


def leadership(members: int) -> LeadershipChanged:
    """Return raft's message that this node leads a cluster of this size."""
    views = tuple(MemberView(MemberId(number + 1), "", (), (), is_learner=False) for number in range(members))
    return LeadershipChanged(term=Term(1), leader=MEMBER, members=views)


def serving_core(gateway: int = 1, config: ClusterConfig | None = None) -> GatewayCore:
    """Return a gateway of the leader that has caught up."""
    core = GatewayCore(identity_of(gateway), config or plain_config(1), SimDisk(Random(1)))
    core.start(NOW)
    core.handle(leadership(1), Source("raft"), NOW)
    no_auth = AuthChanged(applied=Index(0), enabled=False, revision=1, root_users=(), token_changes=())
    core.handle(no_auth, Source("applier"), NOW)
    core.catch_up.done, core.catch_up.active = True, False
    core.access.on_caught_up()
    return core


def sent(core: GatewayCore, to: str, now: Millis = NOW) -> list[Message]:
    """End a turn; return its messages to one actor."""
    return [effect.message for effect in core.end_turn(now) if isinstance(effect, Send) and effect.to == to]


def barrier_number(core: GatewayCore, to: str) -> int:
    """End a turn whose only message to an actor is a barrier; return its number."""
    (request,) = sent(core, to)
    assert isinstance(request, RequestBarrier)
    assert sender_of(request.number) == core.name
    return request.number


def test_serializable_member_list_has_the_change_that_raft_sent_before_the_barrier() -> None:
    """A call that arrives while a barrier is in flight waits for the next one."""
    core = serving_core()
    core.submit(1, MEMBER_LIST, b"", NOW, None)
    first = barrier_number(core, "raft")
    core.submit(2, MEMBER_LIST, b"", NOW, None)
    assert (sent(core, "raft"), core.answers) == ([], [])
    core.check_invariants()
    for members, number in ((2, first), (3, first + 1)):
        core.handle(leadership(members), Source("raft"), NOW)
        core.handle(BarrierPassed(number=number), Source("raft"), NOW)
        core.end_turn(NOW)
    lists = [rpc.MemberListResponse.FromString(whole(body)) for _, _, body in core.answers]
    assert [len(response.members) for response in lists] == [2, 3]


def test_status_waits_for_a_new_barrier_after_a_restart_of_raft() -> None:
    """The answer to the old barrier is ignored."""
    core = serving_core()
    core.submit(1, STATUS, b"", NOW, None)
    lost = barrier_number(core, "raft")
    core.handle(ActorStarted(actor="raft", incarnation=Incarnation(5)), Source("supervisor"), NOW)
    repeated = barrier_number(core, "raft")
    core.handle(BarrierPassed(number=lost), Source("raft"), NOW)
    assert list(core._barriers.deferred) == [1]
    core.handle(BarrierPassed(number=repeated), Source("raft"), NOW)
    assert not core._barriers.deferred
    core.check_invariants()


def test_call_that_expires_at_a_barrier_is_answered_once() -> None:
    """It is not submitted again."""
    core = serving_core()
    core.submit(1, MEMBER_LIST, b"", NOW, Millis(10))
    number = barrier_number(core, "raft")
    core.wake(Millis(5000))
    core.handle(BarrierPassed(number=number), Source("raft"), Millis(5000))
    assert [(call_id, bool(code)) for call_id, code, _ in core.answers] == [(1, True)]


def test_restart_of_another_gateway_does_not_interrupt_this_one() -> None:
    """Only a restart of raft or the applier needs a new linearizable read."""
    core = serving_core()
    core.handle(ActorStarted(actor="gateway", incarnation=Incarnation(5)), Source("supervisor"), NOW)
    assert core.catch_up.done


def test_messages_at_a_barrier_continue_in_slices_and_are_counted() -> None:
    """They are memory of their client while they wait."""
    core, holder = serving_core(), Holder()
    core.streams.open(1, WATCH, StreamHead(credentials=Credentials(holder=holder)), NOW)
    for _ in range(read_order_barriers.CONTINUED_PER_TURN_MAX + 1):
        core.streams.message(1, b"", NOW)
    core.handle(BarrierPassed(number=barrier_number(core, "applier")), Source("applier"), NOW)
    assert core.deadline == 0
    core.wake(NOW)
    assert core.deadline is None
    assert holder.kept_bytes == 0
    core.streams.message(1, bytes(2**20), NOW)
    assert holder.kept_bytes > 2**20


def test_token_that_is_used_at_one_gateway_stays_valid_at_the_other() -> None:
    """The report does not bring back a token that was removed, and is not reported back."""
    used, other = (SharedTokens(SimpleTokens(1000), identity_of(gateway)) for gateway in (0, 1))
    for tokens in used, other:
        tokens.on_token_changes([("alice", "a.1"), ("bob", "b.2"), ("carol", "c.3")], NOW)
    assert used.identity("a.1", 1, Millis(500))
    assert used.identity("b.2", 1, Millis(500))
    other.on_token_changes([("bob", "")], Millis(600))
    (report,) = used.wake(Millis(500 + SHARE_DELAY_MS))
    assert isinstance(report, Send)
    assert report.to == "gateway2"
    assert isinstance(report.message, TokensUsed)
    other.on_used(report.message, Millis(500 + SHARE_DELAY_MS))
    assert other.deadline is None
    assert [token for token in ("a.1", "b.2", "c.3") if other.identity(token, 1, Millis(1400))] == ["a.1"]


@pytest.mark.parametrize(("gateways", "mebibytes"), [(1, 256), (2, 128), (4, 64)])
def test_gateways_divide_the_limits_of_the_node(gateways: int, mebibytes: int) -> None:
    """Together they have the limits of the node."""
    share = share_of_one_gateway(plain_config(1).model_copy(update={"gateways": gateways}))
    assert share.limits.max_connections * gateways == 10_000
    assert share.limits.max_open_streams * gateways == 100_000
    assert share.watch.max_watchers * gateways == 1_000_000
    assert share.limits.max_pending_bytes == mebibytes << 20


def test_metrics_page_has_one_series_with_the_sum_of_all_gateways() -> None:
    """Counters survive the restart of the other gateway; gauges that are not counts are not added."""
    labels = {"type": "unary", "client_api_version": 'a"b'}
    durations = [1] * 12
    samples: list[Sample] = [
        ("etcd_server_client_requests_total", labels, 3),
        ("grpc_server_handling_seconds", {"grpc_method": "Put"}, (0.5, durations)),
    ]
    cores = [serving_core(gateway) for gateway in (0, 1)]
    for core in cores:
        core.measure()
        core.metrics.gauge("etcd_debugging_mvcc_watcher_total", 5)
    first, second = (MetricsPage(core.metrics, lambda: samples) for core in cores)
    first.report(second.own_report("gateway2", Incarnation(3)))
    first.report(second.own_report("gateway2", Incarnation(4)))
    lines = first.render().decode().splitlines()
    requests = [line for line in lines if line.startswith("etcd_server_client_requests_total{")]
    assert requests == ['etcd_server_client_requests_total{client_api_version="a\\"b",type="unary"} 9.0']
    assert 'grpc_server_handling_seconds_count{grpc_method="Put"} 36.0' in lines
    assert "etcd_debugging_mvcc_watcher_total 10.0" in lines
    assert "etcd_server_quota_backend_bytes 2.147483648e+09" in lines


def test_responses_to_v2_gets_are_not_cached() -> None:
    """A cached response would not wait for the writes that another gateway has acknowledged."""
    cache = serving_core(0).v2_get_cache
    cache.add(b"request", b"response", "reads", cache.generation)
    assert cache.get(b"request") is None
