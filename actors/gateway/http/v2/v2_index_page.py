"""`/v2/index`: lets this server continue the indexes of another one, whose nodes `tools.import_v2` copies.

Etcd does not have this page.
"""

from starlette.responses import Response

from actors.gateway.http.v2.v2_page_helpers import PageError, PageRequest, json_page
from protocol.v2.v2_command import RAISED_INDEX_MAX, V2Action, V2Command


async def serve_index(request: PageRequest) -> Response:
    """Raise the index above the number in `{"above": ...}`. The response has the new index."""
    request.allow("PUT")
    await request.require_root()
    above = request.read_json().get("above")
    if type(above) is not int or not 0 <= above <= RAISED_INDEX_MAX:
        raise PageError(400, f"above: must be a number from 0 to {RAISED_INDEX_MAX}")
    raised = await request.change(V2Command(V2Action.RAISE_INDEX, previous_index=above))
    return json_page({"index": int.from_bytes(raised, "big")})
