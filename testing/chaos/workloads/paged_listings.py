"""Paged listings: reading a changing prefix page by page at one revision must equal reading it in one request."""

from collections.abc import Sequence
from typing import Final

from protocol.protobuf import rpc_pb2 as rpc
from testing.chaos.clients.recording import ChaosClient
from testing.chaos.clients.requests import delete, put, scan
from testing.chaos.verdict.call_records import Record
from testing.chaos.workloads.interface import first_faults

PREFIX: Final = "pages/"
KEYS: Final = 40
PAGE_PAIRS: Final = 7


class PagesWorkload:
    """Clients put and delete keys with one prefix."""

    name = "pages"

    def prepare(self, client: ChaosClient) -> None:
        """Do nothing: there are no keys at first."""

    def step(self, client: ChaosClient) -> None:
        """Put or delete a key, or list all keys in pages and then in one request."""
        key = f"{PREFIX}{client.rng.randrange(KEYS):03d}"
        choice = client.rng.random()
        if choice < 0.5:
            client.record(self.name, put(key, client.unique()))
        elif choice < 0.7:
            client.record(self.name, delete(key))
        else:
            self._list(client, client.unique())

    def _list(self, client: ChaosClient, listing: str) -> None:
        page = client.call(self.name, scan(PREFIX, limit=PAGE_PAIRS), rpc.RangeResponse, listing=listing)
        if page is None:
            return
        revision = page.header.revision
        while page.more:
            following = scan(PREFIX, revision=revision, limit=PAGE_PAIRS, after=page.kvs[-1].key)
            next_page = client.call(self.name, following, rpc.RangeResponse, listing=listing)
            if next_page is None:
                return
            page = next_page
        client.record(self.name, scan(PREFIX, revision=revision), listing=listing, whole=True)

    def conclude(self, client: ChaosClient) -> None:
        """List all keys."""
        self._list(client, client.unique())

    def check(self, records: Sequence[Record]) -> list[str]:
        """Check that the pages of a listing together equal the whole listing at that revision, with the same count."""
        faults: list[str] = []
        pages: dict[str, list[Record]] = {}
        for record in records:
            if "listing" in record.note:
                pages.setdefault(str(record.note["listing"]), []).append(record)
        for parts in pages.values():
            whole = parts[-1]
            if not whole.note.get("whole") or not isinstance(whole.response, rpc.RangeResponse):
                continue
            together = []
            for part in parts[:-1]:
                assert isinstance(part.response, rpc.RangeResponse), "a listing ends after a failed page"
                together += list(part.response.kvs)
            if together != list(whole.response.kvs):
                faults.append(f"pages return {[pair.key for pair in together]}, one request: {whole}")
            if whole.response.count != len(together):
                faults.append(f"{len(together)} pairs, but the count is {whole.response.count}: {whole}")
            keys = [pair.key for pair in together]
            if keys != sorted(set(keys)):
                faults.append(f"pages out of order: {keys}")
        return first_faults(self.name, faults)
