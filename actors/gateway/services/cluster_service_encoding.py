"""Converts requests of the Cluster service to messages for raft, and the answers to responses.

The gateway chooses the id of a new member before the proposal, as etcd does. Headers of these responses have no
revision (etcd-semantics, rule 3).
"""

from collections.abc import Callable
from enum import IntEnum

from protocol.messages import gateway_raft
from protocol.messages.membership import ChangeKind, MemberChange, MemberView
from protocol.node_identity import NodeIdentity, member_id_of
from protocol.protobuf import rpc_pb2 as rpc
from protocol.types import MemberId, Term
from protocol.urls import parse_peer_urls


class RaftRequestKind(IntEnum):
    """A request to raft; the numbers are used within one gateway process only."""

    ADD = 1
    REMOVE = 2
    UPDATE = 3
    PROMOTE = 4
    LIST = 5
    MOVE_LEADER = 6


class MembershipMessages:
    """Makes messages for raft and responses for clients."""

    def __init__(self, identity: NodeIdentity) -> None:
        self._identity = identity
        self._ids_made = 0
        self.unix_s: Callable[[], int] = self._count
        """Returns the Unix time in seconds, a part of a new member's id; the default is a counter, for tests."""
        self._added: dict[int, MemberId] = {}

    def _count(self) -> int:
        self._ids_made += 1
        return self._identity.incarnation << 32 | self._ids_made

    def make_request(
        self, batch_number: int, kind: int, body: bytes
    ) -> gateway_raft.ChangeMembers | gateway_raft.ListMembers | gateway_raft.TransferLeadership:
        """Return the message to raft for a client's request."""
        if kind == RaftRequestKind.LIST:
            return gateway_raft.ListMembers(batch_number=batch_number)
        if kind == RaftRequestKind.MOVE_LEADER:
            target = MemberId(rpc.MoveLeaderRequest.FromString(body).targetID)
            return gateway_raft.TransferLeadership(batch_number=batch_number, target=target)
        return gateway_raft.ChangeMembers(batch_number=batch_number, change=self._change(batch_number, kind, body))

    def _change(self, batch_number: int, kind: int, body: bytes) -> MemberChange:
        if kind == RaftRequestKind.ADD:
            adding = rpc.MemberAddRequest.FromString(body)
            urls = parse_peer_urls(adding.peerURLs)
            assert urls is not None, "`check_peer_urls` has refused invalid URLs"
            member = self._added[batch_number] = member_id_of(list(urls), str(self.unix_s()))
            return MemberChange(ChangeKind.ADD, member, urls, adding.isLearner)
        if kind == RaftRequestKind.UPDATE:
            updating = rpc.MemberUpdateRequest.FromString(body)
            urls = parse_peer_urls(updating.peerURLs)
            assert urls is not None, "`check_peer_urls` has refused invalid URLs"
            return MemberChange(ChangeKind.UPDATE, MemberId(updating.ID), urls)
        if kind == RaftRequestKind.PROMOTE:
            return MemberChange(ChangeKind.PROMOTE, MemberId(rpc.MemberPromoteRequest.FromString(body).ID))
        assert kind == RaftRequestKind.REMOVE, f"unknown kind of request to raft: {kind}"
        return MemberChange(ChangeKind.REMOVE, MemberId(rpc.MemberRemoveRequest.FromString(body).ID))

    def forget(self, batch_number: int) -> None:
        """Forget a request that has failed."""
        self._added.pop(batch_number, None)

    def answer(self, batch_number: int, kind: int, members: tuple[MemberView, ...], term: Term) -> bytes:
        """Return the response to a successful request."""
        added = self._added.pop(batch_number, None)
        if kind == RaftRequestKind.ADD:
            # Only this response also has the new member as a field of its own.
            response = rpc.MemberAddResponse.FromString(self.member_list(members, term, with_added_member=True))
            for shown in response.members:
                if added == shown.ID:
                    response.member.CopyFrom(shown)
            return response.SerializeToString()
        return self.member_list(members, term)

    def member_list(self, members: tuple[MemberView, ...], term: Term, *, with_added_member: bool = False) -> bytes:
        """Return the response with header and members that list, remove, update and promote have in common."""
        response = rpc.MemberAddResponse() if with_added_member else rpc.MemberListResponse()
        response.header.cluster_id = self._identity.cluster
        response.header.member_id = self._identity.member
        response.header.raft_term = term
        for view in members:
            response.members.add(
                ID=view.member,
                name=view.name,
                peerURLs=view.peer_urls,
                clientURLs=view.client_urls,
                isLearner=view.is_learner,
            )
        return response.SerializeToString()
