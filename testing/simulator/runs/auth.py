"""Run one seed with authentication: clients use fresh, old and no tokens while root changes users and permissions.

At the end every response and every store must match the model of the log, and every client must be served by every
node.
"""

import random
from typing import Any, Final

from protocol.errors import WIRE_ERRORS, ErrorCode
from protocol.protobuf.mvcc_pb2 import KeyValue
from storage.mvcc.records import KV, key_value_bytes
from storage.mvcc.values import with_value
from testing.simulator.checks.auth_model import AuthModel
from testing.simulator.clients.auth import USERS, AuthActorFactory, AuthClient
from testing.simulator.cluster.settings import NODE_COUNTS, draw_config
from testing.simulator.cluster.world import World
from testing.simulator.runs.failures import SimulationFailed
from testing.simulator.runs.options import Options
from testing.simulator.runs.phases import CONVERGED_WITHIN_TIMEOUTS, LIVE_WITHIN_TIMEOUTS, SLACK_US, choose_faults
from testing.simulator.runs.report import Report, new_report, reporting
from testing.simulator.runs.status_lines import Show

_NEVER_LOGGED: Final = frozenset({ErrorCode.INVALID_AUTH_TOKEN, ErrorCode.AUTH_FAILED, ErrorCode.AUTH_NOT_ENABLED})


EXCLUDED_FAULTS: Final = ("no_space",)
"""Whether there is space for a put is tested by the other runs."""


def run_auth_seed(seed: int, options: Options | None = None, *, show: Show | None = None) -> Report:
    """Run one seed with authentication and return its report. A broken rule is in the report."""
    options = options or Options()
    node_count = options.nodes or random.Random(f"{seed}/setting").choice(NODE_COUNTS)
    config = options.config or draw_config(seed, node_count, options.extreme_settings)
    actor_factory = AuthActorFactory(config)
    world = World(seed, config, choose_faults(seed, config, options, EXCLUDED_FAULTS), actor_factory, show=show)
    report = new_report(world, options)
    report.clients = count = min(1 + len(USERS), options.clients or 1 + len(USERS))
    with reporting(world, report):
        _run_phases(world, [AuthClient(world, actor_factory, number) for number in range(count)], options.ticks, report)
        world.counts.update(_check_answers(world, actor_factory))
    report.calls = len(actor_factory.calls)
    report.acknowledged = sum(call.code == 0 for call in actor_factory.calls.values())
    return report


def _run_phases(world: World, clients: list[AuthClient], ticks: int, report: Report) -> None:
    """Run the fault phase; then wait until every node serves every client, and until all members have converged.

    Raises:
        SimulationFailed: a time limit has passed.
    """
    election_timeout_us = world.config.raft.election_timeout_ms * 1000
    rng = world.rng("storm")
    for node in world.nodes:
        world.at(rng.randrange(1 + election_timeout_us // 2), node.boot_if_off)
    for client in clients:
        client.later(rng.randrange(1, election_timeout_us))
    world.at(rng.randrange(1, 2 * election_timeout_us), world.faults.begin)
    world.run_until(ticks * election_timeout_us // 10)
    world.faults_active = False
    world.faults.heal()
    everywhere = {node.name for node in world.nodes}
    healed_us = world.now_us
    until_us = world.now_us + 2 * LIVE_WITHIN_TIMEOUTS * election_timeout_us + 4 * SLACK_US
    if not world.run_until(until_us, lambda: all(client.served == everywhere for client in clients)):
        raise SimulationFailed(
            "serves writes after faults end", f"served at {[sorted(client.served) for client in clients]}"
        )
    report.live_after_us = world.now_us - healed_us
    for client in clients:
        client.stopped = True
    resting_us = world.now_us
    until_us = world.now_us + CONVERGED_WITHIN_TIMEOUTS * election_timeout_us + 2 * SLACK_US
    while world.now_us < until_us and not _settled(world, clients):
        world.run_until(world.now_us + 20_000)
    if not _settled(world, clients):
        raise SimulationFailed("converges", "members differ, or calls are open, after the bound")
    report.converged_after_us = world.now_us - resting_us


def _settled(world: World, clients: list[AuthClient]) -> bool:
    if any(client.open is not None for client in clients):
        return False
    if not all({"applier", "raft"} <= node.processes.keys() for node in world.nodes):
        return False
    states = [world.actor_factory.applied_and_revision(node.processes["applier"].actor) for node in world.nodes]
    return all(state is not None and state[0] >= world.logs.committed.last for state in states)


def _check_answers(world: World, actor_factory: AuthActorFactory) -> dict[str, int]:
    """Check every response and every store against the model of the log; return counters for the report."""
    model = AuthModel()
    for _, entry in sorted(world.logs.committed.entries.items()):
        model.apply(entry)
    counts = {"refused_old_revision": model.refused_old_revision, "denied": 0, "checked": 0}
    for call in actor_factory.calls.values():
        code = call.code
        if code is None or call.name == "Auth/Authenticate":
            continue
        if code and (WIRE_ERRORS[ErrorCode(code)].retryable or code in (ErrorCode.INTERNAL, ErrorCode.LOST_TWICE)):
            continue
        expected = model.answers.get(call.unique_suffix)
        counts["denied"] += code == ErrorCode.PERMISSION_DENIED
        counts["checked"] += not code
        # The gateway refuses a command without a user before the log.
        unlogged = code in _NEVER_LOGGED or code == ErrorCode.USER_EMPTY
        if code != expected and not (expected is None and unlogged):
            text = f"{call.name} of {call.client.user} was answered {code}, the model has {expected}"
            raise SimulationFailed("responses match the model", text)
    for node in world.nodes:
        store: Any = node.processes["applier"].actor.store  # type: ignore[attr-defined]
        auth_store = store.auth
        users = {name: set(user.roles) for name, user in auth_store.users.items()}
        roles = {
            name: {(each.key, each.range_end): each.permType for each in role.keyPermission}
            for name, role in auth_store.roles.items()
        }
        found = (auth_store.enabled, auth_store.revision, users, roles)
        if found != (model.enabled, model.revision, model.users, model.roles):
            raise SimulationFailed("stores match the model", f"{node.name} has other users or permissions: {found}")
        for key, value in model.pairs.items():
            record = store.engine.get(KV + key)
            if record is None or KeyValue.FromString(key_value_bytes(with_value(store.engine, record))).value != value:
                raise SimulationFailed("stores match the model", f"{node.name} has another value for {key!r}")
    return counts
