"""Authentication at the gateway's core: identities of requests, and calls with several steps."""

import msgpack
import pytest
from core_parts import ME, MEMBERS, applied, get, lead, make_core, method, only_turn, progress, put, served, tell, turn

from actors.gateway.actor import Gateway
from actors.gateway.core.credentials import NO_CREDENTIALS, NODE_CREDENTIALS, Credentials, read_credentials
from actors.gateway.core.methods import RequiredAccess
from actors.gateway.core.sharing import Holder
from actors.gateway.core.streams import StreamHead
from actors.gateway.services.auth.passwords import BcryptPasswords
from actors.gateway.services.auth.service import PASSWORD_JOBS_MAX, PASSWORD_WORKERS_MAX, VERIFY_PASSWORD, Authenticator
from actors.gateway.services.auth.tokens import SimpleTokens
from actors.gateway.services.lease import KEEP_ALIVE, KEEP_ALIVE_STREAM
from actors.gateway.services.table import METHODS
from actors.gateway.services.watch.service import WATCH
from actors.runtime.actor import Source
from actors.runtime.effects import RunInBackground
from protocol.caller import Identity, decode_token_assignment, decode_with_identity, hash_prefix, hash_token
from protocol.commands import CommandKind, ReadKind, decode_batch
from protocol.errors import ClientError, ErrorCode
from protocol.messages.gateway_applier import AuthChanged, PasswordHashFinished
from protocol.messages.gateway_raft import LeadershipChanged
from protocol.protobuf import rpc_pb2 as rpc
from protocol.types import COUNT_MAX, Index, Millis, Term
from protocol.versions import V0_3, V0_4, Version

ALICE = Credentials("alice.3")


class FastPasswords:
    """Passwords with a trivial hash."""

    def hash(self, password: str) -> bytes:
        """Return the password with a prefix."""
        if len(password) > 72:
            raise ClientError(ErrorCode.PASSWORD_TOO_LONG)
        return f"hash of {password}".encode()

    def matches(self, password: str, hashed: bytes) -> bool:
        return self.hash(password) == hashed

    def has_verified(self, password: str, hashed: bytes) -> bool:
        """Return True for one password."""
        return password == "known"

    def token_prefix(self) -> str:
        """Return a constant."""
        return "prefix"


def changed(
    gateway: Gateway, *changes: tuple[str, str], enabled: bool = True, revision: int = 7, at: int = 5, now: int = 0
) -> None:
    """Report the state of the auth store."""
    hashed = tuple((user, token and hash_token(token)) for user, token in changes)
    message = AuthChanged(
        applied=Index(at),
        enabled=enabled,
        revision=revision,
        root_users=("root",),
        token_changes=hashed,
        password_ids=dict.fromkeys(("root", "alice", "bob", "late"), "id"),
    )
    tell(gateway, "applier", message, now)


@pytest.fixture
def core() -> Gateway:
    """Return a gateway with a leader, authentication enabled, and tokens of alice and root."""
    made = make_core(authenticator=Authenticator(SimpleTokens(ttl_ms=1000), FastPasswords()))
    lead(made, 1)
    progress(made, 5)
    changed(made, ("alice", "alice.3"), ("root", "root.4"))
    return made


def call(core: Gateway, call_id: int, name: str, body: bytes, who: Credentials, service: str = "KV") -> None:
    core.submit(call_id, method(name, service), body, Millis(0), None, who)


def only_command(core: Gateway) -> tuple[int, tuple[Identity, int, bytes]]:
    """End a turn with one request of a user; return its batch number, identity, kind and body."""
    message = only_turn(core)
    (command,) = decode_batch(message.data).commands
    assert command.kind in (CommandKind.AS_USER, ReadKind.AS_USER)
    return message.batch_number, decode_with_identity(command.body)


def bare_command(core: Gateway) -> tuple[int, tuple[int, bytes]]:
    """End a turn with one request without a user; return its batch number, kind and body."""
    message = only_turn(core)
    (command,) = decode_batch(message.data).commands
    return message.batch_number, command


def work(core: Gateway) -> list[PasswordHashFinished]:
    """End a turn and run its background jobs."""
    effects = core.end_turn(Millis(0))
    assert all(isinstance(effect, RunInBackground) for effect in effects)
    return [effect.job() for effect in effects if isinstance(effect, RunInBackground)]  # type: ignore[misc]


def hand_back(core: Gateway, done: list[PasswordHashFinished]) -> None:
    """Pass the results of background jobs to the core."""
    for message in done:
        assert core.handle(message, Source("gateway"), Millis(0)) == []


# --- identities ------------------------------------------------------------------------------------


def test_request_with_token_has_user_and_auth_revision(core: Gateway) -> None:
    call(core, 1, "Put", put(), ALICE)
    assert only_command(core)[1] == (Identity("alice", 7), CommandKind.PUT, put())
    call(core, 2, "Range", get(), ALICE)
    assert only_command(core)[1] == (Identity("alice", 7), ReadKind.RANGE, get())
    changed(core, revision=8, at=6)
    call(core, 3, "Put", put(), ALICE)
    core.handle(applied(1, 0), Source("applier"), Millis(0))
    assert only_command(core)[1][0] == Identity("alice", 8)


def test_token_is_ignored_while_authentication_is_disabled(core: Gateway) -> None:
    changed(core, enabled=False, at=6)
    call(core, 1, "Put", put(), Credentials("rubbish"))
    assert bare_command(core)[1] == (CommandKind.PUT, put())


def test_common_name_is_used_only_without_a_token(core: Gateway) -> None:
    call(core, 1, "Put", put(), Credentials(common_name="bob"))
    assert only_command(core)[1][0] == Identity("bob", COUNT_MAX)
    call(core, 2, "Put", put(), Credentials("rubbish", "bob"))
    assert core.answers == [(2, ErrorCode.INVALID_AUTH_TOKEN, b"")]


def test_credentials_are_read_from_metadata() -> None:
    """`token` precedes `authorization`; a common name is ignored if the request comes through a JSON gateway."""

    def read(common_name: str = "", **fields: str) -> Credentials:
        metadata = {name.replace("_", "-").encode(): value.encode() for name, value in fields.items()}
        return read_credentials(metadata.get, common_name)

    assert read() == NO_CREDENTIALS
    assert read(token="a", authorization="b") == Credentials("a")
    assert read(authorization="Bearer b") == Credentials("b")
    assert read("cn") == Credentials(common_name="cn")
    assert read("cn", grpcgateway_accept="x") == NO_CREDENTIALS


def test_member_list_needs_a_user_and_member_changes_need_root(core: Gateway) -> None:
    """These requests do not reach the store, so the gateway checks them."""
    call(core, 1, "MemberList", b"", NO_CREDENTIALS, "Cluster")
    call(core, 2, "MemberList", b"", ALICE, "Cluster")
    body = rpc.MemberRemoveRequest(ID=1).SerializeToString()
    call(core, 3, "MemberRemove", body, NO_CREDENTIALS, "Cluster")
    call(core, 4, "MemberRemove", body, ALICE, "Cluster")
    codes = {call_id: code for call_id, code, _ in core.answers}
    assert codes == {1: ErrorCode.USER_EMPTY, 2: 0, 3: ErrorCode.USER_EMPTY, 4: ErrorCode.PERMISSION_DENIED}


DELETE = rpc.DeleteRangeRequest(key=b"a").SerializeToString()
WRITING_TXN = rpc.TxnRequest(
    failure=[rpc.RequestOp(request_txn=rpc.TxnRequest(success=[rpc.RequestOp(request_put=rpc.PutRequest(key=b"a"))]))]
).SerializeToString()


@pytest.mark.parametrize(("name", "body"), [("Put", put()), ("DeleteRange", DELETE), ("Txn", WRITING_TXN)])
def test_write_without_user_is_refused_without_a_log_entry(core: Gateway, name: str, body: bytes) -> None:
    """A read index first confirms that authentication is still enabled."""
    call(core, 1, name, body, NO_CREDENTIALS)
    batch_number, command = bare_command(core)
    assert command == (ReadKind.BARRIER, b"")

    tell(core, "applier", served(batch_number, (0, b""), index=9))

    assert turn(core) == []
    assert core.answers == [(1, ErrorCode.USER_EMPTY, b"")]


@pytest.mark.parametrize(
    ("name", "body", "code"),
    [("Put", put(), ErrorCode.PERMISSION_DENIED), ("Compact", b"\x08\x01", ErrorCode.USER_NOT_FOUND)],
)
def test_certificate_of_deleted_user_gets_nothing_into_the_log(
    core: Gateway, name: str, body: bytes, code: ErrorCode
) -> None:
    call(core, 1, name, body, NO_CREDENTIALS._replace(common_name="deleted"))
    batch_number, (_, kind, _) = only_command(core)
    assert kind == ReadKind.BARRIER
    tell(core, "applier", served(batch_number, (0, b""), index=9))
    assert (turn(core), core.answers) == ([], [(1, code, b"")])


def test_write_without_user_succeeds_if_authentication_was_disabled_meanwhile(core: Gateway) -> None:
    """This member learns that late."""
    call(core, 1, "Put", put(), NO_CREDENTIALS)
    batch_number, _ = bare_command(core)
    changed(core, enabled=False, at=9)

    tell(core, "applier", served(batch_number, (0, b""), index=9))

    assert bare_command(core)[1] == (CommandKind.PUT, put())


def test_invalid_request_without_user_gets_the_validation_error(core: Gateway) -> None:
    """Like etcd, check the request before the user."""
    call(core, 1, "Put", rpc.PutRequest(value=b"x").SerializeToString(), NO_CREDENTIALS)
    assert core.answers == [(1, ErrorCode.EMPTY_KEY, b"")]


def test_txn_without_keys_needs_a_user_too(core: Gateway) -> None:
    body = rpc.TxnRequest(success=[rpc.RequestOp(request_txn=rpc.TxnRequest())]).SerializeToString()
    call(core, 1, "Txn", body, NO_CREDENTIALS._replace(has_caught_up=True))
    assert core.answers == [(1, ErrorCode.USER_EMPTY, b"")]


def test_strangers_get_no_command_into_the_log(core: Gateway) -> None:
    for call_id, asked in enumerate(METHODS.values()):
        core.submit(call_id, asked, b"", Millis(0), None, NO_CREDENTIALS._replace(has_caught_up=True))
    assert not core.writes.batcher.waiting


def test_few_methods_are_open_to_others_than_root() -> None:
    open_to = {
        required_access: sorted(each.name for each in METHODS.values() if each.access is required_access)
        for required_access in RequiredAccess
    }
    assert open_to[RequiredAccess.NOTHING] == ["Authenticate"]
    assert open_to[RequiredAccess.USER] == ["LeaseTimeToLive", "MemberList"]
    assert "MemberAdd" in open_to[RequiredAccess.ROOT]


def test_health_check_has_an_identity_without_permissions(core: Gateway) -> None:
    """The store can distinguish it from clients."""
    call(core, 1, "Range", get(), NODE_CREDENTIALS._replace(has_caught_up=True))
    assert only_command(core)[1][0] == Identity("", -1)


def test_token_of_a_later_entry_waits_until_the_node_has_caught_up(core: Gateway) -> None:
    """The token can come from another member; after that an unknown token is invalid."""
    late = Credentials("late.9")
    call(core, 1, "Put", put(), late)
    call(core, 2, "Put", put(), Credentials("forged.99999"))
    message = only_turn(core)
    assert decode_batch(message.data).commands == [(ReadKind.BARRIER, b"")] * 2
    changed(core, ("late", "late.9"), at=9)
    tell(core, "applier", served(message.batch_number, (0, b""), (0, b""), index=9))
    assert only_command(core)[1][0] == Identity("late", 7)
    assert core.answers == [(2, ErrorCode.INVALID_AUTH_TOKEN, b"")]


def test_token_is_checked_before_this_member_learns_that_authentication_is_enabled(core: Gateway) -> None:
    """The store will check the request at a later entry."""
    changed(core, enabled=False, at=6)
    call(core, 1, "Range", get(), Credentials("late.9"))
    batch_number, command = bare_command(core)
    assert command == (ReadKind.BARRIER, b"")
    changed(core, ("late", "late.9"), at=9)
    tell(core, "applier", served(batch_number, (0, b""), index=9))
    assert only_command(core)[1] == (Identity("late", 7), ReadKind.RANGE, get())


def test_signed_token_is_accepted_before_this_member_learns_that_authentication_is_enabled() -> None:
    """It can be verified without the log, so nothing waits."""

    class Signed(SimpleTokens):
        def identity(self, token: str, auth_revision: int, now: Millis) -> Identity | None:
            return Identity(token, 9)

    core = make_core(authenticator=Authenticator(Signed(ttl_ms=1000), FastPasswords()))
    lead(core, 1)
    call(core, 1, "Range", get(), Credentials("carol"))
    assert only_command(core)[1] == (Identity("carol", 9), ReadKind.RANGE, get())


def test_replay_of_a_restarted_applier_changes_no_credentials(core: Gateway) -> None:
    """Reports from before the newest known entry are ignored."""
    changed(core, ("", ""), enabled=False, revision=1, at=2)
    call(core, 1, "Put", put(), ALICE)
    assert only_command(core)[1][0] == Identity("alice", 7)


# --- calls of several steps ------------------------------------------------------------------------


def authenticate(core: Gateway, call_id: int = 1, password: str = "pw") -> None:
    body = rpc.AuthenticateRequest(name="alice", password=password).SerializeToString()
    call(core, call_id, "Authenticate", body, NO_CREDENTIALS, "Auth")


def tell_credentials(core: Gateway, batch_number: int, revision: int = 7, password: str = "pw") -> None:
    """Answer the read of the stored hash."""
    answer = msgpack.packb((revision, f"hash of {password}".encode()))
    tell(core, "applier", served(batch_number, (0, answer)))


@pytest.mark.parametrize(
    ("version", "kind", "logged"),
    [(V0_3, CommandKind.ASSIGN_TOKEN, "prefix"), (V0_4, CommandKind.ASSIGN_HASHED_TOKEN, hash_prefix("prefix"))],
)
def test_authenticate_checks_password_and_proposes_token(
    core: Gateway, version: Version, kind: int, logged: str
) -> None:
    tell(core, "raft", LeadershipChanged(term=Term(1), leader=ME, members=MEMBERS, version=version))
    authenticate(core)
    batch_number, command = bare_command(core)
    assert command == (ReadKind.CREDENTIALS, b"alice")
    tell_credentials(core, batch_number)
    hand_back(core, work(core))
    batch_number, (proposed, body) = bare_command(core)
    assert (proposed, decode_token_assignment(body)) == (kind, ("alice", logged, 7))
    assert b"pw" not in body
    of_store, of_gateway = (
        rpc.AuthenticateResponse(header=rpc.ResponseHeader(revision=5), token=token).SerializeToString()
        for token in (hash_token("prefix.9"), "prefix.9")
    )
    tell(core, "applier", applied(batch_number, 0).model_copy(update={"results": ((0, of_store),)}))
    assert core.answers == [(1, 0, of_gateway)]
    core.check_invariants()


def test_tokens_that_were_logged_in_plain_text_end_once(core: Gateway) -> None:
    """Also if this member skips the rise of the version with a snapshot, which reports no changes of tokens."""
    for at, changes in ((6, ()), (7, (("bob", hash_token("bob.7")),)), (8, ())):
        message = AuthChanged(
            applied=Index(at), enabled=True, revision=7, root_users=(), token_changes=changes, refuses_plain_tokens=True
        )
        tell(core, "applier", message)
    call(core, 1, "Put", put(), ALICE._replace(has_caught_up=True))
    call(core, 2, "Put", put(), Credentials("bob.7"))
    assert core.answers == [(1, ErrorCode.INVALID_AUTH_TOKEN, b"")]
    assert only_command(core)[1][0] == Identity("bob", 7)


def test_wrong_password_fails_authenticate(core: Gateway) -> None:
    authenticate(core, password="wrong")
    tell_credentials(core, bare_command(core)[0])
    hand_back(core, work(core))
    assert core.answers == [(1, ErrorCode.AUTH_FAILED, b"")]
    assert turn(core) == []


@pytest.mark.parametrize(("password", "code"), [("pw", 0), ("wrong", ErrorCode.AUTH_FAILED)])
def test_password_of_v2_request_is_checked_without_a_log_entry(core: Gateway, password: str, code: int) -> None:
    """Each request of a v2 client has its password."""
    body = rpc.AuthenticateRequest(name="alice", password=password).SerializeToString()
    core.submit(1, VERIFY_PASSWORD, body, Millis(0), None, NO_CREDENTIALS)
    batch_number, command = bare_command(core)
    assert command == (ReadKind.CREDENTIALS, b"alice")
    tell_credentials(core, batch_number)
    hand_back(core, work(core))
    assert core.answers == [(1, code, b"" if code else b"7")]
    assert turn(core) == []


def test_authenticate_starts_again_if_users_have_changed(core: Gateway) -> None:
    """The checked password may be an old one."""
    authenticate(core)
    tell_credentials(core, bare_command(core)[0])
    hand_back(core, work(core))
    tell(core, "applier", applied(bare_command(core)[0], ErrorCode.AUTH_OLD_REVISION))
    assert core.answers == []
    assert bare_command(core)[1] == (ReadKind.CREDENTIALS, b"alice")


def test_signed_token_is_made_without_a_log_entry() -> None:
    passwords = FastPasswords()
    signed = Authenticator(
        SimpleTokens(1000), passwords, signs=True, signer=lambda user, revision, _: f"{user}@{revision}"
    )
    for authenticator, code in ((signed, 0), (signed._replace(signer=None), ErrorCode.TOKENS_VERIFIED_ONLY)):
        core = make_core(authenticator=authenticator)
        lead(core, 1)
        changed(core)
        authenticate(core)
        tell_credentials(core, bare_command(core)[0])
        hand_back(core, work(core))
        if not code:
            batch_number, command = bare_command(core)
            assert command == (ReadKind.AUTH_STATUS, b"")
            header = rpc.ResponseHeader(revision=5)
            tell(core, "applier", served(batch_number, (0, rpc.AuthStatusResponse(header=header).SerializeToString())))
        (answer,) = core.answers
        assert answer[1] == code
        if not code:
            assert isinstance(answer[2], bytes)
            parsed = rpc.AuthenticateResponse.FromString(answer[2])
            assert (parsed.token, parsed.header.revision) == ("alice@7", 5)


def test_password_is_hashed_after_the_permission_check(core: Gateway) -> None:
    """For root the check needs no read; for others the store decides first."""
    body = rpc.AuthUserAddRequest(name="u", password="secret").SerializeToString()
    call(core, 1, "UserAdd", body, Credentials("root.4"), "Auth")
    hand_back(core, work(core))
    _, (identity, kind, proposed) = only_command(core)
    assert (identity.user, kind) == ("root", CommandKind.USER_ADD)
    request = rpc.AuthUserAddRequest.FromString(proposed)
    assert (request.name, request.password) == ("u", "")
    assert request.hashedPassword == "aGFzaCBvZiBzZWNyZXQ="
    call(core, 2, "UserAdd", body, ALICE, "Auth")
    batch_number, (identity, kind, _) = only_command(core)
    assert (identity.user, kind) == ("alice", ReadKind.PERMIT_ROOT)
    tell(core, "applier", served(batch_number, (ErrorCode.PERMISSION_DENIED, b"")))
    assert core.answers == [(2, ErrorCode.PERMISSION_DENIED, b"")]
    assert work(core) == []


def test_user_without_password_or_with_given_hash_needs_no_hashing(core: Gateway) -> None:
    root = Credentials("root.4")
    request = rpc.AuthUserAddRequest(name="u", password="secret")
    request.options.no_password = True
    call(core, 1, "UserAdd", request.SerializeToString(), root, "Auth")
    proposed = rpc.AuthUserAddRequest.FromString(only_command(core)[1][2])
    assert (proposed.password, proposed.hashedPassword, proposed.options.no_password) == ("", "", True)
    tell(core, "applier", applied(1, 0))
    given = rpc.AuthUserAddRequest(name="v", hashedPassword="aGFzaA==").SerializeToString()
    call(core, 2, "UserAdd", given, root, "Auth")
    assert only_command(core)[1][2] == given
    tell(core, "applier", applied(2, 0))
    long = rpc.AuthUserChangePasswordRequest(name="v", password="x" * 73).SerializeToString()
    call(core, 3, "UserChangePassword", long, root, "Auth")
    hand_back(core, work(core))
    assert core.answers[-1] == (3, ErrorCode.PASSWORD_TOO_LONG, b"")


def test_password_jobs_are_limited(core: Gateway) -> None:
    """At most `PASSWORD_WORKERS_MAX` run and `PASSWORD_JOBS_MAX` wait; jobs of cancelled calls do not run."""
    root = Credentials("root.4")
    for call_id in range(1, PASSWORD_JOBS_MAX + 2):
        body = rpc.AuthUserChangePasswordRequest(name="u", password=f"call {call_id}").SerializeToString()
        call(core, call_id, "UserChangePassword", body, root, "Auth")
    assert core.answers == [(PASSWORD_JOBS_MAX + 1, ErrorCode.TOO_MANY_REQUESTS, b"")]
    first = work(core)
    assert len(first) == PASSWORD_WORKERS_MAX
    assert work(core) == []
    core.cancel(3)
    core.check_invariants()
    hand_back(core, first[:1])
    assert [effect.job().result for effect in core.end_turn(Millis(0)) if isinstance(effect, RunInBackground)] == [
        b"hash of call 4"
    ]


def test_many_attempts_for_one_user_do_not_delay_others(core: Gateway) -> None:
    """Users take turns, and a password that was verified before comes first."""
    logins = [("alice", "guess")] * 20 + [("bob", "pw"), ("alice", "known")]
    for call_id, (name, password) in enumerate(logins):
        body = rpc.AuthenticateRequest(name=name, password=password).SerializeToString()
        call(core, call_id, "Authenticate", body, NO_CREDENTIALS, "Auth")
    message = only_turn(core)
    answers = [(0, msgpack.packb((7, b"hash"))) for _ in range(len(logins))]
    tell(core, "applier", served(message.batch_number, *answers))

    done: list[PasswordHashFinished] = []
    while len(done) < len(logins):
        works = work(core)
        done += works
        hand_back(core, works)

    assert [call_id for call_id, _, _ in core.answers][:4] == [21, 20, 0, 1]


def test_call_expires_while_its_password_is_hashed(core: Gateway) -> None:
    body = rpc.AuthUserChangePasswordRequest(name="u", password="pw").SerializeToString()
    core.submit(1, method("UserChangePassword", "Auth"), body, Millis(0), Millis(50), Credentials("root.4"))
    done = work(core)
    core.wake(Millis(200))
    assert core.answers == [(1, ErrorCode.DEADLINE_EXCEEDED, b"")]
    hand_back(core, done)
    assert turn(core, 200) == []


def test_bcrypt_hashes_have_etcds_format() -> None:
    """A verified password is not hashed again for the same hash."""
    passwords = BcryptPasswords(cost=4)
    hashed = passwords.hash("secret")
    assert hashed.startswith(b"$2a$04$")
    assert passwords.matches("secret", hashed)
    assert passwords.matches("secret", hashed)
    assert not passwords.matches("Secret", hashed)
    assert not passwords.matches("secret", passwords.hash("other"))
    assert not passwords.matches("secret", b"no hash")
    assert not passwords.matches("", b"")
    with pytest.raises(ClientError, match="72 bytes"):
        passwords.hash("x" * 73)
    prefix = passwords.token_prefix()
    assert len(prefix) == 16
    assert prefix.isalpha()
    assert prefix != passwords.token_prefix()


@pytest.mark.parametrize(
    ("was_enabled", "since", "users", "ended"),
    [
        (True, 7, (), set()),
        (True, 7, ("alice",), {"alice", ""}),
        (True, 7, ("bob",), {""}),
        (True, 8, (), {"alice", "root", ""}),  # a snapshot has skipped a change
        (False, 7, (), {"alice", "root", ""}),
    ],
)
def test_streams_end_if_their_user_can_have_lost_a_right(
    core: Gateway, was_enabled: bool, since: int, users: tuple[str, ...], ended: set[str]
) -> None:
    changed(core, enabled=was_enabled)
    tokens = {"alice": "alice.3", "root": "root.4", "": ""}
    for number, token in enumerate(tokens.values()):
        core.streams.open(number, WATCH, StreamHead(credentials=Credentials(token)), Millis(0))
    core.streams.open(3, KEEP_ALIVE_STREAM, StreamHead(credentials=ALICE), Millis(0))
    state = {"applied": 6, "enabled": True, "revision": 9, "root_users": ("root",), "token_changes": ()}
    tell(core, "applier", AuthChanged.model_validate({**state, "restricted_since": since, "restricted_users": users}))
    outcomes = {[*tokens][stream.call_id]: stream.outcome for stream in core.streams.dirty}
    assert outcomes == dict.fromkeys(ended, ErrorCode.PERMISSIONS_CHANGED)
    assert (core.access.tokens.identity("root.4", 9, Millis(0)) is None) == (since == 8)


@pytest.mark.parametrize("was_enabled", [True, False])
def test_members_change_only_after_the_copy_has_caught_up(core: Gateway, *, was_enabled: bool) -> None:
    """A member without a usable store never learns that a user was deleted, or that authentication was enabled."""
    changed(core, enabled=was_enabled)
    who = Credentials("root.4") if was_enabled else NO_CREDENTIALS
    call(core, 1, "MemberRemove", rpc.MemberRemoveRequest(ID=5).SerializeToString(), who, "Cluster")
    (barrier,) = decode_batch(only_turn(core).data).commands
    assert (decode_with_identity(barrier.body) if was_enabled else barrier).kind == ReadKind.BARRIER


@pytest.mark.parametrize("first", ["put", "cancelled put", "get"])
def test_zeromq_write_stays_behind_a_call_whose_token_is_not_applied_yet(core: Gateway, first: str) -> None:
    """A read passes, and no write waits for the answer to the first call."""
    bob = Credentials("bob.6", holder=Holder())
    bob.holder.has_one_queue = True
    call(core, 1, "Range" if first == "get" else "Put", get(b"1"), bob)
    number, _ = bare_command(core)
    changed(core, ("bob", "bob.6"), at=6)
    call(core, 2, "Put", put(b"2"), bob)
    call(core, 3, "Range", get(serializable=True), bob)
    assert only_command(core)[1][1] == ReadKind.RANGE
    if first == "cancelled put":
        core.cancel(1)
    else:
        tell(core, "applier", served(number, (0, b"")))
    call(core, 4, "Put", put(b"4"), bob)
    [writes] = [decode_batch(batch.data).commands for batch in turn(core) if batch.kind == "ProposeBatch"]
    keys = [rpc.PutRequest.FromString(decode_with_identity(body)[2]).key for _, body in writes]
    assert keys == ([b"1", b"2", b"4"] if first == "put" else [b"2", b"4"])


def test_keep_alive_of_a_stranger_does_not_reach_the_leader(core: Gateway) -> None:
    core.submit(1, KEEP_ALIVE, b"\x08\x07", Millis(0), None, Credentials(has_caught_up=True))
    assert core.answers == [(1, ErrorCode.USER_EMPTY, b"")]
