"""At which URLs a node reaches itself, if it advertises other ones than the member table has.

Its settings can be older than the table, because etcd ignores them after the first start; or newer, because it has
moved. An address that it reaches can still be dead for others. So the table's URLs count if it reaches them, unless its
settings have changed since it last had a leader, and it reaches those too; or `actd recover` is given them.

Invariant: an echo claims nothing, because another cluster can have that address by now.
"""

from collections.abc import Callable
from typing import Final

from actors.raft.effects import ActorEffects
from actors.runtime.effects import Log, SendToUrl
from protocol import codec
from protocol.messages.peer import BLANK_REPORT
from protocol.types import Millis
from protocol.urls import connect_urls
from raft.core import Raft

ECHO_ELECTION_TIMEOUTS: Final = 5
"""For so long after its start, or a change of its member's URLs, a node calls itself; and on, while it is
silent or has had no echo, because a name or a route can come late."""
REMEDY: Final = "advertise the member's URLs, or this node is not repaired after a loss of its disk"


class Echo:
    """Sends tickets to both kinds of URLs, and gives the actor's identity those that are right."""

    def __init__(self, actor: ActorEffects, random_bits: Callable[[int], int]) -> None:
        self._actor, self._random_bits = actor, random_bits
        self._advertised = actor.identity.peer_urls
        memory = actor.identity.memory
        self._has_new_settings = (memory.has_moved or memory.is_copy) and not actor.identity.guesses_peer_urls
        self._is_at_advertised = self._has_echo = False
        self._tickets: dict[tuple[str, ...], int] = {}
        self._listed: tuple[str, ...] = ()
        self._until: Millis | None = None

    def wake(self, core: Raft, now: Millis, is_in_doubt: bool) -> None:
        """Send the echoes that are due. `is_in_doubt`: this node may not be at the URLs in the table."""
        record = core.configuration.members.get(core.member)
        if is_in_doubt and record is not None and (listed := record.peer_urls) not in self._tickets:
            self._listed = listed
            asked = (self._advertised, listed) if self._has_new_settings else (listed,)
            self._tickets = {urls: self._random_bits(63) | 1 for urls in asked}
            self._until = Millis(now + ECHO_ELECTION_TIMEOUTS * core.config.election_timeout_ms)
            self._has_echo = False
        if self._until is None:
            return
        if now < self._until or self._actor.is_mute or (is_in_doubt and not self._has_echo):
            for urls, ticket in self._tickets.items():
                for url in connect_urls(urls):
                    self._actor.emit(SendToUrl(url, codec.encode(BLANK_REPORT.model_copy(update={"ticket": ticket}))))
            return
        self._until, own = None, self._actor.identity.peer_urls
        if own != self._advertised:
            fields: dict[str, object] = {"advertised": self._advertised, "member": own, "remedy": REMEDY}
            self._actor.emit(Log("warning", "peer_urls_differ", fields))

    def candidates(self) -> tuple[str, ...]:
        """Return the URLs that this node takes for its own, and after them the advertised ones."""
        return tuple(dict.fromkeys((*self._actor.identity.peer_urls, *self._advertised)))

    def on_planned(self, urls: tuple[str, ...]) -> None:
        """Take the advertised URLs if an operator has confirmed them. That outweighs every echo."""
        if urls and set(urls) <= set(self._advertised):
            self._is_at_advertised = True
            self._actor.identity = self._actor.identity._replace(peer_urls=self._advertised)

    def is_at_member(self, ticket: int) -> bool:
        """Take the ticket of any report; return whether it shows that this node is at its member's URLs."""
        urls = next((urls for urls, sent in self._tickets.items() if sent == ticket), None)
        if urls is None:
            return False
        self._has_echo = True
        self._is_at_advertised |= urls == self._advertised and self._has_new_settings
        own = self._advertised if self._is_at_advertised else urls
        self._actor.identity = self._actor.identity._replace(peer_urls=own)
        return urls == self._listed
