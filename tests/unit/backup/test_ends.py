"""The end of a backup is refused as long as anything is left that shows later writes."""

import pytest
from test_archive import HOUR_MS, World

from backup.catalog import ArchiveError


def spoil(world: World, name: str, how: str) -> None:
    data, get = world.bucket[name], world.bucket.get

    def refuse(wanted: str) -> bytes:
        if wanted == name:
            raise FileNotFoundError(name)
        return get(wanted)

    if how == "gone":
        world.bucket.delete(name)
    elif how == "refused":
        world.bucket.get = refuse
    else:
        world.bucket[name] = data[:20] if how == "cut" else bytes(len(data))


@pytest.mark.parametrize("how", ["refused", "cut", "altered"])
@pytest.mark.parametrize("last", ["log", "copy"])
@pytest.mark.parametrize("is_merged", [False, True])
def test_end_is_refused_if_a_damaged_file_follows_a_missing_one(how: str, last: str, *, is_merged: bool) -> None:
    world = World()
    world.describe(HOUR_MS)
    world.seconds(4)
    world.grant(7)  # no revision shows these
    missing = world.log()
    world.unix_ms += 1000
    world.grant(8)
    if last == "log":
        name = world.log().name
    else:
        world.copy()
        name = world.history().copies[-1].name
    if is_merged:
        world.unix_ms += 1000
        list(world.archive.tidy(world.archive.catalog(), world.generation, 0, HOUR_MS, 5))
        assert world.history().logs[0].level
    spoil(world, missing.name, "gone")
    spoil(world, name, how)
    with pytest.raises(ArchiveError, match=f"{name}.*--to entry:{missing.first - 1}"):
        world.restore()
