"""Requests of `actd recover` to the raft actor of its node. The supervisor passes them on, and `LogState` back."""

from protocol.entries import LogPosition
from protocol.message import LocalMessage
from protocol.types import Count, MemberId


class SurveyMembers(LocalMessage):
    """Have every member that this one reaches answer with `LogState`. `peer_urls` are further addresses, by name."""

    number: Count
    peer_urls: dict[str, tuple[str, ...]]


class RecoverCluster(LocalMessage):
    """Have `survivor`, which can be this member, `ContinueAlone`."""

    number: Count
    survivor: MemberId
    last: LogPosition


class MoveMember(LocalMessage):
    """Ask the leader, if there is one, to write other peer URLs of a member into the member table."""

    member: MemberId
    peer_urls: tuple[str, ...]
