"""A simulated cluster that follows `EtcdModel`, with the real learner, feeds and switch.

The command blocks as a real one does: each of its calls runs the world. Any of them can be the moment of a kill.
"""

from collections.abc import Iterator, Sequence
from pathlib import Path

from etcd_model import LEARNER, MEMBERS, EtcdModel, fence_request

from actors.feeder.client import LocalClient, NodeUnreachable
from actors.feeder.etcd import EtcdFeeds, is_fenced
from actors.feeder.learner import SNAPSHOT, Learner, snapshot_file
from actors.feeder.position import EtcdMember, Position
from actors.gateway.transports.local import LOCAL_METHODS
from actors.runtime.actor import Source
from commands.migrate.etcd import Etcd
from config.cluster import StorageConfig
from protocol.documents.feeder import FeederReport
from protocol.errors import ClientError, ErrorCode, NodeError
from protocol.feed import Feed, SourceState
from protocol.protobuf import rpc_pb2 as rpc
from protocol.protobuf.etcd_log_pb2 import LoggedRequest, PeerMessage
from storage.bbolt import BoltFile
from storage.etcd.requests import AppliedRules
from testing.simulator.clients.history import Call
from testing.simulator.clients.kv_workload import Request
from testing.simulator.cluster.actor_factory import ProductionActorFactory
from testing.simulator.cluster.actor_process import MailboxItem
from testing.simulator.cluster.settings import plain_config
from testing.simulator.cluster.transport import Connection
from testing.simulator.cluster.world import World
from testing.simulator.faults.plan import NO_FAULTS
from testing.simulator.storage.power_cut_disk import SimDisk

TICK_US = 50_000
CALL_US = 2_000_000
PARTIES = ("command", "interrupt", "feeder", "etcd", "actd")


class Killed(BaseException):
    """Ends the command without its handlers."""


class _Factory(ProductionActorFactory):
    def submit(self, connection: Connection, call: Call) -> None:
        connection.submit(call.id, LOCAL_METHODS[call.request.method], call.request.body, call.timeout_ms)


class MigrationWorld(World):
    """Both sides with their writers. `kills` names the party to kill at the next occurrence of a step."""

    def __init__(self, seed: int) -> None:
        config = plain_config(3).model_copy(update={"storage": StorageConfig(wal_segment_bytes=65_536)})
        super().__init__(seed, config, NO_FAULTS, _Factory(config))
        self.chance = self.rng("migration")
        self.etcd = EtcdModel(self.rng("etcd"), self._to_learner)
        self.node = _Node(self)
        self.kills: dict[str, str] = {}
        self.meddles = False
        """Whether somebody lifts the fence and changes roles."""
        self.has_written = False
        self._disk = SimDisk(self.rng("feeder"))
        self._databases: dict[str, bytes] = {}
        self._learner: Learner | None = None
        self._feeder: Iterator[None] = iter(())
        self._answers: dict[int, tuple[int, bytes]] = {}
        self.sync_us_mean = 300
        for node in self.nodes:
            node.boot()
        self.pause(3)
        position = Position(source="etcd", cluster=1, learner=LEARNER, members=MEMBERS)
        self.node.feed(Feed(number=0, position=position.pack(), action="begin"))
        self._start_feeder()
        self._tick()

    def now(self) -> float:
        return self.now_us / 1e6

    def pause(self, seconds: float) -> None:
        self.run_until(self.now_us + int(seconds * 1e6))

    def send(self, method: str, body: bytes = b"", node: int = 0) -> Call:
        call = self.history.begin(0, Request(method, rpc.StatusRequest(), body, writes=False), CALL_US // 1000)
        call.begin_us, self.calls_open[call.id] = self.now_us, self
        if gateway := self.nodes[node].processes.get("gateway"):
            gateway.deliver(MailboxItem(Source("client"), b"", call))
        return call

    def answer(self, call: Call) -> tuple[int, bytes] | None:
        return self._answers.get(call.id, (ErrorCode.TIMEOUT, b"") if self.now_us >= call.begin_us + CALL_US else None)

    def on_answer_sent(self, call_id: int, code: int, body: bytes) -> None:
        del self.calls_open[call_id]
        self._answers[call_id] = code, body
        self.has_written |= not code and self.history.calls[call_id].request.method == "Put"

    def on_gateway_lost(self, node: str) -> None:
        """Leave the calls to their timeout."""

    def _tick(self) -> None:
        etcd, chance = self.etcd, self.chance
        etcd.tick()
        if self.has_written:
            assert etcd.is_fenced, "both sides take writes"
        if self._learner is not None:
            for message in self._learner.flush(self.now()):
                etcd.step(message)
        next(self._feeder, None)
        # What etcd commits in its last moment without sending it to a running feeder, nobody can know.
        if self.meddles and etcd.is_fenced and (etcd.is_streaming or self._learner is None) and chance.random() < 0.1:
            role = LoggedRequest(auth_role_add=rpc.AuthRoleAddRequest(name=str(self.now_us)).SerializeToString())
            etcd.propose(chance.choice([role, fence_request(is_raised=False)]))
        if chance.random() < 0.05:
            etcd.propose(LoggedRequest(lease_grant=rpc.LeaseGrantRequest(ID=self.now_us, TTL=20).SerializeToString()))
        elif chance.random() < 0.4:
            put = rpc.PutRequest(key=b"e%012d" % self.now_us, lease=chance.choice([0, *sorted(etcd.leases)]))
            etcd.propose(LoggedRequest(put=put.SerializeToString()))
        elif chance.random() < 0.3:
            self.send("Put", rpc.PutRequest(key=b"a").SerializeToString(), chance.randrange(3))
        self.at(self.now_us + TICK_US, self._tick)

    def _to_learner(self, message: PeerMessage) -> None:
        if self._learner is not None:
            if message.type == SNAPSHOT:
                self._databases[name := snapshot_file(message.snapshot.metadata.index)] = self.etcd.database()
                if not self._disk.exists(name):
                    self._disk.open(name, create=True).close()
                self._disk.sync_dir("")
                self.counts["snapshots"] += 1
            self._learner.step(message)
            assert not self._learner.problem

    def _start_feeder(self) -> None:
        if self._learner is None:
            self._learner = Learner(self._disk, 1, LEARNER)
            rules = AppliedRules(1, str.encode)
            self._feeder = self._feed(EtcdFeeds(self._learner, rules, lambda name: BoltFile(self._databases[name])))

    def _feed(self, feeds: EtcdFeeds) -> Iterator[None]:
        """Do what the threads of `EtcdFeeder` do."""
        feed = None
        while True:
            call = self.send("Feed", feed.pack()) if feed else self.send("Source")
            while not (answer := self.answer(call)):
                yield
            feed = None
            if not answer[0] and (state := SourceState.unpack(answer[1])).is_following:
                feed = feeds.make(state, *feeds.take(state), self.now())
                if is_fenced(state):
                    feeds.lift_late_fence(state, self.now())
                runs = {each: each.id in self.etcd.running for each in MEMBERS}
                has_seen_end = is_fenced(state) and feeds.has_seen_end(state, runs, self.now())
                current_at = max(feeds.current_at, 0)
                report = FeederReport(
                    current_at=current_at,
                    lag_s=self.now() - current_at,
                    has_seen_end=has_seen_end and not self.etcd.running,
                )
                self.send("Report", report.model_dump_json().encode())

    def reach(self, step: str) -> None:
        """Note a step of the command. It can occur many times, and each can be the one."""
        if step in self.kills and self.chance.random() < 0.7:
            self.counts[f"{self.kills[step]} at {step}"] += 1
            self.kill(self.kills.pop(step))

    def kill(self, party: str) -> None:
        back_us = self.now_us + self.chance.choice([100_000, 1_000_000, 3_000_000])
        if party in ("command", "interrupt"):
            raise Killed if party == "command" else KeyboardInterrupt
        if party == "feeder":
            self._learner, self._feeder = None, iter(())
            self._disk.crash()
            self.at(back_us, self._start_feeder)
        elif party == "etcd":
            self.etcd.kill(member := self.etcd.leader or 1)
            self.at(back_us, self.etcd.running.add, member)
        elif (node := self.chance.choice([self.nodes[0], self.leader() or self.nodes[1]])).powered:
            node.lose_power("test")
            self.at(back_us, node.boot_if_off)

    def stop_etcd(self) -> None:
        for member in self.chance.sample(MEMBERS, 3):
            self.pause(self.chance.choice([0, 0.1, 0.5]))
            self.etcd.kill(member.id)
            self.reach("stop")


class _Node(LocalClient):
    def __init__(self, world: MigrationWorld) -> None:
        super().__init__(Path())
        self._world = world

    def call(self, method: str, request: bytes = b"") -> bytes:
        world = self._world
        call = world.send(method, request)
        world.pause(world.chance.choice([0, 0.0005, 0.002]))
        world.reach(method)
        world.run_until(call.begin_us + CALL_US, lambda: bool(world.answer(call)))
        code, body = world.answer(call) or (ErrorCode.TIMEOUT, b"")
        if code:
            raise NodeUnreachable if code == ErrorCode.TIMEOUT else ClientError(ErrorCode(code))
        return body


class ModelledEtcd(Etcd):
    """What `Switch` uses of etcd."""

    def __init__(self, world: MigrationWorld) -> None:
        self._world, self._model = world, world.etcd

    def _commit(self, request: LoggedRequest, step: str) -> None:
        world, entry = self._world, self._model.propose(request)
        world.reach(step)
        if not world.run_until(world.now_us + 4 * TICK_US, lambda: self._model.has_applied(entry)):
            raise NodeError("etcd does not answer")

    def set_fence(self, learner: int, *, is_raised: bool) -> None:
        self._commit(fence_request(is_raised=is_raised), "fence" if is_raised else "lift")

    def running(self, members: Sequence[EtcdMember]) -> dict[EtcdMember, bool | None]:
        found: dict[EtcdMember, bool | None] = {each: each.id in self._model.running for each in members}
        self._world.reach("probe")
        return found

    def compare(self, node: LocalClient, position: Position) -> None:
        self._commit(LoggedRequest(), "compare")

    def compare_changes(self, node: LocalClient, *, within_s: float = 0) -> None:
        """The test compares them at its end."""

    def compare_auth_status(self, node: LocalClient) -> str:
        return ""

    def compare_users(self, node: LocalClient, client: object = None) -> str:
        """The test compares them at its end."""
        return ""

    def revision_and_leases(self) -> tuple[int, set[int]]:
        self._commit(LoggedRequest(), "read")
        return len(self._model.versions) + 1, set(self._model.leases)
