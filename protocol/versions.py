"""The release of this build, and the cluster version from which each command, message and format exists.

The cluster version is in the raft configuration. A member sends and stores only what it allows, and the leader raises
it when all members can read a newer one (`raft.upgrade`, docs/decisions/0040). To add something, list it in `ADDED`
under a version that is not released yet. What is listed never changes: a message with another field is a new kind.

| what | where a sender checks it |
|---|---|
| command | the gateway's `Core`, before it enters a batch |
| entry | `MemberState.append` |
| change of members | `raft.membership.MembershipChangeQueue` |
| message between members | `MemberState.send`, and `ActorEffects.send_peer` outside of consensus |
| format | its writer, which asks `MemberState.version` or `MvccStore.version` |
"""

from typing import Final, NamedTuple, NewType

import msgpack

from protocol.errors import Corruption, UnsupportedVersion

RELEASE: Final = "0.4.0"
ETCD_VERSION: Final = "3.7.5"
"""The version of etcd that actd behaves like; clients use it to decide which requests they can send."""
STORAGE_VERSION: Final = "3.7.0"
"""etcd's name for the format of its data."""

Version = NewType("Version", int)
"""A cluster version: 100 times the first number of the release that has introduced it, plus the second."""
V0_3: Final = Version(3)
V0_4: Final = Version(4)

ADDED: Final[dict[Version, dict[str, str]]] = {
    V0_3: {
        "command": (
            "PUT DELETE_RANGE TXN COMPACT LEASE_GRANT LEASE_REVOKE AS_USER AUTH_ENABLE AUTH_DISABLE ASSIGN_TOKEN "
            "USER_ADD USER_DELETE USER_CHANGE_PASSWORD USER_GRANT_ROLE USER_REVOKE_ROLE ROLE_ADD ROLE_DELETE "
            "ROLE_GRANT_PERMISSION ROLE_REVOKE_PERMISSION ALARM AS_NODE HASH_CHECK MEMBER_HASH DOWNGRADE V2"
        ),
        "entry": "NOOP COMMANDS CONFIGURATION LEASE_UPKEEP",
        "change": "ADD REMOVE UPDATE PROMOTE PUBLISH HOLD_VERSION RESUME_VERSION MARK_SPARE UNMARK_SPARE",
        "message": (
            "RequestVote RequestVoteReply AppendEntries AppendEntriesReply Heartbeat HeartbeatReply ForwardProposal "
            "ForwardProposalReply ProbeProposal ProposalMissing RequestReadIndex ReadIndexReply ForwardLeaseRequests "
            "ForwardLeaseRequestsReply ForwardMemberChange ForwardMemberChangeReply TimeoutNow ConfirmMembership "
            "PeerRefused JoinRequest ClusterDescription OfferSnapshot SnapshotChunk SnapshotProgress ProbeSnapshot "
            "ProbeSnapshotReply Ping PingReply RepairRequest RepairReply RequestLogState LogState ContinueAlone"
        ),
        "format": (
            "wal/2 store/3 lease/1 auth/1 v2-record/1 batch/1 entry-time/1 upkeep/1 hash-check/1 v2-command/2 "
            "configuration/3"
        ),
    },
    V0_4: {
        "command": "ASSIGN_HASHED_TOKEN FEED CLOCK_CHECK",
        "message": (
            "TimelineReport TimelineChosen UnverifiedHeartbeatReply DamagedLogState DamagedPing Announcement "
            "SoleHeartbeat VotersChanged ChainedAppend ApplierBehind VolumeFull DurablePingReply LedPing "
            "ForwardSlowProposal ChainedOffer"
        ),
        "change": "ALLOW_REPAIR",
        "format": "hash-check/2 store-origin/1 entry-time/2 clock-check/1",
    },
}
"""The names of what each version has added, by category. The first also has those of all versions before it."""
OLDEST: Final = min(ADDED)
"""The oldest version at which this build can be a member. Logs and stores can still have data of earlier ones."""
NEWEST: Final = max(ADDED)

FIRST_VERSIONED_CONFIGURATION: Final = 3
"""From this format on, an encoded configuration begins `[format, version, is_held, ...]`, in all later releases."""


class ClusterVersion(NamedTuple):
    """The version of a cluster, and whether its operator keeps it from rising."""

    number: Version
    is_held: bool


def version_text(version: int) -> str:
    return f"{version // 100}.{version % 100}"


def too_new(category: str, version: int) -> frozenset[str]:
    """Return the names in a category of `ADDED` that a cluster of this version must not use."""
    later = [added.get(category, "") for since, added in ADDED.items() if since > max(version, OLDEST)]
    return frozenset(" ".join(later).split())


def cluster_version_of(configuration: bytes) -> ClusterVersion:
    """Return the version in an encoded raft configuration, also if a later release has written it.

    Raises:
        Corruption: the bytes are no configuration.
    """
    try:
        format_number, version, is_held, *_ = msgpack.unpackb(configuration, strict_map_key=False)
        if format_number < FIRST_VERSIONED_CONFIGURATION:
            return ClusterVersion(Version(1), is_held=False)
        if type(version) is int and 0 < version < 1 << 16 and type(is_held) is bool:
            return ClusterVersion(Version(version), is_held)
    except ValueError, TypeError, msgpack.UnpackException:
        pass
    raise Corruption(f"undecodable configuration of {len(configuration)} bytes")


def too_old_reason(version: int, newest: int) -> str:
    """Return why a build that reads versions up to `newest` cannot take part in a cluster of `version`."""
    return (
        f"the cluster version is {version_text(version)}, and this build of actd reads only versions up to "
        f"{version_text(newest)}. Start it with release {version_text(version)} or later"
    )


def require_readable(version: int, newest: int) -> None:
    """Raise `UnsupportedVersion` if a build that reads versions up to `newest` cannot read `version`."""
    if version > newest:
        raise UnsupportedVersion(too_old_reason(version, newest))


def require_supported(version: int) -> None:
    """Raise `UnsupportedVersion` if this build is too new to be a member of a cluster of `version`."""
    if version < OLDEST:
        oldest = version_text(OLDEST)
        raise UnsupportedVersion(
            f"the cluster version is {version_text(version)}, and this build of actd needs {oldest} or later. First "
            f"run this member and all others with release {oldest}.0, until `actdctl status` shows cluster version "
            f"{oldest}; if the version is held, `actdctl upgrade resume` lets it rise"
        )
