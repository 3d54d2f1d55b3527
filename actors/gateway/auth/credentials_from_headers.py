"""The credentials of a request, before they are verified, and the header fields that carry them."""

from collections.abc import Callable
from typing import Final, NamedTuple

_BEARER: Final = "Bearer "


class Credentials(NamedTuple):
    """A token, or the common name of a verified client certificate; the token is used if there are both."""

    token: str = ""
    common_name: str = ""
    has_caught_up: bool = False
    """Whether this node has caught up since the request arrived; then an unknown token is an invalid one."""
    is_node: bool = False
    """Whether the node makes the request itself, for example for a health check. It has no permission at all."""


NO_CREDENTIALS: Final = Credentials()
NODE_CREDENTIALS: Final = Credentials(is_node=True)


def read_credentials(field: Callable[[bytes], bytes | None], common_name: str = "") -> Credentials:
    """Return the credentials in a request's header.

    Args:
        field: returns the first value of a header field, or None.
        common_name: of the connection's verified client certificate. It is ignored if the request comes through a JSON
            gateway, because the certificate is that gateway's (etcd-semantics, rule 64).
    """
    token = field(b"token")
    if token is None:
        token = field(b"authorization")
    name = common_name if field(b"grpcgateway-accept") is None else ""
    if token is None:
        return Credentials(common_name=name) if name else NO_CREDENTIALS
    return Credentials(token.decode("utf-8", "replace").removeprefix(_BEARER), name)
