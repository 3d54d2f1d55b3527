"""The table in which an actor finds the handler of a message."""

from collections.abc import Callable
from typing import Any, Concatenate

from protocol.errors import InvariantViolation
from protocol.message import Message


class Handlers[**Arguments, Result]:
    """One handler for each class of messages. mypy checks that it accepts that class.

    A handler of `Handlers[[Millis], None]` is called as `handlers.of(message)(message, now)` and returns None.
    """

    def __init__(self) -> None:
        self._by_class: dict[type[Message], Callable[Concatenate[Any, Arguments], Result]] = {}

    def add[Kind: Message](self, kind: type[Kind], handler: Callable[Concatenate[Kind, Arguments], Result]) -> None:
        """Let `handler` get the messages of exactly this class, not those of its subclasses."""
        assert kind not in self._by_class, f"{kind.kind} has two handlers"
        self._by_class[kind] = handler

    def has(self, message: Message) -> bool:
        """Whether `of` finds a handler. Ask first if the message is from another node, which must not end this one."""
        return type(message) in self._by_class

    def of(self, message: Message) -> Callable[Concatenate[Any, Arguments], Result]:
        """Return the handler of `message`.

        Raises:
            InvariantViolation: there is none. To drop the message would hide the bug, and its sender would wait.
        """
        handler = self._by_class.get(type(message))
        if handler is None:
            raise InvariantViolation(f"no handler for {message.kind}")
        return handler
