"""What the other generations at a URL mean to a leader. No IO."""

from backup.catalog import About, ArchiveError, Catalog, History
from protocol.timeline import Lineage, Origin, backup_digest, has_fork


def refuse_fork(catalog: Catalog, lineage: Lineage, url: str, *, has_begun: bool) -> None:
    """Raise `ArchiveError` if a fork would write to another cluster's backup. `has_begun`: it has files there."""
    forks = [each.id for each in lineage if each.origin == Origin.FORK]
    is_own = has_begun or all(
        each.about and any(at.id in forks[-1:] for at in each.about.lineage) for each in catalog.with_data()
    )
    # An empty listing proves nothing: the original's files can be deleted, or their volume not mounted.
    is_originals = backup_digest(url) in [each.parents_backup for each in lineage]
    if is_originals or (has_fork(lineage) and not is_own):
        raise ArchiveError("this cluster is a fork, and the backup is another cluster's; give another URL")


def count_rivals(catalog: Catalog, history: History, own: About, *, restores_at_start: bool) -> int:
    """Return the number of other generations for which a restore would ask."""
    # After a restore to an earlier moment the parent is a branch too. That matters only if nobody can be asked.
    ends = [each for each in catalog.tips() if each is not history and not history.has_moved_from(each)]
    tips = [each.about for each in ends if each.about and each.about.lineage]
    rivals = [about for about in tips if about.follows(own) or not own.follows(about)]
    count = max(len(catalog.tips()) - 1, 0) if restores_at_start and not rivals else len(rivals)
    count += len({*catalog.lost_after(history), *catalog.unread_beside(history)})
    if restores_at_start:
        return (count or int(bool(catalog.replaced_by_hand(history)))) + len(catalog.strangers)
    return count
