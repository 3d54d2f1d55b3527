"""The table of views: the navigation of the dashboard, in this order."""

from typing import Final

from dashboard.clients import pages as clients_pages
from dashboard.health import pages as health_pages
from dashboard.keys import pages as keys_pages
from dashboard.raft import pages as raft_pages
from dashboard.view_definition import View

VIEWS: Final[tuple[View, ...]] = (raft_pages.VIEW, keys_pages.VIEW, clients_pages.VIEW, health_pages.VIEW)
