"""A client with a user: login, and calls and watches during the login."""

from collections.abc import Sequence
from types import SimpleNamespace
from typing import Any

import pytest
from test_session import FOUND, GET, PUT, STORED, SessionHarness

from actd._session import LOGIN_RETRY_DELAY_S, LOGINS_PER_CALL_MAX, RETRY_DELAY_S, Login
from actd.auth import Auth
from actd.calls import Call
from actd.errors import ActdError, AuthenticationFailed, RequestRefused
from actd.range_stream import RangeQueue
from protocol.errors import WIRE_ERRORS, ErrorCode
from protocol.message import Message
from protocol.messages.client import (
    CallBatch,
    CancelCalls,
    ClientRefused,
    OpenStream,
    StreamEnded,
    StreamMessages,
    UseToken,
)
from protocol.protobuf import rpc_pb2 as rpc
from protocol.protobuf.mvcc_pb2 import KeyValue

AUTHENTICATE = 23


def token(name: str = "t.1") -> bytes:
    """Return the response to a correct password."""
    return rpc.AuthenticateResponse(token=name).SerializeToString()


class LoginHarness(SessionHarness):
    """A session with a user, connected to a server."""

    def __init__(self) -> None:
        super().__init__()
        self.session.login = Login("alice", "pw")
        self.ask(PUT)
        self.turn()
        self.reply_to_hello()

    def login_call_id(self, messages: list[Message]) -> int:
        """Return the id of the only sent call, which must be a login."""
        ((call_id, method, _, body),) = self.sent(messages)
        assert method == AUTHENTICATE
        assert rpc.AuthenticateRequest.FromString(body) == rpc.AuthenticateRequest(name="alice", password="pw")
        return call_id

    def log_in(self, name: str = "t.1") -> list[Message]:
        """Answer the login. Return the messages sent after it."""
        self.answer(self.login_call_id(self.turn()), body=token(name))
        return self.turn()


def test_call_is_sent_after_login_and_token() -> None:
    harness = LoginHarness()
    messages = harness.log_in()
    assert [type(message) for message in messages] == [UseToken, CallBatch]
    assert messages[0] == UseToken(token="t.1")
    harness.answer(harness.sent(messages)[0][0])
    assert harness.ended[0][1] is None
    harness.ask(GET)
    assert [type(message) for message in harness.turn()] == [CallBatch], "the server has the token"


def test_login_waits_for_first_call() -> None:
    """An idle client causes no password check."""
    harness = SessionHarness()
    harness.session.login = Login("alice", "pw")
    assert harness.turn() == []


def test_calls_are_sent_without_token_if_auth_is_disabled() -> None:
    """After authentication is enabled, the first refused call causes a login."""
    harness = LoginHarness()
    harness.answer(harness.login_call_id(harness.turn()), ErrorCode.AUTH_NOT_ENABLED)
    messages = harness.turn()
    assert [type(message) for message in messages] == [CallBatch]
    harness.answer(harness.sent(messages)[0][0], ErrorCode.USER_EMPTY)
    assert harness.ended == []
    (_, again) = harness.log_in("t.2")
    harness.answer(harness.sent([again])[0][0])
    assert harness.ended[0][1] is None


@pytest.mark.parametrize("code", [ErrorCode.INVALID_AUTH_TOKEN, ErrorCode.AUTH_OLD_REVISION])
def test_call_refused_for_its_token_is_resent_after_login(code: ErrorCode) -> None:
    """Writes too, because they were not started. Two calls with the same token cause one login."""
    harness = LoginHarness()
    harness.ask(PUT)
    ids = [call_id for call_id, _, _, _ in harness.sent(harness.log_in())]
    for call_id in ids:
        harness.answer(call_id, code)
    messages = harness.log_in("t.2")
    assert messages[0] == UseToken(token="t.2")
    again = harness.sent(messages)
    assert len(again) == 2
    for call_id, _, _, _ in again:
        harness.answer(call_id)
    assert [error for _, error in harness.ended] == [None, None]


def test_logins_per_call_are_limited() -> None:
    harness = LoginHarness()
    for number in range(LOGINS_PER_CALL_MAX):
        harness.answer(harness.sent(harness.log_in(f"t.{number}"))[0][0], ErrorCode.INVALID_AUTH_TOKEN)
        assert harness.ended == []
    harness.answer(harness.sent(harness.log_in("last.1"))[0][0], ErrorCode.INVALID_AUTH_TOKEN)
    assert harness.error.code == ErrorCode.INVALID_AUTH_TOKEN


def test_wrong_password_ends_waiting_calls() -> None:
    """The error has etcd's text. The next call starts a new login."""
    harness = LoginHarness()
    harness.ask(GET)
    harness.answer(harness.login_call_id(harness.turn()), ErrorCode.AUTH_FAILED)
    assert [type(error) for _, error in harness.ended] == [AuthenticationFailed] * 2
    assert "invalid user ID or password" in str(harness.ended[0][1])
    harness.ask(GET)
    harness.login_call_id(harness.turn(LOGIN_RETRY_DELAY_S))


def test_refused_login_leaves_the_outcome_of_a_sent_write_unknown() -> None:
    harness = LoginHarness()
    harness.ask(PUT)
    read_id = harness.sent(harness.log_in())[0][0]
    harness.answer(read_id, ErrorCode.INVALID_AUTH_TOKEN)
    harness.answer(harness.login_call_id(harness.turn()), ErrorCode.AUTH_FAILED)
    assert sorted(bool(error and error.outcome_unknown) for _, error in harness.ended) == [False, True]


def test_unanswered_login_is_retried_after_pause() -> None:
    """Waiting calls end only at their own deadlines."""
    harness = LoginHarness()
    harness.answer(harness.login_call_id(harness.turn()), ErrorCode.TIMEOUT)
    assert harness.turn() == []
    assert harness.session.deadline(harness.now) <= harness.now + LOGIN_RETRY_DELAY_S
    harness.login_call_id(harness.turn(LOGIN_RETRY_DELAY_S))
    assert harness.ended == []


def test_token_is_sent_again_in_new_session() -> None:
    """The server stores the token with the session."""
    harness = LoginHarness()
    harness.answer(harness.sent(harness.log_in())[0][0])
    harness.receive(ClientRefused(code="hello_first", reason="restarted", call_ids=()))
    harness.turn()
    harness.reply_to_hello(session=2)
    harness.ask(GET)
    messages = harness.turn()
    assert [type(message) for message in messages] == [UseToken, CallBatch]
    harness.answer(harness.sent(messages)[0][0], body=FOUND)


class Watcher:
    """Records the messages and the end of its stream."""

    method = 102
    requires_leader = True

    def __init__(self) -> None:
        self.received: list[bytes] = []
        self.error: ActdError | None = None

    def opening(self) -> tuple[bytes, ...]:
        return (b"",)

    def on_messages(self, messages: Sequence[bytes]) -> None:
        self.received += messages

    def on_end(self, error: ActdError | None) -> bool:
        """Record the error and do not reopen the stream."""
        self.error = error
        return False


def refusal(code: ErrorCode) -> bytes:
    """Return the response to a watch that is refused."""
    error = WIRE_ERRORS[code]
    reason = f"rpc error: code = {error.grpc_code.name} desc = {error.text}"
    return rpc.WatchResponse(watch_id=-1, created=True, canceled=True, cancel_reason=reason).SerializeToString()


def test_watch_with_expired_token_is_resumed_after_login() -> None:
    """Its handler gets no message. Missing permissions are reported."""
    harness = LoginHarness()
    watcher = Watcher()
    harness.session.streams.add(watcher)
    messages = harness.log_in()
    assert [type(message) for message in messages] == [UseToken, CallBatch, OpenStream]
    harness.answer(harness.sent(messages)[0][0])
    opened = messages[-1]
    assert isinstance(opened, OpenStream)
    harness.receive(StreamMessages(call_id=opened.call_id, messages=(refusal(ErrorCode.INVALID_AUTH_TOKEN),)))
    assert watcher.received == []
    messages = harness.turn()
    assert CancelCalls(call_ids=(opened.call_id,)) in messages
    harness.answer(
        harness.login_call_id([message for message in messages if isinstance(message, CallBatch)]), body=token("t.2")
    )
    messages = harness.turn(RETRY_DELAY_S)
    assert [type(message) for message in messages] == [UseToken, OpenStream]
    again = messages[-1]
    assert isinstance(again, OpenStream)
    denied = refusal(ErrorCode.PERMISSION_DENIED)
    harness.receive(StreamMessages(call_id=again.call_id, messages=(denied,)))
    assert watcher.received == [denied]


def test_late_refusal_of_a_stream_does_not_discard_the_newer_token() -> None:
    harness = LoginHarness()
    for _ in range(2):
        harness.session.streams.add(Watcher())
    first, second = (message.call_id for message in harness.log_in() if isinstance(message, OpenStream))
    expired = refusal(ErrorCode.INVALID_AUTH_TOKEN)
    harness.receive(StreamMessages(call_id=first, messages=(expired,)))
    harness.log_in("t.2")
    harness.receive(StreamMessages(call_id=second, messages=(expired,)))
    assert harness.session.login.token == "t.2"


def test_streamed_range_continues_with_new_token() -> None:
    """It continues after the last received key. After `LOGINS_PER_CALL_MAX` logins the reader gets the error."""
    harness = LoginHarness()
    queue = RangeQueue(b"a", b"b", revision=9, limit=0, keys_only=False)
    harness.session.streams.add(queue)
    opened = harness.log_in()[-1]
    assert isinstance(opened, OpenStream)
    piece = rpc.RangeStreamResponse(range_response=rpc.RangeResponse(kvs=[KeyValue(key=b"aa")])).SerializeToString()
    harness.receive(StreamMessages(call_id=opened.call_id, messages=(piece,)))
    code = ErrorCode.AUTH_OLD_REVISION
    for number in range(LOGINS_PER_CALL_MAX):
        harness.receive(StreamEnded(call_id=opened.call_id, code=code, text=WIRE_ERRORS[code].text))
        assert queue.error is None
        messages = [message for message in harness.turn() if isinstance(message, CallBatch)]
        harness.answer(harness.login_call_id(messages[-1:]), body=token(f"t.{number + 2}"))
        opened = harness.turn(RETRY_DELAY_S)[-1]
        assert isinstance(opened, OpenStream)
        assert rpc.RangeRequest.FromString(opened.messages[0]).key == b"aa\0"
    harness.receive(StreamEnded(call_id=opened.call_id, code=code, text=WIRE_ERRORS[code].text))
    assert isinstance(queue.error, RequestRefused)


def test_client_without_user_gets_authentication_error() -> None:
    harness = SessionHarness()
    (call_id,) = harness.begin(PUT)
    harness.answer(call_id, ErrorCode.USER_EMPTY)
    assert harness.error.code == ErrorCode.USER_EMPTY


def test_auth_calls_use_etcds_messages() -> None:
    """Requests parse with the generated classes, and responses become results."""

    async def unsent(call: Call[Any]) -> Call[Any]:
        return call

    auth_calls: Any = Auth(SimpleNamespace(call=unsent))
    granted = rpc.AuthRoleGrantPermissionRequest.FromString(auth_calls.role_grant("r", "readwrite", "a", "b").body)
    assert (granted.name, granted.perm.permType, granted.perm.key, granted.perm.range_end) == ("r", 2, b"a", b"b")
    revoked = rpc.AuthRoleRevokePermissionRequest.FromString(auth_calls.role_revoke("r", "a", "b").body)
    assert (revoked.role, revoked.key, revoked.range_end) == ("r", b"a", b"b")
    added = rpc.AuthUserAddRequest.FromString(auth_calls.user_add("u", no_password=True).body)
    assert (added.name, added.options.no_password) == ("u", True)
    assert rpc.AuthUserGrantRoleRequest.FromString(auth_calls.user_grant_role("u", "r").body).role == "r"
    role = rpc.AuthRoleGetResponse(perm=[granted.perm]).SerializeToString()
    (permission,) = auth_calls.role_permissions("r").read(role)
    assert (permission.kind, permission.key, permission.range_end) == ("readwrite", b"a", b"b")
    names = rpc.AuthUserListResponse(users=["a", "b"]).SerializeToString()
    assert auth_calls.users().read(names) == ("a", "b")
    status = rpc.AuthStatusResponse(enabled=True, authRevision=7).SerializeToString()
    assert auth_calls.status().read(status).auth_revision == 7
    assert auth_calls.enable().read(STORED).revision == 7


@pytest.mark.parametrize("code", [ErrorCode.AUTH_OLD_REVISION, ErrorCode.NO_LEADER])
@pytest.mark.parametrize("is_overtaken", [False, True])
def test_refused_write_of_a_pipeline_is_repeated_only_in_its_order(code: ErrorCode, *, is_overtaken: bool) -> None:
    harness = LoginHarness()
    harness.answer(harness.sent(harness.log_in())[0][0])
    writes = [PUT._replace(body=body, is_ordered=True) for body in (b"1", b"2", b"3")]
    harness.ask(writes[0])
    harness.ask(writes[1])
    first, second = harness.sent(harness.turn())
    harness.answer(first[0], code)
    harness.ask(writes[2])
    assert not harness.sent(harness.log_in("t.2") if code is ErrorCode.AUTH_OLD_REVISION else harness.turn(0.1))
    harness.answer(second[0], 0 if is_overtaken else code)
    messages = harness.turn(0.1)
    if not harness.sent(messages):  # it has gone to another member
        harness.reply_to_hello()
        messages = harness.turn()
    assert [each[3] for each in harness.sent(messages)] == ([b"3"] if is_overtaken else [b"1", b"2", b"3"])
    assert ("overtaken" in str(harness.ended[-1][1])) == is_overtaken
