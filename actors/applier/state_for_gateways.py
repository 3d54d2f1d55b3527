"""The messages that give the gateways the store's state: revisions, size, alarms and authentication."""

from actors.runtime.effects import Effect, Send
from protocol.messages.applier_gateway import StoreProgressed
from protocol.messages.authentication import AuthChanged
from protocol.types import Revision
from storage.mvcc.mvcc_store import MvccStore
from storage.v2.v2_record_format import next_expiry


def progress_updates(store: MvccStore, gateways: tuple[str, ...]) -> list[Effect]:
    """Return the messages that give the gateways the store's revisions, size and alarms."""
    progressed = StoreProgressed(
        applied=store.applied,
        revision=Revision(store.revision),
        compacted=Revision(store.compacted),
        logical_bytes=store.size,
        alarms=tuple(store.alarms.raised),
        v2_expiry_ns=next_expiry(store.engine),
    )
    return [Send(name, progressed) for name in gateways]


def auth_updates(store: MvccStore, gateways: tuple[str, ...]) -> list[Effect]:
    """Return the messages that give the gateways the authentication state. They precede answers that depend on it."""
    auth = store.auth
    changed = AuthChanged(
        applied=store.applied,
        enabled=auth.enabled,
        revision=auth.revision,
        root_users=auth.root_users,
        token_changes=tuple((change.user, change.token) for change in auth.take_token_changes()),
    )
    return [Send(name, changed) for name in gateways]
