"""What a view consists of."""

from collections.abc import Sequence
from typing import NamedTuple

from starlette.routing import Route


class View(NamedTuple):
    """One page of the dashboard.

    The page `/name` loads `static/name.js` and `static/name.css`. Its data comes from `routes`, below `/api/name`.
    """

    name: str
    title: str
    routes: Sequence[Route]
