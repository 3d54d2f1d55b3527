"""Cache settings: a caching proxy whose settings change on all machines at once, without a restart.

    python examples/cache_settings.py http://127.0.0.1:8000 --port 8080
    etcdctl put cache/ttl_s 60

Each put empties the caches, also one with the same value. An invalid value is logged, and the last valid settings
remain. Only pages that are the same for all visitors are stored.
"""

import argparse
import contextlib
import signal
import sys
import threading
import time
import urllib.error
import urllib.request
from collections import OrderedDict
from collections.abc import Callable
from dataclasses import dataclass
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

from pydantic import Field
from pydantic_settings import BaseSettings

from actd import Client
from actd.settings import LiveSettings


class Settings(BaseSettings):
    """The settings of all caches."""

    ttl_s: float = Field(default=10, ge=0)
    """Time for which a page is stored."""
    max_pages: int = Field(default=1000, ge=0)


@dataclass(frozen=True)
class Page:
    """A response of the server behind the proxy."""

    status: int
    content_type: str
    body: bytes
    is_public: bool
    """Whether other visitors get the same page."""


class PageCache:
    """The pages that were used last, by path. Several threads can use it."""

    def __init__(self, client: Client) -> None:
        self.settings = LiveSettings(Settings, client, "cache/", on_change=self._forget)
        self._lock = threading.Lock()
        self._pages: OrderedDict[str, tuple[float, Page]] = OrderedDict()

    def _forget(self, _settings: Settings) -> None:
        with self._lock:
            self._pages = OrderedDict()

    def get(self, path: str, fetch: Callable[[str], Page]) -> tuple[Page, bool]:
        """Return a page and whether it was stored. Otherwise, `fetch` gets it."""
        with self._lock:
            pages = self._pages
            expires_at, page = pages.get(path, (0.0, None))
            if page is not None and time.monotonic() < expires_at:
                pages.move_to_end(path)
                return page, True
        page = fetch(path)
        with self._lock:
            # If the settings have changed meanwhile, `pages` is no longer in use, so this page is not stored.
            if page.is_public:
                pages[path] = (time.monotonic() + self.settings.current.ttl_s, page)
            while len(pages) > self.settings.current.max_pages:
                pages.popitem(last=False)
        return page, False


def fetch_from(server: str) -> Callable[[str], Page]:
    """Return a function that gets the page of a path from `server`."""

    def fetch(path: str) -> Page:
        try:
            response = urllib.request.urlopen(server + path, timeout=30)  # noqa: S310 - the user chooses the server
        except urllib.error.HTTPError as error:
            response = error
        except OSError as error:
            return Page(502, "text/plain", f"{server} does not answer: {error}".encode(), is_public=False)
        with response:
            private = {"private", "no-store", "no-cache"} & set(response.headers.get("Cache-Control", "").split(", "))
            is_public = response.status == 200 and not private and "Set-Cookie" not in response.headers
            content_type = response.headers.get("Content-Type", "application/octet-stream")
            return Page(response.status, content_type, response.read(), is_public)

    return fetch


def handler(cache: PageCache, fetch: Callable[[str], Page]) -> type[BaseHTTPRequestHandler]:
    """Return the class that answers requests."""

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            if not self.path.startswith("/"):
                self.send_error(400)  # the URL would have another host
                return
            page, is_stored = cache.get(self.path, fetch)
            self.send_response(page.status)
            self.send_header("Content-Type", page.content_type)
            self.send_header("Content-Length", str(len(page.body)))
            self.send_header("X-Cache", "hit" if is_stored else "miss")
            self.end_headers()
            self.wfile.write(page.body)

    return Handler


def main() -> None:
    """Run the proxy until Ctrl-C."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("server", help="URL of the server, without a path")
    parser.add_argument("--port", type=int, default=8080)
    arguments = parser.parse_args()
    signal.signal(signal.SIGTERM, lambda *_: sys.exit())
    with Client() as client, contextlib.suppress(KeyboardInterrupt):
        pages = PageCache(client)
        with pages.settings:
            answer = handler(pages, fetch_from(arguments.server))
            ThreadingHTTPServer(("127.0.0.1", arguments.port), answer).serve_forever()


if __name__ == "__main__":
    main()
