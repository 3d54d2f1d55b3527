"""Creation of messages without validation; a module of its own, because it is compiled and the message classes are
not.
"""

from typing import Any, Final

_new: Final = object.__new__
_set: Final = object.__setattr__


def make_message(cls: Any, **fields: Any) -> Any:
    """Return a message of class `cls` with all its `fields`; see `protocol.message.Message.make`."""
    message = _new(cls)
    _set(message, "__dict__", fields)
    _set(message, "__pydantic_fields_set__", cls.fields_given)
    _set(message, "__pydantic_extra__", None)
    _set(message, "__pydantic_private__", None)
    return message
