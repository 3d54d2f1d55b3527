"""Run one seed in which most members return from older images, and go on under the same timeline.

The others are the only witnesses of the later writes, and can be off, cut off or damaged. Either the cluster has those
writes in the end, or a finding stands, or nothing serves. The images can be directories below a mount point, so that
the later data returns, and their own writes vanish.
"""

from dataclasses import replace
from typing import Final, cast

from actors.raft.actor import RaftActor
from raft.quorum import majority
from storage.kept_data import unshared_folders
from storage.snapshot_dirs import STORE_DIR
from storage.wal.reader import WAL_DIR
from testing.simulator.checks.timeline_rules import KEY
from testing.simulator.clients.recovery_operator import add_missing
from testing.simulator.cluster.site import Site
from testing.simulator.cluster.timeline_world import WRITES_STAY, TimelineWorld
from testing.simulator.faults.damage import store_of
from testing.simulator.runs.failures import SimulationFailed
from testing.simulator.runs.options import Options
from testing.simulator.runs.phases import repair
from testing.simulator.runs.report import Report
from testing.simulator.runs.status_lines import Show
from testing.simulator.runs.timelines import describe, run_timeline_seed
from testing.simulator.storage.memory_engine import IMAGE

SIZES: Final = (3, 3, 5)
FATES: Final = ("runs", "off", "off", "no_store", "no_log", "no_identity")
"""What happens to a witness at the time of the rollback."""
NOTICED_WITHIN_TIMEOUTS: Final = 30


def run_rollback_seed(seed: int, options: Options | None = None, *, show: Show | None = None) -> Report:
    """Run one seed. A broken rule is in the report."""
    options = options or Options()
    options = replace(options, nodes=options.nodes or SIZES[seed % len(SIZES)])
    return run_timeline_seed(seed, options, show=show, story=_roll_back)


def _roll_back(world: TimelineWorld) -> None:
    rng = world.rng("rollback")

    def wait(timeouts_max: float) -> None:
        world.run_until(world.now_us + int(rng.random() * timeouts_max * world.timeout_us))

    sites = rng.sample(world.sites, len(world.sites))
    count = majority(len(sites))
    wait(4)
    images, witnesses = {site: site.directory() for site in sites[:count]}, sites[count:]
    if rng.random() < 0.3:  # the images then know neither its id nor its directory
        _restart(world, emptied := rng.choice(sites), "emptied", 0)
        emptied.replace_directory(None)
        wait(10)
    wait(12)
    world.note("-", "fault", f"rollback:{','.join(site.node.name for site in images)}")
    world.logs.has_split = True
    before = set(world.acknowledged)
    volumes = {site: site.directory() for site in images}
    for site, image in images.items():
        site.replace_directory(image)
        _restart(world, site, "image", rng.random())
    fates = {site: rng.choice(FATES) for site in witnesses}
    for site, fate in fates.items():
        if fate != "runs":
            _restart(world, site, fate, rng.random() * rng.choice((1, 20)))
    witnessed = set().union(*map(_committed_keys, witnesses))
    wait(20)
    repair(world)
    _settle(world)
    _check(world, owed := (before & witnessed) | (world.acknowledged.keys() - before))
    if {"runs", "off"}.issuperset(fates.values()) and rng.random() < 0.5:
        for site, volume in volumes.items():
            site.replace_directory(volume)
            _restart(world, site, "mounted", rng.random())
        _settle(world)
        _check(world, owed)


def _settle(world: TimelineWorld) -> None:
    for _ in range(NOTICED_WITHIN_TIMEOUTS):
        world.run_until(world.now_us + world.timeout_us)
        for leader, *_ in world.quorums():
            add_missing(world, leader)


def _restart(world: TimelineWorld, site: Site, fate: str, timeouts: float) -> None:
    node = site.node
    world.note(node.name, "fault", fate)
    if node.powered:
        node.lose_power("absent")
    site.has_had_log |= node.disk.exists(WAL_DIR)
    site.has_identity &= fate != "no_identity"
    if lost := {"no_store": STORE_DIR, "no_log": WAL_DIR}.get(fate):
        node.disk.replace_files({path: data for path, data in node.disk.files().items() if path.split("/")[0] != lost})
    site.is_away = True
    world.at(world.now_us + 1 + int(timeouts * world.timeout_us), site.come_back)


def _committed_keys(site: Site) -> set[bytes]:
    """Return the keys that its disk shows as committed. Any leader may replace the entries after them."""
    directory = site.directory()
    data = [directory.files.get(f"{STORE_DIR}/{IMAGE}") or b""]
    if WAL_DIR in directory.files:
        with directory.open_log(directory.disk()) as wal:
            data += [entry.data for entry in wal.read_all() if entry.index <= wal.hard_state.commit]
    return set(KEY.findall(b"".join(data)))


def _check(world: TimelineWorld, owed: set[bytes]) -> None:
    if any(map(_has_finding, world.sites)):
        world.counts["rollback_reported"] += 1
        return
    for leader in [quorum[0] for quorum in world.quorums() if store_of(quorum[0].node) is not None]:
        if lost := sorted(owed - world.keys_of(leader)):
            raise SimulationFailed(WRITES_STAY, f"{leader.node.name} lacks {lost} in silence; {describe(world)}")
        world.counts["rollback_undone"] += 1


def _has_finding(site: Site) -> bool:
    if unshared_folders(site.node.disk):
        return True
    if site.core is None:
        return False
    actor = cast("RaftActor", site.node.processes["raft"].actor)
    actor.measure()
    return bool(actor.metrics.status.diverged or actor.metrics.status.vanished_timelines)
