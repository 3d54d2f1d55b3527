"""What `bin/release` checks before it builds. `tests/packages/test_release.py` installs its files."""

from pathlib import Path

import pytest

from protocol.errors import ConfigError
from protocol.versions import RELEASE
from tools.release import dependencies
from tools.release.__main__ import check_tagged, git


@pytest.mark.needs("git")
def test_only_a_clean_checkout_of_the_releases_tag_is_accepted(tmp_path: Path) -> None:
    for command in ("init", "-c user.name=a -c user.email=a@b commit --allow-empty -m first", "tag v0.0.1"):
        git(*command.split(), checkout=tmp_path)
    with pytest.raises(ConfigError, match="does not have the tag"):
        check_tagged(tmp_path)
    git("tag", f"v{RELEASE}", checkout=tmp_path)
    check_tagged(tmp_path)
    (tmp_path / "stray").touch()
    with pytest.raises(ConfigError, match="stray: differs"):
        check_tagged(tmp_path)


def test_pins_satisfy_the_declared_dependencies() -> None:
    pins, declared = dependencies.pins(), dependencies.declared("server", "cli", "settings")
    assert [each for each in declared if pins.get(each.name, "0") not in each.specifier] == [], "run: bin/release --pin"
