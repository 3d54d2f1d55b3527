"""Requests to the v2 API are parsed in a time that others do not notice."""

import pytest

from actors.gateway.apis.v2.parameters import PARAMETERS_MAX, parse_v2_request
from protocol.v2 import V2Command, V2Error, V2ErrorCode


def test_number_of_parameters_is_limited() -> None:
    """A request of 2 MB can have a million of them, each of which takes a microsecond."""
    form = b"&".join([b"value=1", *[b"a"] * (PARAMETERS_MAX - 1)])
    content = parse_v2_request("PUT", b"/a", b"", form, 0).content
    assert isinstance(content, V2Command)
    assert content.value == b"1"
    with pytest.raises(V2Error) as refused:
        parse_v2_request("PUT", b"/a", b"", form + b"&", 0)
    assert refused.value.code == V2ErrorCode.INVALID_FORM
