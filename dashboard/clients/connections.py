"""The connections and watchers of all members, as the members list them."""

import asyncio
from typing import Any

import psutil

from actd import ActdError, AsyncClient, Member, RequestRefused
from actd.metrics import last_addresses
from actd.usage import clients
from dashboard.keys.text import range_text
from dashboard.logins import Login


def own_addresses() -> list[str]:
    """Return the addresses of the dashboard's connections, as members see them. A name could be anybody's."""
    found = [connection.laddr for connection in psutil.Process().net_connections("tcp") if connection.raddr]
    hosts = [(ip.removeprefix("::ffff:"), port) for ip, port in (*found, *last_addresses)]  # grpcio uses IPv6 sockets
    return [f"[{host}]:{port}" if ":" in host else f"{host}:{port}" for host, port in hosts]


async def list_members(login: Login) -> list[dict[str, Any]]:
    """Return the lists of each member; `error` says why they are missing.

    Raises:
        RequestRefused: the user is not root, or the server is etcd.
    """
    members = await login.members()
    return list(await asyncio.gather(*map(_list_member, members, members.values(), strict=True)))


async def _list_member(member: Member, client: AsyncClient | None) -> dict[str, Any]:
    missing = {"name": member.name, "connections": [], "watchers": [], "error": "does not answer"}
    if client is None:
        return missing
    try:
        found = await clients(client)
    except RequestRefused:
        raise
    except ActdError:
        return missing
    watchers = [
        one.model_dump() | {"range": range_text(bytes.fromhex(one.key), bytes.fromhex(one.range_end))}
        for one in found.watchers
    ]
    return {"name": member.name, "connections": [one.model_dump() for one in found.connections], "watchers": watchers}
