"""Requests to the v2 API: the time for parsing them, and the rights of a wait."""

import cProfile
from urllib.parse import unquote_to_bytes

import pytest
from hypothesis import given
from hypothesis import strategies as st

from actors.gateway.apis.v2.calls import V2Calls
from actors.gateway.apis.v2.parameters import PARAMETERS_MAX, parse_form, parse_v2_request
from actors.gateway.core.credentials import NO_CREDENTIALS, Credentials
from protocol.v2 import V2Command, V2Error, V2ErrorCode
from testing.fuzz.client_port.v2_api import _V2Gateway


def test_number_of_parameters_is_limited() -> None:
    """A request of 2 MB can have a million of them, each of which takes a microsecond."""
    form = b"&".join([b"value=1", *[b"a"] * (PARAMETERS_MAX - 1)])
    content = parse_v2_request("PUT", b"/a", b"", form, 0).content
    assert isinstance(content, V2Command)
    assert content.value == b"1"
    with pytest.raises(V2Error) as refused:
        parse_v2_request("PUT", b"/a", b"", form + b"&", 0)
    assert refused.value.code == V2ErrorCode.INVALID_FORM


@pytest.mark.sources
def test_wait_is_refused_if_rights_are_taken_between_its_check_and_its_stream(monkeypatch: pytest.MonkeyPatch) -> None:
    api = _V2Gateway()

    async def authenticate(_calls: V2Calls, _scope: object) -> Credentials:
        api.gateway.core.streams.end_permits({"thief"})
        return NO_CREDENTIALS

    assert api.send("GET", b"/v2/keys/a", b"wait=true", b"") is None, "it waits"
    monkeypatch.setattr(V2Calls, "authenticate", authenticate)
    assert api.send("GET", b"/v2/keys/a", b"wait=true", b"")["errorCode"] == V2ErrorCode.RAFT_INTERNAL_ERROR


@given(st.lists(st.sampled_from([b"%5c", b"%25", b"%fF", b"%2B", b"+", b"\\", b"x41", b"u", b"\n", b"\xff", b"\0"])))
def test_form_is_decoded_as_by_the_standard_library(parts: list[bytes]) -> None:
    value = b"".join(parts)
    assert parse_form(b"v=" + value) == {b"v": unquote_to_bytes(value.replace(b"+", b" "))}


def test_escapes_of_a_form_cost_no_function_calls() -> None:
    """Sixteen such forms of 1.5 MB blocked the gateway for two seconds."""
    with cProfile.Profile() as profile:
        assert parse_form(b"v=" + b"%00" * 10_000) == {b"v": bytes(10_000)}
    assert sum(entry.callcount for entry in profile.getstats()) < 100


@pytest.mark.sources
def test_new_key_over_the_limit_is_an_error_of_the_client() -> None:
    """After a status of 500, clients try every other member."""
    answer = _V2Gateway().send("PUT", b"/v2/keys/" + b"k" * 33_000, b"", b"value=1")
    assert (answer["errorCode"], answer["cause"]) == (V2ErrorCode.INVALID_FORM, "etcdserver: request is too large")
