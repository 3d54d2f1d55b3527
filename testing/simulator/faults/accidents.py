"""The accidents that make a second cluster, or look as if they did. Each is a script, and several can overlap."""

from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Final

from testing.simulator.clients.recovery_operator import Script, choose, play, recover
from testing.simulator.cluster.site import Site
from testing.simulator.cluster.timeline_world import TimelineWorld

FIRST_COPY_NUMBER: Final = 11
LONG_ABSENCE_TIMEOUTS: Final = 30
"""The steps of `Accidents.long_absence` need so much more time than the others."""


class Accidents:
    """What people and machines do to the sites of one world."""

    def __init__(self, world: TimelineWorld) -> None:
        self._world = world
        self._rng = world.rng("accidents")

    def begin(self, kind: str) -> None:
        self._world.counts[f"fault_{kind}"] += 1
        self._note(kind)
        play(self._world, ACCIDENTS[kind](self))

    def copy(self) -> Script:
        """Copies of directories start at other addresses: as they are, with `recover`, forced or forked."""
        world, rng = self._world, self._rng
        originals = [site for site in self._some(rng.choice((1, 1, 2))) if world.keys_of(site)]
        # The copy of an only voter goes on under the timeline of its original.
        originals = [site for site in originals if site.core is not None and len(site.core.configuration.voters) > 1]
        directories = [site.directory() for site in originals]
        yield self._pause(4)
        for directory in directories:
            site = world.add_site(FIRST_COPY_NUMBER + len(world.copies), ())
            world.copies.append(site)
            way = rng.choice(("plain", "recover", "recover", "forced", "forked"))
            self._note(f"copy:{way}")
            copy = replace(directory, memory=directory.memory._replace(is_copy=True))
            if way in ("forced", "forked"):
                fork_urls = site.node.peer_urls if way == "forked" else ()
                copy = directory.forced(rng.getrandbits(64), site.node.unix_ms(), fork_urls)
            site.replace_directory(copy)
            site.node.boot()
            if rng.random() < 0.3:
                play(world, self._cut_off([site], self._pause(6)))
            if way == "recover":
                yield 0.2 + self._pause(2)
                yield from recover(world, site)

    def recovery_in_partition(self) -> Script:
        """`recover` runs on one side of a partition, or on both."""
        world, rng = self._world, self._rng
        side = self._some(rng.randint(1, max(1, len(world.sites) // 2)))
        play(world, self._cut_off(side, 4 + self._pause(5)))
        yield 2 + self._pause(1)
        yield from recover(world, side[0])
        if rng.random() < 0.3:
            yield from recover(world, rng.choice(world.sites))

    def recovery_after_loss(self) -> Script:
        """Most machines fail, and `recover` runs on another one. They return in any order, some without their disks."""
        survivor, *others = self._some(len(self._world.sites))
        for site in others[: self._rng.randint((len(others) + 1) // 2, len(others))]:
            play(self._world, self._absence(site, 3 + self._pause(6), is_wiped=self._rng.random() < 0.3))
        yield 2 + self._pause(1)
        yield from recover(self._world, survivor)

    def long_absence(self) -> Script:
        """One machine is off for a day, mostly after `recover` on it. The others go on, some without their disks."""
        world, (absent, *others) = self._world, self._some(len(self._world.sites))
        for site in others:
            play(world, self._absence(site, 6 + self._pause(2), is_wiped=self._rng.random() < 0.8))
        yield 3
        if self._rng.random() < 0.8:
            yield from recover(world, absent)
        yield 2
        play(world, self._absence(absent, 16 + self._pause(6), is_wiped=False))
        yield 14
        for site in (*world.sites, *world.copies):
            if not site.is_away:  # one that runs knows its age without the wall clock
                play(world, self._absence(site, self._pause(2), is_wiped=False))
        world.skip_day()

    def force_in_place(self) -> Script:
        """One machine restarts with --force-new-cluster, while any number of the others is off for a while."""
        world, (forced, *others) = self._world, self._some(len(self._world.sites))
        for site in others[: self._rng.randint(0, len(others))]:
            play(world, self._absence(site, 3 + self._pause(6), is_wiped=False))
        yield self._pause(3)
        if forced.core is not None and forced.core.configuration.is_voter(forced.core.member) and world.keys_of(forced):
            forced.node.lose_power("absent")
            bits, unix_ms = self._rng.getrandbits(64), forced.node.unix_ms()
            forced.replace_directory(forced.directory().forced(bits, unix_ms, in_place=True))
            forced.node.boot()

    def lost_disk(self) -> Script:
        """A machine restarts with an empty disk: mostly the first one, whose flags may name nobody else."""
        site = self._world.sites[0] if self._rng.random() < 0.7 else self._rng.choice(self._world.sites)
        if self._rng.random() < 0.3:
            play(self._world, self._cut_off([site], 5 + self._pause(6)))
        yield from self._absence(site, self._pause(5), is_wiped=True)

    def unmounted_volumes(self) -> Script:
        """Machines restart on the directories below their mount points, and later on their volumes again."""
        sites, step = self._some(self._rng.randint(1, len(self._world.sites))), self._pause(5)
        for done, site in enumerate(sites):
            play(self._world, self._without_volume(site, (len(sites) - done) * step + self._pause(2)))
            yield step

    def restore(self) -> Script:
        """All disks are emptied, one machine gets a backup, and they start in any order."""
        world = self._world
        source, target = self._rng.choice(world.sites), self._rng.choice(world.sites)
        if target.node.joins or not world.keys_of(source):
            return
        member, bits = target.flags.member_id(target.node.name), self._rng.getrandbits(64)
        restored = source.directory().restored(target.flags, member, bits, target.node.unix_ms())
        if restored is None or len(target.flags.initial_members) < len(world.sites):
            return
        for site in world.sites:
            pause = self._pause(12 if site is target else 1)
            play(world, self._absence(site, pause, is_wiped=True))
        target.replace_directory(restored)
        yield 0

    def choice(self) -> Script:
        """The operator chooses a timeline while everything else goes on."""
        yield 4 + self._pause(6)
        choose(self._world, self._rng.choice(self._world.sites))

    def _absence(self, site: Site, timeouts: float, *, is_wiped: bool) -> Script:
        node = site.node
        if node.powered:
            node.lose_power("absent")
        if is_wiped:
            self._note(f"wiped:{node.name}")
            self._world.excused |= self._world.keys_of(site)
            site.replace_directory(None)
        site.is_away = True
        yield timeouts
        site.come_back()

    def _without_volume(self, site: Site, timeouts: float) -> Script:
        world = self._world
        if site.core is None or not (keys := world.keys_of(site)):
            return
        self._note(f"unmounted:{site.node.name}")
        site.node.lose_power("absent")
        volume, timeline = site.directory(), site.timeline
        was_excused, world.excused = keys & world.excused, world.excused | keys
        site.replace_directory(None)
        site.come_back()
        yield timeouts
        self._note(f"mounted:{site.node.name}")
        world.excused -= keys - was_excused
        if site.timeline != timeline:
            world.excused |= world.keys_of(site)
        site.replace_directory(volume)
        site.come_back()

    def _cut_off(self, side: Sequence[Site], timeouts: float) -> Script:
        network, inside = self._world.network, [site.node.link for site in side]
        pairs = [(one, node.link) for one in inside for node in self._world.nodes if node.link not in inside]
        links = [(*pair, bulk) for a, b in pairs for pair in ((a, b), (b, a)) for bulk in (False, True)]
        self._note(f"cut_off:{','.join(site.node.name for site in side)}")
        for sender, receiver, bulk in links:
            network.cut(sender, receiver, bulk=bulk)
        yield timeouts
        self._note("cut_ends")
        for sender, receiver, bulk in links:
            network.repair(sender, receiver, bulk=bulk)

    def _some(self, count: int) -> list[Site]:
        return self._rng.sample(self._world.sites, min(count, len(self._world.sites)))

    def _pause(self, timeouts_max: float) -> float:
        return self._rng.random() * timeouts_max

    def _note(self, what: str) -> None:
        self._world.note("-", "fault", what)


ACCIDENTS: Final[dict[str, Callable[[Accidents], Script]]] = {
    "copy": Accidents.copy,
    "recovery_in_partition": Accidents.recovery_in_partition,
    "recovery_after_loss": Accidents.recovery_after_loss,
    "long_absence": Accidents.long_absence,
    "force_in_place": Accidents.force_in_place,
    "lost_disk": Accidents.lost_disk,
    "unmounted_volumes": Accidents.unmounted_volumes,
    "restore": Accidents.restore,
    "choice": Accidents.choice,
}
