"""Parses requests to `/v2/keys` as etcd does: the same parameters, defaults, order of checks, and errors."""

import re
from typing import Final, NamedTuple

from protocol.v2 import PATH_PARTS_MAX, V2Action, V2Command, V2Error, V2ErrorCode, V2Read

V2_KEYS: Final = "/v2/keys"
METHODS: Final = ("HEAD", "GET", "PUT", "POST", "DELETE")
_FORM: Final = b"application/x-www-form-urlencoded"
_TRUE: Final = (b"1", b"t", b"T", b"TRUE", b"true", b"True")
_FALSE: Final = (b"0", b"f", b"F", b"FALSE", b"false", b"False")
_SECOND_NS: Final = 1_000_000_000
_U64_MAX: Final = (1 << 64) - 1
_U64_DIGITS: Final = 20
PARAMETERS_MAX: Final = 1000
"""Limit for the parameters of a request, of which etcd knows 16. A million of them would take a second."""
_BAD_ESCAPE: Final = re.compile(rb"%(?![0-9A-Fa-f]{2}).{0,2}", re.DOTALL)

Form = dict[bytes, bytes]
"""The first value of each parameter."""


class V2Wait(NamedTuple):
    """A request for the next event, or with `stream` for all events."""

    path: bytes
    recursive: bool
    first_index: int
    """0: the next change."""
    stream: bool


class V2Request(NamedTuple):
    """A parsed request."""

    content: V2Command | V2Read | V2Wait
    linearizable: bool
    """For a read: it must see all earlier writes."""
    omit_nodes: bool
    """The response to a write has only the action."""


def form_of(content_type: bytes, body: bytes) -> bytes:
    """Return the body of a request if it is a form, else nothing."""
    if not body or content_type == _FORM:
        return body
    return body if content_type.partition(b";")[0].strip().lower() == _FORM else b""


def parse_v2_request(
    method: str, path: bytes, query: bytes, body: bytes, now_ns: int, key_space: bytes = b""
) -> V2Request:
    """Return the parsed request.

    Args:
        method: HEAD, GET, PUT, POST or DELETE.
        path: the decoded path after `/v2/keys`.
        query: the query string.
        body: the form; only that of PUT and POST counts.
        now_ns: nanoseconds since 1970.
        key_space: what the keys have before their path.

    Raises:
        V2Error: a parameter is invalid.
    """
    form = parse_form(body) if method in ("PUT", "POST") else {}
    if query:
        form = parse_form(query) | form
    path = key_space + b"/" + path.strip(b"/")
    if path.count(b"/") + (method == "POST") > PATH_PARTS_MAX:
        raise V2Error(V2ErrorCode.INVALID_FIELD, b"the path has more than %d parts" % PATH_PARTS_MAX)
    previous_index = _number(form, b"prevIndex", V2ErrorCode.INDEX_NOT_A_NUMBER)
    wait_index = _number(form, b"waitIndex", V2ErrorCode.INDEX_NOT_A_NUMBER)
    recursive = _flag(form, b"recursive")
    _flag(form, b"sorted")  # Our lists are always sorted.
    wait = _flag(form, b"wait")
    directory = _flag(form, b"dir")
    linearizable = _flag(form, b"quorum")
    stream = _flag(form, b"stream")
    if wait and method != "GET":
        raise V2Error(V2ErrorCode.INVALID_FIELD, b'"wait" can only be used with GET requests')
    previous_value = form.get(b"prevValue")
    if previous_value == b"":
        raise V2Error(V2ErrorCode.PREVIOUS_VALUE_REQUIRED, b'"prevValue" cannot be empty')
    omit_nodes = _flag(form, b"noValueOnSuccess")
    ttl_s = _number(form, b"ttl", V2ErrorCode.TTL_NOT_A_NUMBER) if form.get(b"ttl") else None
    must_exist = _flag(form, b"prevExist", b"invalid value for prevExist") if b"prevExist" in form else None
    refresh = _flag(form, b"refresh", b"invalid value for refresh")
    value = form.get(b"value", b"")
    if refresh and value:
        raise V2Error(V2ErrorCode.VALUE_ON_REFRESH, b"A value was provided on a refresh")
    if refresh and ttl_s is None:
        raise V2Error(V2ErrorCode.TTL_REQUIRED_ON_REFRESH, b"No TTL value set")
    if wait:
        return V2Request(V2Wait(path, recursive, wait_index, stream), linearizable=False, omit_nodes=False)
    if method in ("GET", "HEAD"):
        return V2Request(V2Read(path, recursive, now_ns), linearizable, False)
    has_condition = bool(previous_index or previous_value)
    command = V2Command(
        _action(method, has_condition=has_condition, must_exist=must_exist),
        path,
        value,
        directory,
        recursive,
        previous_value or b"",
        previous_index,
        _expires_ns(ttl_s, now_ns),
        refresh,
        now_ns,
    )
    return V2Request(command, linearizable=True, omit_nodes=omit_nodes and method != "DELETE")


def _action(method: str, *, has_condition: bool, must_exist: bool | None) -> V2Action:
    if method == "DELETE":
        return V2Action.COMPARE_AND_DELETE if has_condition else V2Action.DELETE
    if method == "POST":
        return V2Action.CREATE_IN_ORDER
    if must_exist is False:
        return V2Action.CREATE
    if has_condition:
        return V2Action.COMPARE_AND_SWAP
    return V2Action.UPDATE if must_exist else V2Action.SET


def _expires_ns(ttl_s: int | None, now_ns: int) -> int:
    """Return the time of expiry. Etcd's sum has 64 bits, so a very large time to live can give an earlier time."""
    if ttl_s is None:
        return 0
    return max(1, (now_ns + ttl_s * _SECOND_NS + (1 << 63)) % (1 << 64) - (1 << 63))


def parse_form(data: bytes) -> Form:
    """Return the parameters of a query or form; the first value of each counts.

    Raises:
        V2Error: the form is invalid.
    """
    form: Form = {}
    if data.count(b"&") >= PARAMETERS_MAX:
        raise V2Error(V2ErrorCode.INVALID_FORM, b"more than %d parameters" % PARAMETERS_MAX)
    for pair in data.split(b"&"):
        if b";" in pair:
            raise V2Error(V2ErrorCode.INVALID_FORM, b"invalid semicolon separator in query")
        if pair:
            name, _, value = pair.partition(b"=")
            form.setdefault(_unquoted(name), _unquoted(value))
    return form


def _unquoted(data: bytes) -> bytes:
    if b"%" not in data:
        return data.replace(b"+", b" ")
    # `urllib` has a loop in Python over the escapes, which takes 0.3 s for one request.
    escaped = data.replace(b"+", b" ").replace(b"\\", b"\\\\").replace(b"%", b"\\x")
    try:
        return escaped.decode("unicode_escape").encode("latin-1")
    except UnicodeDecodeError:
        bad = _BAD_ESCAPE.search(data)
        assert bad is not None, "nothing else fails"
        raise V2Error(V2ErrorCode.INVALID_FORM, b'invalid URL escape "%b"' % bad.group()) from None


def _flag(form: Form, name: bytes, cause: bytes = b"") -> bool:
    value = form.get(name)
    if value is None:
        return False
    if value not in _TRUE and value not in _FALSE:
        raise V2Error(V2ErrorCode.INVALID_FIELD, cause or b'invalid value for "%b"' % name)
    return value in _TRUE


def _number(form: Form, name: bytes, code: V2ErrorCode) -> int:
    value = form.get(name)
    if value is None:
        return 0
    digits = value.lstrip(b"0") or b"0"
    # `int` accepts more than etcd: signs, spaces and underscores.
    if not value.isdigit() or len(digits) > _U64_DIGITS or int(digits) > _U64_MAX:
        raise V2Error(code, b'invalid value for "%b"' % name)
    return int(digits)
