"""The base class of all messages and the registry of their kinds.

Invariants: every message class is frozen, forbids unknown fields, and is registered under its class name. A second
class with the same name fails at import.
"""

from typing import TYPE_CHECKING, Any, ClassVar, Final, Self

from pydantic import BaseModel, ConfigDict

from protocol.unchecked import make_message

REGISTRY: dict[str, type[Message]] = {}
"""Message classes by the name of their kind."""
LABEL_BYTES: Final = 48
"""Width of `Message.label`; no name of a kind is longer."""


class Message(BaseModel):
    """Base of the messages between actors, nodes and clients. Subclasses are registered by name."""

    # Errors do not repeat the input: it can be a password, and errors are logged.
    model_config = ConfigDict(frozen=True, extra="forbid", revalidate_instances="never", hide_input_in_errors=True)

    kind: ClassVar[str] = "Message"
    label: ClassVar[bytes] = b""
    """The kind, padded to a fixed width, for shared memory."""
    fields_given: ClassVar[set[str]] = set()
    """All fields of the class: the value of `__pydantic_fields_set__` for a message that sets all of them."""

    if TYPE_CHECKING:

        @classmethod
        def make(cls, **fields: Any) -> Self:
            """Return a message without validation; the caller gives every field.

            Does the same as `model_construct` at a fifth of its cost. The receiver of the message validates it.
            """
            ...
    else:
        make = classmethod(make_message)

    @classmethod
    def __pydantic_init_subclass__(cls, **kwargs: Any) -> None:
        """Register the kind. A second class with the same name is a programming error."""
        super().__pydantic_init_subclass__(**kwargs)
        cls.fields_given = set(cls.model_fields)
        name = cls.__name__
        if name.startswith("_") or cls.__dict__.get("abstract", False):
            return
        assert name not in REGISTRY, f"two message kinds have the name {name}"
        assert len(name) <= LABEL_BYTES, f"the name {name} is longer than {LABEL_BYTES} bytes"
        cls.kind = name
        cls.label = name.encode().ljust(LABEL_BYTES, b"\0")
        REGISTRY[name] = cls


class LocalMessage(Message):
    """A message between two actors of one node. These links are lossless and ordered until one of the actors ends."""

    abstract: ClassVar[bool] = True
