"""The proxy drops whole ZeroMQ messages and nothing else."""

import random

import pytest

from testing.launcher.proxy import GREETING_BYTES, MessageLoss

GREETING = b"\xff" + bytes(GREETING_BYTES - 1)
READY = b"\x04\x05READY"
SMALL = b"\x01\x03abc\x00\x02de"
"""A message of two frames."""
LARGE = b"\x02" + (300).to_bytes(8, "big") + bytes(300)
STREAM = GREETING + READY + SMALL + LARGE + SMALL


@pytest.mark.parametrize("size", [1, 2, 7, 64, 65, 1000])
def test_without_loss_all_bytes_pass(size: int) -> None:
    loss = MessageLoss(random.Random(0))
    out = b"".join(loss.feed(STREAM[at : at + size], 0.0) for at in range(0, len(STREAM), size))
    assert out == STREAM


@pytest.mark.parametrize("size", [1, 5, 1000])
def test_total_loss_keeps_greeting_and_commands(size: int) -> None:
    loss = MessageLoss(random.Random(0))
    out = b"".join(loss.feed(STREAM[at : at + size], 1.0) for at in range(0, len(STREAM), size))
    assert out == GREETING + READY
    assert loss.lost == 3


def test_greeting_is_not_buffered() -> None:
    """Each side waits for the other's first half before it sends its second half."""
    loss = MessageLoss(random.Random(0))
    assert loss.feed(GREETING[:10], 1.0) == GREETING[:10]


def test_partial_loss_keeps_whole_messages_in_order() -> None:
    loss = MessageLoss(random.Random(3))
    messages = [bytes((0, 2, 65, number)) for number in range(100)]
    out = loss.feed(GREETING + b"".join(messages), 0.5)[GREETING_BYTES:]
    kept = [out[at : at + 4] for at in range(0, len(out), 4)]
    assert 20 < len(kept) < 80
    assert kept == [message for message in messages if message in kept]
