"""Every registered message can be encoded and decoded; invalid data is refused."""

import importlib
import random
import types
import typing
from typing import Any

import msgpack
import pytest

from protocol import codec
from protocol.damage import Damage
from protocol.errors import WIRE_ERRORS, ErrorCode, PeerFault
from protocol.message import REGISTRY, Message
from protocol.messages import peer
from tools.generate.docs import MESSAGE_MODULES

for module in MESSAGE_MODULES:
    importlib.import_module(module)
KINDS = sorted(REGISTRY)


def sample(annotation: Any, rng: random.Random) -> Any:
    """Return a random value of an annotated type."""
    origin = typing.get_origin(annotation)
    arguments = typing.get_args(annotation)
    supertype = getattr(annotation, "__supertype__", None)
    if supertype is not None:
        return sample(supertype, rng)
    if annotation == peer.Code:
        return int(rng.choice(list(ErrorCode)))
    if origin is typing.Annotated:
        return sample(arguments[0], rng)
    if origin in (typing.Union, types.UnionType):
        return sample(rng.choice(arguments), rng)
    if origin is tuple:
        if len(arguments) == 2 and arguments[1] is Ellipsis:
            return tuple(sample(arguments[0], rng) for _ in range(rng.randrange(4)))
        return tuple(sample(argument, rng) for argument in arguments)
    if annotation is Damage:
        return rng.choice(list(Damage))
    if origin is typing.Literal:
        return rng.choice(arguments)
    if origin is dict:
        return {sample(arguments[0], rng): sample(arguments[1], rng) for _ in range(rng.randrange(4))}
    if isinstance(annotation, type) and issubclass(annotation, Message):
        return make(annotation, rng)
    if isinstance(annotation, type) and issubclass(annotation, tuple):
        hints = typing.get_type_hints(annotation)
        return annotation(*(sample(hint, rng) for hint in hints.values()))
    simple = {
        int: lambda: rng.randrange(1 << 62),
        str: lambda: f"text{rng.randrange(100)}",
        bytes: lambda: rng.randbytes(rng.randrange(50)),
        bool: lambda: rng.random() < 0.5,
        float: rng.random,
        type(None): lambda: None,
        object: lambda: rng.randrange(9),
    }
    return simple[annotation]()


def make(kind: type[Message], rng: random.Random) -> Message:
    hints = typing.get_type_hints(kind, include_extras=True)
    return kind(**{name: sample(hints[name], rng) for name in kind.model_fields})


@pytest.mark.parametrize("kind", KINDS)
def test_decoded_message_equals_encoded_message(kind: str) -> None:
    rng = random.Random(kind)
    for _ in range(20):
        message = make(REGISTRY[kind], rng)
        back = codec.decode(codec.encode(message))
        assert back == message
        assert type(back) is type(message)


@pytest.mark.parametrize("kind", KINDS)
def test_unknown_field_is_refused(kind: str) -> None:
    message = make(REGISTRY[kind], random.Random(1))
    with pytest.raises(PeerFault):
        codec.decode(msgpack.packb((kind, {**message.__dict__, "surprise": 1}), default=lambda value: value.__dict__))


def test_invalid_data_raises_peer_fault() -> None:
    """Random bytes, unknown kinds and wrong types raise no other exception."""
    rng = random.Random(3)
    for _ in range(3000):
        with pytest.raises(PeerFault):
            codec.decode(rng.randbytes(rng.randrange(60)))
    for shape in (["Nobody", {}], ["LogCut"], [1, 2], {"kind": "LogCut"}, ["LogCut", []], ["LogCut", {1: 2}]):
        with pytest.raises(PeerFault):
            codec.decode(msgpack.packb(shape))


def test_truncated_message_is_refused() -> None:
    data = codec.encode(make(REGISTRY["PersistEntries"], random.Random(2)))
    for end in range(len(data)):
        with pytest.raises(PeerFault):
            codec.decode(data[:end])


def test_kind_that_is_not_allowed_is_refused() -> None:
    data = codec.encode(make(REGISTRY["StopActor"], random.Random(2)))
    with pytest.raises(PeerFault, match="is not accepted here"):
        codec.decode(data, {"RecoverLog"})


def test_every_error_code_has_a_text() -> None:
    internal = {ErrorCode.OK, ErrorCode.PENDING, ErrorCode.QUEUED}
    assert set(WIRE_ERRORS) == set(ErrorCode) - internal
    texts = [error.text for code, error in WIRE_ERRORS.items() if code is not ErrorCode.DUPLICATE_BATCH]
    assert len(texts) == len(set(texts))
