"""The reason why a history is not linearizable, as text that refers to operations by number."""

from typing import NamedTuple

from testing.checker.messages_as_dicts import MessageDict
from testing.checker.search_items import Item


class Conflict(NamedTuple):
    """A conflict, with the operations it refers to; the response of the first one is impossible.

    `revision` is where the conflict occurs; `expected` is the model's response, if the first operation's differs.
    """

    text: str
    items: tuple[Item, ...]
    revision: int = 0
    expected: MessageDict | None = None
