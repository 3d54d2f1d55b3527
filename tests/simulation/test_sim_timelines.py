"""Stories with several clusters that the seeds of `--timelines` have found, and have only once in a thousand."""

import pytest
from seeds import run_until

from actors.raft.timelines import CALL_ELECTION_TIMEOUTS
from storage.wal.reader import WAL_DIR
from testing.simulator.clients.recovery_operator import Script, choose, recover
from testing.simulator.faults.accidents import ACCIDENTS, Accidents
from testing.simulator.runs.options import Options
from testing.simulator.runs.timelines import run_timeline_seed


@pytest.mark.slow
@pytest.mark.parametrize(("is_damaged", "remedy"), [(False, "timeline_chosen"), (True, "directory_moved_away")])
def test_member_whose_new_timeline_ends_before_it_has_a_log_can_return(
    monkeypatch: pytest.MonkeyPatch, is_damaged: bool, remedy: str
) -> None:
    def follow_a_recovery_that_is_lost(accidents: Accidents) -> Script:
        world = accidents._world
        *_, follower, survivor = world.sites
        former = follower.node.member
        next(accidents._cut_off([follower, survivor], 0))
        yield 2
        yield from recover(world, survivor)
        while follower.node.member == former:
            yield 0.001
        world.excused |= world.keys_of(survivor)
        survivor.replace_directory(None)
        if is_damaged:
            if follower.node.powered:  # a repair can have its own power cut
                follower.node.lose_power("script")
            follower.node.disk.remove_tree(WAL_DIR)
            follower.has_had_log = True

    monkeypatch.setitem(ACCIDENTS, "story", follow_a_recovery_that_is_lost)
    options = Options(nodes=5, faults=frozenset())
    run_until(lambda seed: run_timeline_seed(seed, options, accidents=("story",)), **{remedy: 1})


@pytest.mark.slow
def test_majority_that_has_written_since_a_recovery_stays_although_that_clock_is_ahead(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The network is repaired by a restart, so the majority meets the other timeline without a leader."""

    def recover_with_a_wrong_clock(accidents: Accidents) -> Script:
        world = accidents._world
        alone, *majority = world.sites
        alone.node.wall_clock_error_ms = 3_600_000
        cut = accidents._cut_off([alone], 0)
        next(cut)
        yield 7  # until it has forgotten the other clocks
        yield from recover(world, alone)
        yield 4
        next(cut, None)
        for site in majority:
            site.node.lose_power("script")
            site.come_back()
        world.counts["met_after_a_restart"] += 1

    monkeypatch.setitem(ACCIDENTS, "story", recover_with_a_wrong_clock)
    options = Options(nodes=3, faults=frozenset(), ticks=200)
    run_until(lambda seed: run_timeline_seed(seed, options, accidents=("story",)), met_after_a_restart=3)


@pytest.mark.slow
@pytest.mark.parametrize(("nodes", "behind_in_time"), [(3, ""), (5, ""), (3, "majority"), (3, "survivor")])
def test_majority_that_returns_with_writes_from_before_a_recovery_waits_for_a_choice(
    monkeypatch: pytest.MonkeyPatch, nodes: int, behind_in_time: str
) -> None:
    """Of five, one that was behind too is part of that majority."""

    def restart_the_majority(accidents: Accidents) -> Script:
        world = accidents._world
        alone, *others = world.sites
        behind, majority = others[: nodes // 5], others[-2:]
        cut, timeline = accidents._cut_off([alone, *behind], 0), alone.timeline
        next(cut)
        yield 6
        if not (world.keys_of(majority[0]) & world.keys_of(majority[1])) - world.keys_of(alone):
            return
        for site in others:
            site.is_away = True
            site.node.lose_power("script")
        alone.node.wall_clock_error_ms = -3_600_000 * (behind_in_time == "survivor")
        yield 2
        yield from recover(world, alone)
        alone.node.wall_clock_error_ms = 0
        next(cut, None)
        for site in (*behind, *majority):
            site.node.wall_clock_error_ms = -3_600_000 * (behind_in_time == "majority")
            site.come_back()
            yield 5 if nodes == 3 else 3  # the first one must not take itself for a single old member
        yield 10
        assert {site.timeline for site in majority} == {timeline}  # some have elected a leader before they met it
        world.counts["waited"] += all(site.node.memory.superseded_by == alone.timeline for site in majority)

    monkeypatch.setitem(ACCIDENTS, "story", restart_the_majority)
    options = Options(nodes=nodes, faults=frozenset(), ticks=400)
    run_until(lambda seed: run_timeline_seed(seed, options, accidents=("story",)), waited=3)


@pytest.mark.slow
def test_write_that_a_recovery_has_committed_is_marked_when_that_side_gives_up(monkeypatch: pytest.MonkeyPatch) -> None:
    """It lies before the branch point, and yet the others have never had it."""

    def recover_a_leader_with_an_open_write(accidents: Accidents) -> Script:
        world = accidents._world
        leader = world.quorums()[0][0]
        cut = accidents._cut_off([leader], 0)
        next(cut)
        for _ in range(3):
            world.put(leader)
        yield 2.1
        yield from recover(world, leader)
        yield 4
        next(cut, None)
        yield 3
        choose(world, next(site for site in world.sites if site is not leader))

    monkeypatch.setitem(ACCIDENTS, "story", recover_a_leader_with_an_open_write)
    options = Options(nodes=3, faults=frozenset(), ticks=200)
    run_until(lambda seed: run_timeline_seed(seed, options, accidents=("story",)), timeline_chosen=8)


@pytest.mark.slow
def test_empty_cluster_gives_way_although_its_clocks_were_set_forward(monkeypatch: pytest.MonkeyPatch) -> None:
    def found_before_the_clocks_are_set(accidents: Accidents) -> Script:
        world = accidents._world
        old, *emptied = world.sites
        cut = accidents._cut_off([old], 0)
        next(cut)
        for site in emptied:
            world.excused |= world.keys_of(site)
            site.replace_directory(None)
        yield 3
        yield from recover(world, old)
        for site in emptied:
            site.node.wall_clock_error_ms = -3_600_000
            site.come_back()
        while not all(site.core and site.core.commit > 1 for site in emptied):
            yield 0.1
        for site in emptied:
            site.node.wall_clock_error_ms = 0
        yield 3
        next(cut, None)
        yield 12
        memories = [site.node.memory for site in emptied]
        assert all(each.withdrawn_for or each.timeline == old.timeline for each in memories)
        world.counts["gave_way"] += 1

    monkeypatch.setitem(ACCIDENTS, "story", found_before_the_clocks_are_set)
    options = Options(nodes=3, faults=frozenset(), ticks=500)
    run_until(lambda seed: run_timeline_seed(seed, options, accidents=("story",)), gave_way=2)


@pytest.mark.slow
def test_founder_whose_first_entry_is_never_committed_gives_way(monkeypatch: pytest.MonkeyPatch) -> None:
    """Its timeline has no name yet, so it looks like the parent that the same flags have founded."""

    def found_beside_a_recovery(accidents: Accidents) -> Script:
        world = accidents._world
        survivor, *emptied = world.sites
        cut = accidents._cut_off([survivor], 0)
        next(cut)
        for site in emptied:
            world.excused |= world.keys_of(site)
            site.replace_directory(None)
        yield 3
        yield from recover(world, survivor)
        for site in emptied:
            site.come_back()
        while not any(site.core and site.core.leading for site in emptied):
            yield 0.0001
        follower = next(site for site in emptied if not (site.core and site.core.leading))
        follower.node.lose_power("script")
        next(cut, None)
        yield 8
        (founder,) = set(emptied) - {follower}
        assert survivor.timeline in (founder.timeline, founder.node.memory.withdrawn_for)
        world.counts["gave_way"] += 1

    monkeypatch.setitem(ACCIDENTS, "story", found_beside_a_recovery)
    monkeypatch.setattr("testing.simulator.runs.timelines.GROWN_CHANCE", 0)
    options = Options(nodes=3, faults=frozenset(), ticks=400)
    run_until(lambda seed: run_timeline_seed(seed, options, accidents=("story",)), gave_way=2)


@pytest.mark.slow
@pytest.mark.parametrize("is_forced", [False, True])
def test_lost_majority_elects_nobody_although_the_survivor_cannot_call_it(
    monkeypatch: pytest.MonkeyPatch, is_forced: bool
) -> None:
    def return_under_stale_names(accidents: Accidents) -> Script:
        world = accidents._world
        survivor, *majority = world.sites
        for site in majority:
            next(accidents._absence(site, 0, is_wiped=False))
        yield 3
        if is_forced:
            world.counts["fault_force_in_place"] += 1
            survivor.node.lose_power("script")
            survivor.replace_directory(survivor.directory().forced(1 << 63, survivor.node.unix_ms()))
            survivor.node.boot()
            yield CALL_ELECTION_TIMEOUTS  # its flags list the others, so it listens first
        else:
            yield from recover(world, survivor)
        yield 3
        world.peers.with_stale_names = [survivor.node]
        for site in majority:
            site.come_back()
        for _ in range(30):
            yield 1
            assert world.quorums() == [[survivor]]
        if is_forced:  # they have not joined it, and remember it
            for site in world.sites:
                next(accidents._absence(site, 0, is_wiped=False))
            for site in majority:
                site.come_back()
            yield 10
            assert not world.quorums()
        world.peers.with_stale_names = []
        world.counts["stayed_out"] += 1

    monkeypatch.setitem(ACCIDENTS, "story", return_under_stale_names)
    options = Options(nodes=3, faults=frozenset(), ticks=600)
    run_until(lambda seed: run_timeline_seed(seed, options, accidents=("story",)), stayed_out=1)


@pytest.mark.slow
def test_members_that_have_left_for_a_recovery_do_not_serve_while_it_is_silent(monkeypatch: pytest.MonkeyPatch) -> None:
    def lose_the_survivor(accidents: Accidents) -> Script:
        world = accidents._world
        survivor, *others = world.sites
        for site in others:
            site.is_away = True
            site.node.lose_power("script")
        yield 4
        yield from recover(world, survivor)
        for site in others:
            site.come_back()
        while not all(site.departure for site in others):
            yield 0.001
        cut = accidents._cut_off([survivor], 0)
        next(cut)
        while not all(site.core for site in others):
            yield 1
        yield 15
        assert not any(site.core.leading for site in others if site.core)
        world.counts["waited"] += 1
        next(cut, None)

    monkeypatch.setitem(ACCIDENTS, "story", lose_the_survivor)
    options = Options(nodes=3, faults=frozenset(), ticks=2000)
    run_until(lambda seed: run_timeline_seed(seed, options, accidents=("story",)), waited=1)
