"""The credentials of a request, before they are verified, and the header fields that carry them."""

from collections.abc import Callable
from typing import Final, NamedTuple

from actors.gateway.core.sharing import NODE, Holder

_BEARER: Final = "Bearer "


class Credentials(NamedTuple):
    """A token, or the common name of a verified client certificate; the token is used if there are both."""

    token: str = ""
    common_name: str = ""
    has_caught_up: bool = False
    """Whether this node has caught up since the request arrived; then an unknown token is an invalid one."""
    is_node: bool = False
    """Whether the node makes the request itself, for example for a health check. It has no permission at all."""
    holder: Holder = NODE
    """The connection for which the request counts in shared limits and queues."""
    auth_revision: int = 0
    """If `common_name` is the user of a password: the auth revision at which that was checked."""


NO_CREDENTIALS: Final = Credentials()
NODE_CREDENTIALS: Final = Credentials(is_node=True)


def read_credentials(
    field: Callable[[bytes], bytes | None], common_name: str = "", holder: Holder = NODE
) -> Credentials:
    """Return the credentials in a request's header.

    Args:
        field: returns the first value of a header field, or None.
        common_name: of the connection's verified client certificate. It is ignored if the request comes through a JSON
            gateway, because the certificate is that gateway's (etcd-semantics, rule 64).
        holder: the connection of the request.
    """
    token = field(b"token")
    if token is None:
        token = field(b"authorization")
    name = common_name if field(b"grpcgateway-accept") is None else ""
    text = "" if token is None else token.decode("utf-8", "replace").removeprefix(_BEARER)
    return Credentials(text, name, False, False, holder)
