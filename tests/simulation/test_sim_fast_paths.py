"""The fault `skipped_fast_paths` reaches each fast path. `plants_store` shows that a difference is then found."""

from collections import Counter
from typing import Any, Final

import pytest
from plants import Nodes
from seeds import passed, seeds

from raft import lazy_followers
from storage.mvcc import apply, reads
from testing.simulator.cluster import actor_process
from testing.simulator.faults.fast_paths import skip_fast_paths

pytestmark = pytest.mark.slow
FAST_PATHS: Final = (
    (apply, "plain_put"),
    (apply, "guarded_put"),
    (reads, "plain_key"),
    (lazy_followers, "can_delay_append"),
)
"""Functions whose result is true if their fast path is taken."""


def _fast_paths_taken(monkeypatch: pytest.MonkeyPatch, chance: float) -> Counter[str]:
    taken: Counter[str] = Counter()

    def counting(name: str, function: Any) -> Any:
        def count(*arguments: Any) -> Any:
            result = function(*arguments)
            taken[name] += bool(result)
            return result

        return count

    def count_message(message: Any, *arguments: Any) -> Any:
        taken["early reply"] += message.kind == "BatchCommitted"
        return skip_fast_paths(message, *arguments)

    with monkeypatch.context() as patches:
        for module, name in FAST_PATHS:
            patches.setattr(module, name, counting(name, getattr(module, name)))
        patches.setattr(actor_process, "skip_fast_paths", count_message)
        for seed, size in zip(seeds(), (1, 1, 3, 3, 3, 3), strict=False):
            passed(Nodes(conditions={"skipped_fast_paths": chance}, size=size).run(seed, None))
    return taken


@pytest.mark.long
def test_each_fast_path_is_taken_unless_it_is_skipped(monkeypatch: pytest.MonkeyPatch) -> None:
    """A follower can still be lazy before its first heartbeat reply."""
    rarely, always = _fast_paths_taken(monkeypatch, 0.01), _fast_paths_taken(monkeypatch, 1.0)
    assert len(rarely) == len(FAST_PATHS) + 1
    assert [name for name in rarely if always[name] * 5 >= rarely[name]] == [], (rarely, always)
