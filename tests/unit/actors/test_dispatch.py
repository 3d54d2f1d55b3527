"""The table of an actor's handlers."""

import pytest

from actors.runtime.dispatch import Handlers
from protocol.errors import InvariantViolation
from protocol.messages.lifecycle import MetricsRequested, StopActor


def test_message_reaches_the_handler_of_its_class_and_another_class_is_an_error() -> None:
    handlers: Handlers[[int], int] = Handlers()
    handlers.add(MetricsRequested, lambda message, now: message.number + now)
    message = MetricsRequested(number=3)
    assert handlers.has(message)
    assert handlers.of(message)(message, 4) == 7
    assert not handlers.has(StopActor())
    with pytest.raises(InvariantViolation, match="no handler for StopActor"):
        handlers.of(StopActor())


def test_second_handler_for_a_class_is_refused() -> None:
    """Otherwise one of two parts of an actor would never get its messages."""
    handlers: Handlers[[], None] = Handlers()
    handlers.add(StopActor, lambda _message: None)
    with pytest.raises(AssertionError, match="two handlers"):
        handlers.add(StopActor, lambda _message: None)
