"""A view, and its HTML: a frame without data, which the scripts in `static/` fill."""

from collections.abc import Sequence
from html import escape
from typing import Final, NamedTuple

from starlette.routing import Route


class View(NamedTuple):
    """One page of the dashboard.

    The page `/name` loads `static/name.js` and `static/name.css`. Its data comes from `routes`, below `/api/name`.
    """

    name: str
    title: str
    routes: Sequence[Route]


LOGIN: Final = View("login", "Log in", ())
_PAGE: Final = """<!doctype html>
<html lang="en">
<head>
<meta charset="utf-8">
<meta name="viewport" content="width=device-width">
<title>{title} · actd</title>
<link rel="icon" href="/static/icon.svg">
<link rel="stylesheet" href="/static/style.css">
<link rel="stylesheet" href="/static/{name}.css">
<link rel="modulepreload" href="/static/parts/element.js">
<link rel="modulepreload" href="/static/parts/server.js">
<link rel="modulepreload" href="/static/parts/format.js">
<script type="module" src="/static/parts/header.js"></script>
<script type="module" src="/static/{name}.js"></script>
</head>
<body>
<a class="skip" href="#view">Skip to content</a>
<header class="top">
<a class="brand" href="/">actd</a>
<nav aria-label="Views">{links}</nav>
<div id="cluster" class="cluster"></div>
</header>
<main id="view" class="{name}" tabindex="-1"></main>
<div id="notices" role="status" aria-live="polite"></div>
<noscript>The dashboard needs JavaScript.</noscript>
</body>
</html>
"""


def page(view: View, views: Sequence[View]) -> str:
    links = "".join(
        f'<a href="/{entry.name}"{" aria-current=page" if entry is view else ""}>{escape(entry.title)}</a>'
        for entry in views
    )
    return _PAGE.format(name=view.name, title=escape(view.title), links=links)
