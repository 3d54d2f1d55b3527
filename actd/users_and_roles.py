"""`client.auth`: users, roles and permissions.

Each method makes the call of the same name in `actd.calls.auth_calls`, with the same arguments, and returns
its result. All raise `RequestRefused` with etcd's error text.
"""

import inspect
from collections.abc import Awaitable, Callable, Coroutine
from typing import Any, Concatenate, ParamSpec, TypeVar

from actd.calls import Call, auth_calls

P = ParamSpec("P")
R = TypeVar("R")


def _blocking(make: Callable[P, Call[R]]) -> "Callable[Concatenate[Auth, P], R]":
    """Return the method that makes a call and waits for its result."""

    def method(self: "Auth", /, *arguments: P.args, **options: P.kwargs) -> R:
        result: R = self._call(make(*arguments, **options))
        return result

    _describe(method, make)
    return method


def _awaitable(make: Callable[P, Call[R]]) -> "Callable[Concatenate[AsyncAuth, P], Coroutine[Any, Any, R]]":
    """Return the coroutine method that makes a call."""

    async def method(self: "AsyncAuth", /, *arguments: P.args, **options: P.kwargs) -> R:
        result: R = await self._call(make(*arguments, **options))
        return result

    _describe(method, make)
    return method


def _describe(method: Callable[..., Any], make: Callable[..., Any]) -> None:
    """Let `help` show the name, the arguments and the docstring of `make`."""
    method.__name__, method.__doc__ = make.__name__, make.__doc__
    arguments = inspect.signature(make).parameters.values()
    own = inspect.Parameter("self", inspect.Parameter.POSITIONAL_ONLY)
    vars(method)["__signature__"] = inspect.Signature([own, *arguments])


class Auth:
    """The Auth service of a blocking client."""

    def __init__(self, call: Callable[[Call[Any]], Any]) -> None:
        self._call = call

    enable = _blocking(auth_calls.enable)
    disable = _blocking(auth_calls.disable)
    status = _blocking(auth_calls.status)
    user_add = _blocking(auth_calls.user_add)
    user_delete = _blocking(auth_calls.user_delete)
    user_roles = _blocking(auth_calls.user_roles)
    users = _blocking(auth_calls.users)
    user_change_password = _blocking(auth_calls.user_change_password)
    user_grant_role = _blocking(auth_calls.user_grant_role)
    user_revoke_role = _blocking(auth_calls.user_revoke_role)
    role_add = _blocking(auth_calls.role_add)
    role_delete = _blocking(auth_calls.role_delete)
    roles = _blocking(auth_calls.roles)
    role_permissions = _blocking(auth_calls.role_permissions)
    role_grant = _blocking(auth_calls.role_grant)
    role_grant_prefix = _blocking(auth_calls.role_grant_prefix)
    role_revoke = _blocking(auth_calls.role_revoke)


class AsyncAuth:
    """The Auth service of an asyncio client."""

    def __init__(self, call: Callable[[Call[Any]], Awaitable[Any]]) -> None:
        self._call = call

    enable = _awaitable(auth_calls.enable)
    disable = _awaitable(auth_calls.disable)
    status = _awaitable(auth_calls.status)
    user_add = _awaitable(auth_calls.user_add)
    user_delete = _awaitable(auth_calls.user_delete)
    user_roles = _awaitable(auth_calls.user_roles)
    users = _awaitable(auth_calls.users)
    user_change_password = _awaitable(auth_calls.user_change_password)
    user_grant_role = _awaitable(auth_calls.user_grant_role)
    user_revoke_role = _awaitable(auth_calls.user_revoke_role)
    role_add = _awaitable(auth_calls.role_add)
    role_delete = _awaitable(auth_calls.role_delete)
    roles = _awaitable(auth_calls.roles)
    role_permissions = _awaitable(auth_calls.role_permissions)
    role_grant = _awaitable(auth_calls.role_grant)
    role_grant_prefix = _awaitable(auth_calls.role_grant_prefix)
    role_revoke = _awaitable(auth_calls.role_revoke)
