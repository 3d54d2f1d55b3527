"""The exception with which tests imitate a bug of actd."""


class InjectedError(Exception):
    """The only internal error that does not fail a test."""
