"""Lease requests: connect the lessor with the store, with raft and with client requests.

The rules of expiry are in `actors.applier.lease_expiry_and_checkpoints`.
Invariant: the lessor receives every lease change in log order, from the first entry of the leader's term on.
"""

from google.protobuf.message import DecodeError

from actors.applier.lease_expiry_and_checkpoints import Lessor
from actors.runtime.effects import Effect, Log, Send
from actors.runtime.internal_errors import InternalErrors
from config.cluster_settings import ClusterConfig
from protocol.errors import ClientError, ErrorCode
from protocol.log_entries.caller_identity import NO_IDENTITY, decode_with_identity
from protocol.log_entries.command_batch import ReadKind, decode_batch
from protocol.log_entries.entry_and_hard_state import Entry, EntryKind
from protocol.log_entries.lease_upkeep import encode_upkeep
from protocol.messages.raft_applier import (
    LeaseRequestsServed,
    OwnLeadershipChanged,
    ProposeUpkeep,
    ServeLeaseRequests,
    UpkeepRefused,
)
from protocol.protobuf.rpc_pb2 import (
    LeaseKeepAliveRequest,
    LeaseKeepAliveResponse,
    LeaseTimeToLiveRequest,
    LeaseTimeToLiveResponse,
)
from protocol.types import Millis
from storage.mvcc.apply_commands import Result
from storage.mvcc.mvcc_store import MvccStore

_RETRY: Result = (int(ErrorCode.NOT_LEADER), b"")


class LeaseRequests:
    """Passes lease changes to the lessor, and its proposals and answers to raft."""

    def __init__(self, config: ClusterConfig, errors: InternalErrors) -> None:
        self._errors = errors
        self.lessor = Lessor(config.leases, config.raft.election_timeout_ms)

    @property
    def deadline(self) -> Millis | None:
        """The time at which `advance` has work."""
        return self.lessor.deadline

    def on_own_leadership_changed(self, message: OwnLeadershipChanged, store: MvccStore) -> None:
        """Start or stop the lessor when this member gains or loses leadership."""
        if message.leads:
            self.lessor.became_leader(message.term)
        else:
            self.lessor.stepped_down()
        lease_store = store.leases
        lease_store.followed = False
        lease_store.order = int
        lease_store.take_changes()

    def on_applied(self, store: MvccStore, entry: Entry, now: Millis) -> Effect | None:
        """Pass the lease changes of an applied entry to the lessor, while this member leads."""
        lessor, lease_store = self.lessor, store.leases
        if lessor.timers_started_at is None:
            if entry.term != lessor.leader_term:
                return None
            lessor.start_timers(now)
            lease_store.followed = True
            lease_store.order = lessor.expires_at
            return Log("info", "lessor_started", {"term": entry.term, "index": entry.index})
        for lease, record in lease_store.take_changes():
            lessor.lease_changed(lease, record, now)
        if entry.kind == EntryKind.LEASE_UPKEEP and entry.term == lessor.leader_term:
            lessor.upkeep_applied()
        return None

    def on_serve_calls(self, message: ServeLeaseRequests, store: MvccStore, now: Millis) -> Effect:
        """Return the answers to a batch of keep-alive and time-to-live requests."""
        _, commands = decode_batch(message.data)
        confirmed_at = message.confirmed_at
        results: list[Result] = []
        for command_kind, command_body in commands:
            kind, body = command_kind, command_body
            try:
                identity = NO_IDENTITY
                if kind == ReadKind.AS_USER:
                    identity, kind, body = decode_with_identity(body)
                if store.auth.enabled:
                    store.permissions.check_read(identity, kind, body, store.engine)
                if kind == ReadKind.LEASE_KEEP_ALIVE:
                    results.append(self._keep_alive(body, store, confirmed_at, now))
                elif kind == ReadKind.LEASE_TIME_TO_LIVE:
                    results.append(self._time_to_live(body, store, confirmed_at, now))
                else:
                    results.append((int(ErrorCode.UNIMPLEMENTED), b""))
            except ClientError as error:
                results.append((int(error.code), b""))
            except DecodeError:
                results.append((int(ErrorCode.MALFORMED), b""))
            except Exception as error:  # noqa: BLE001 - only this request fails
                self._errors.report(error, "lease request")
                results.append((int(ErrorCode.INTERNAL), b""))
        served = LeaseRequestsServed(requester=message.requester, context=message.context, results=tuple(results))
        return Send("raft", served)

    def on_upkeep_refused(self, message: UpkeepRefused, now: Millis) -> None:
        self.lessor.upkeep_refused(message.term, now)

    def advance(self, store: MvccStore, now: Millis) -> list[Effect]:
        """Return the lessor's next proposal to raft, if one is due."""
        upkeep = self.lessor.advance(store.engine, now)
        if upkeep is None:
            return []
        return [Send("raft", ProposeUpkeep(term=upkeep.term, data=encode_upkeep(upkeep)))]

    def _keep_alive(self, body: bytes, store: MvccStore, confirmed_at: Millis, now: Millis) -> Result:
        lease = LeaseKeepAliveRequest.FromString(body).ID
        ttl_s = self.lessor.keep_alive(lease, store.engine, confirmed_at, now)
        if ttl_s is None:
            return _RETRY
        return int(ErrorCode.OK), LeaseKeepAliveResponse(ID=lease, TTL=ttl_s).SerializeToString()

    def _time_to_live(self, body: bytes, store: MvccStore, confirmed_at: Millis, now: Millis) -> Result:
        request = LeaseTimeToLiveRequest.FromString(body)
        ttls = self.lessor.remaining(request.ID, store.engine, confirmed_at, now)
        if ttls is None:
            return _RETRY
        response = LeaseTimeToLiveResponse(ID=request.ID, TTL=ttls[0], grantedTTL=ttls[1])
        return int(ErrorCode.OK), response.SerializeToString()
