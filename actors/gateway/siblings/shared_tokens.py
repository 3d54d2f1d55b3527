"""Simple tokens that stay valid at all gateways of a node while a client uses them at any of these.

The applier tells each gateway about new and removed tokens. But each use restarts a token's time to live, and only one
gateway sees it. So that gateway tells the others.
Invariant: a message of another gateway adds no token, so it cannot undo a removal.
"""

from collections.abc import Sequence
from typing import Final

from actors.gateway.auth.simple_tokens import SimpleTokens, Tokens
from actors.runtime.effects import Effect, Send
from protocol.log_entries.caller_identity import Identity
from protocol.messages.several_gateways import TokensUsed
from protocol.node_identity import NodeIdentity
from protocol.types import Millis

SHARE_DELAY_MS: Final = 250
"""The uses of this time share one message."""


class SharedTokens:
    """Wraps the tokens of one gateway, and reports their uses."""

    def __init__(self, tokens: Tokens, identity: NodeIdentity) -> None:
        self.deadline: Millis | None = None
        """When `wake` has uses to report."""
        self._tokens = tokens
        self._others = [name for gateway, name in enumerate(identity.gateways) if gateway != identity.gateway]
        self._used: dict[str, None] = {}

    @property
    def tokens(self) -> Tokens:
        """The tokens for `Authorization`: the wrapped ones if no use needs a report."""
        return self if self._others and isinstance(self._tokens, SimpleTokens) else self._tokens

    def identity(self, token: str, auth_revision: int, now: Millis) -> Identity | None:
        """See `Tokens`."""
        found = self._tokens.identity(token, auth_revision, now)
        if found is not None:
            self._used[token] = None
            if self.deadline is None:
                self.deadline = Millis(now + SHARE_DELAY_MS)
        return found

    def on_token_changes(self, changes: Sequence[tuple[str, str]], now: Millis) -> None:
        """See `Tokens`."""
        self._tokens.on_token_changes(changes, now)

    def is_not_applied_yet(self, token: str, applied: int) -> bool:
        """See `Tokens`."""
        return self._tokens.is_not_applied_yet(token, applied)

    def wake(self, now: Millis) -> list[Effect]:
        """Return the reports to the other gateways if they are due."""
        if self.deadline is None or now < self.deadline:
            return []
        used = TokensUsed(tokens=tuple(self._used))
        self.deadline, self._used = None, {}
        return [Send(name, used) for name in self._others]

    def on_used(self, message: TokensUsed, now: Millis) -> None:
        """Restart the time to live of tokens that another gateway has accepted."""
        if isinstance(self._tokens, SimpleTokens):
            for token in message.tokens:
                self._tokens.extend(token, now)
