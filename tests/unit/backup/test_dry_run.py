"""A dry run passes only after the key has opened the files that the restore begins and ends with."""

import pyrage
import pytest
from test_archive import KEY, World
from test_ends import source_of, spoil

from backup.archive import KeyMissing
from backup.catalog import ArchiveError


@pytest.mark.parametrize("how", ["refused", "altered"])
@pytest.mark.parametrize("has_other_copy", [False, True])
def test_wrong_key_fails_although_the_piece_that_is_tried_is_damaged(how: str, *, has_other_copy: bool) -> None:
    world = World(str(KEY.to_public()))
    if has_other_copy:
        world.seconds(1)
        world.copy(is_fresh=True)
    world.seconds(1)
    history = world.history()
    for name in history.pieces_of(history.copies[-1]):
        spoil(world, history.pieces[name].name, how)
    with pytest.raises(KeyMissing if has_other_copy else ArchiveError):
        source_of(world, pyrage.x25519.Identity.generate()).check_keys()
    if has_other_copy:
        source_of(world, KEY).check_keys()


def test_wrong_key_fails_although_the_log_file_that_is_tried_is_damaged() -> None:
    world = World(str(KEY.to_public()))
    log, _ = world.seconds(2)
    spoil(world, log.name, "altered")
    with pytest.raises(ArchiveError):
        source_of(world, pyrage.x25519.Identity.generate(), to=f"entry:{log.last.index}").check_keys()
