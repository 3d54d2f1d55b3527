"""In any order of sightings, images, repairs and pings, no write is hidden unless a person was shown it."""

import random
from dataclasses import dataclass, field, replace

import pytest

from protocol.sightings import SIGHTINGS_MAX, Run, Sighting, Sightings
from protocol.timeline import TimelineId

Write = tuple[int, int]
"""The id of the run that has made it, and its index."""


@dataclass
class Directory:
    """The one at a member's address, or an image of it."""

    run: Run
    known: Sightings = Sightings()  # noqa: RUF009
    writes: frozenset[Write] = field(default_factory=frozenset)
    """In its log, or in a marked folder."""


def sighting(run: Run) -> Sighting:
    return Sighting(TimelineId(5), "http://n1:2380", run)


@pytest.mark.parametrize("seed", range(60))
def test_sighted_write_is_kept_or_shown(seed: int) -> None:
    rng, witness, owed, settled = random.Random(seed), Sightings(), set[Write](), set[Write]()
    here, images = Directory(Run(1)), [Directory(Run(1))]
    steps = ("write", "meet", "image", "restart", "mount", "repair", "ping", "keep")
    for step in rng.choices(steps, (9, 9, 1, 9, 1, 1, 0.2 + seed % 3, seed % 2), k=600):
        if step == "write":
            here.run = Run(here.run.id, here.run.extent + 1)
            here.writes |= {here.run}
        elif step == "meet" and here.run in here.writes:
            here.known, witness = here.known.with_shown(here.run), witness.with_seen([sighting(here.run)])
            owed.add(here.run)
        elif step == "image":
            images.append(replace(here))
        elif step in ("restart", "mount", "repair"):
            here = replace(rng.choice(images)) if step == "mount" else here
            if step == "repair" and rng.random() < 0.5:
                until = rng.randrange(4)
                here.known = here.known.after_repair(until)
                here.writes = frozenset(each for each in here.writes if each[1] <= until)
            here.run = Run(rng.getrandbits(62) | 1, rng.randrange(3))
        elif step == "ping":
            witness = witness.without(here.known.shown)
            settled |= here.writes  # from here on its mark stands for them
        elif step == "keep":
            witness, settled = witness.without([each.run for each in witness.seen]), settled | owed
        assert witness.seen or owed <= settled
        assert max(map(len, (witness.seen, witness.ended, here.known.shown))) <= SIGHTINGS_MAX


def test_no_directory_ends_the_sightings_for_which_there_was_no_room() -> None:
    runs = [Run(2 * at + 3, 1) for at in range(SIGHTINGS_MAX + 1)]
    full = Sightings().with_seen(map(sighting, runs))
    assert full.with_seen(map(sighting, runs)) == full
    (last,) = full.without(runs[:-1]).seen
    assert not full.without([*runs, last.run]).seen
