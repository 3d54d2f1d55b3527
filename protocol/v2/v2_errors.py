"""The errors of etcd's v2 API: numbers, texts and HTTP status."""

from enum import IntEnum
from typing import Final


class V2ErrorCode(IntEnum):
    """The `errorCode` of a response."""

    KEY_NOT_FOUND = 100
    COMPARE_FAILED = 101
    NOT_A_FILE = 102
    NOT_A_DIRECTORY = 104
    KEY_EXISTS = 105
    ROOT_IS_READ_ONLY = 107
    DIRECTORY_NOT_EMPTY = 108
    UNAUTHORIZED = 110
    PREVIOUS_VALUE_REQUIRED = 201
    TTL_NOT_A_NUMBER = 202
    INDEX_NOT_A_NUMBER = 203
    INVALID_FIELD = 209
    INVALID_FORM = 210
    VALUE_ON_REFRESH = 211
    TTL_REQUIRED_ON_REFRESH = 212
    RAFT_INTERNAL_ERROR = 300
    DURING_ELECTION = 301
    HISTORY_CLEARED = 401


ERROR_TEXTS: Final = {
    V2ErrorCode.KEY_NOT_FOUND: "Key not found",
    V2ErrorCode.COMPARE_FAILED: "Compare failed",
    V2ErrorCode.NOT_A_FILE: "Not a file",
    V2ErrorCode.NOT_A_DIRECTORY: "Not a directory",
    V2ErrorCode.KEY_EXISTS: "Key already exists",
    V2ErrorCode.ROOT_IS_READ_ONLY: "Root is read only",
    V2ErrorCode.DIRECTORY_NOT_EMPTY: "Directory not empty",
    V2ErrorCode.UNAUTHORIZED: "The request requires user authentication",
    V2ErrorCode.PREVIOUS_VALUE_REQUIRED: "PrevValue is Required in POST form",
    V2ErrorCode.TTL_NOT_A_NUMBER: "The given TTL in POST form is not a number",
    V2ErrorCode.INDEX_NOT_A_NUMBER: "The given index in POST form is not a number",
    V2ErrorCode.INVALID_FIELD: "Invalid field",
    V2ErrorCode.INVALID_FORM: "Invalid POST form",
    V2ErrorCode.VALUE_ON_REFRESH: "Value provided on refresh",
    V2ErrorCode.TTL_REQUIRED_ON_REFRESH: "A TTL must be provided on refresh",
    V2ErrorCode.RAFT_INTERNAL_ERROR: "Raft Internal Error",
    V2ErrorCode.DURING_ELECTION: "During Leader Election",
    V2ErrorCode.HISTORY_CLEARED: "The event in requested index is outdated and cleared",
}
_HTTP_STATUS: Final = {
    V2ErrorCode.KEY_NOT_FOUND: 404,
    V2ErrorCode.COMPARE_FAILED: 412,
    V2ErrorCode.NOT_A_FILE: 403,
    V2ErrorCode.KEY_EXISTS: 412,
    V2ErrorCode.DIRECTORY_NOT_EMPTY: 403,
    V2ErrorCode.UNAUTHORIZED: 401,
    V2ErrorCode.RAFT_INTERNAL_ERROR: 500,
    V2ErrorCode.DURING_ELECTION: 500,
}


class V2Error(Exception):
    """A v2 request that is refused. `cause` is the path or the condition that failed, or b""."""

    def __init__(self, code: V2ErrorCode, cause: bytes) -> None:
        super().__init__(code, cause)
        self.code = code
        self.cause = cause

    @property
    def http_status(self) -> int:
        """The status of the HTTP response."""
        return _HTTP_STATUS.get(self.code, 400)
