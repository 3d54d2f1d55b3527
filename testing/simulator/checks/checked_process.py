"""What the checks see of an actor process and its node."""

from typing import Protocol

from protocol.types import Incarnation, MemberId


class CheckedNode(Protocol):
    """A node, by its name and member id."""

    name: str
    member: MemberId


class CheckedProcess(Protocol):
    """An actor process. Its `repr` is part of the message if a check fails."""

    incarnation: Incarnation

    @property
    def node(self) -> CheckedNode: ...
