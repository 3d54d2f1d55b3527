"""The watch events and the v2 waits of all gateways of the node: each gateway has its own session.

Invariant: the store passes its changes to exactly the publishers that are active.
"""

from collections.abc import Mapping

from actors.applier.event_publisher import EventPublisher
from actors.applier.v2_wait_matching import V2Waits
from actors.runtime.effects import Effect, Send
from actors.runtime.internal_errors import InternalErrors
from protocol.message import LocalMessage, Message
from protocol.messages.event_subscription import EventsUnreadable, ReadEvents
from protocol.types import Incarnation, Millis
from storage.mvcc.mvcc_store import MvccStore


class EventPublishers:
    """One `EventPublisher` for each gateway."""

    def __init__(self, gateways: tuple[str, ...], errors: InternalErrors) -> None:
        self._errors = errors
        self.active: list[tuple[str, EventPublisher]] = []
        """The publishers with a session, and the names of their gateways."""
        self._publishers = {name: EventPublisher() for name in gateways}

    def store_opened(self, store: MvccStore) -> None:
        """Collect the events of this store from now on."""
        for publisher in self._publishers.values():
            publisher.store_opened(store)
        self._connect(store)

    def publish(self, store: MvccStore) -> list[Effect]:
        """Return the messages to the gateways at the end of a turn."""
        effects: list[Effect] = []
        for name, publisher in self.active:
            try:
                messages = publisher.publish(store)
            except Exception as error:  # noqa: BLE001 - each watcher then meets the bug on its own, or does not
                self._errors.report(error, "watch")
                messages = publisher.skip(store)
            effects += [Send(name, message) for message in messages]
        return effects

    def oldest_needed(self, store: MvccStore, now: Millis) -> int:
        """Return the revision beyond which the running compaction must not walk yet."""
        return min([store.compacted, *[publisher.oldest_needed(store, now) for _, publisher in self.active]])

    def handle(self, gateway: str, message: Message, store: MvccStore | None) -> list[Effect]:
        """Return the answers to a message of a gateway."""
        publisher = self._publishers[gateway]
        answers: list[LocalMessage]
        try:
            answers = publisher.handle(message, store)
        except Exception as error:
            if store is None:
                raise
            self._errors.report(error, "watch")
            if isinstance(message, ReadEvents):
                answers = [EventsUnreadable(read_number=message.read_number)]
            else:
                answers = publisher.skip(store)
        self._connect(store)
        return [Send(gateway, answer) for answer in answers]

    def gateway_started(self, gateway: str, incarnation: Incarnation, store: MvccStore | None) -> None:
        """End the session of the previous process of a gateway."""
        self._publishers[gateway].gateway_started(incarnation, store)
        self._connect(store)

    def _connect(self, store: MvccStore | None) -> None:
        """Set the store's one callback, which a publisher replaces when its session begins or ends."""
        self.active = [(name, publisher) for name, publisher in self._publishers.items() if publisher.active]
        if store is not None and self.active:
            store.on_commit = self.active[0][1].collect if len(self.active) == 1 else self._collect

    def _collect(self, changes: Mapping[bytes, bytes | None]) -> None:
        for _, publisher in self.active:
            publisher.collect(changes)


class AllV2Waits:
    """One `V2Waits` for each gateway that has sent a wait."""

    def __init__(self, errors: InternalErrors) -> None:
        self._errors = errors
        self._waits: dict[str, V2Waits] = {}

    def handle(self, gateway: str, message: Message, store: MvccStore | None) -> list[Effect]:
        """Begin or end a wait of a gateway."""
        if gateway not in self._waits:
            self._waits[gateway] = V2Waits(self._errors)
        return _addressed_to(gateway, self._waits[gateway].handle(message, store))

    def gateway_started(self, gateway: str) -> None:
        """Forget the waits of the previous process of a gateway."""
        if gateway in self._waits:
            self._waits[gateway].gateway_started()

    def has_work(self, store: MvccStore) -> bool:
        """Return whether `advance` has something to read."""
        return bool(self._waits) and any(waits.has_work(store) for waits in self._waits.values())

    def advance(self, store: MvccStore) -> list[Effect]:
        """Read one slice for each gateway."""
        effects: list[Effect] = []
        for gateway, waits in self._waits.items():
            effects += _addressed_to(gateway, waits.advance(store))
        return effects


def _addressed_to(gateway: str, effects: list[Effect]) -> list[Effect]:
    return [Send(gateway, effect.message) if isinstance(effect, Send) else effect for effect in effects]
