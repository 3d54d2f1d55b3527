"""Continuous load by ZeroMQ and gRPC clients, and a check of all acknowledged writes."""

import contextlib
import itertools
import threading
from collections.abc import Iterator
from typing import Protocol

import grpc
from clusters import Cluster, put_until_acknowledged, wait_until

from actd.errors import ActdError
from protocol.protobuf import rpc_pb2 as rpc

CALL_S = 3.0
PAUSE_S = 0.002
"""Pause between two calls of a client, so that the load leaves CPU time for the cluster."""
PAUSE_AFTER_FAILURE_S = 0.02
_loads = itertools.count(1)


class NotAnswered(Exception):
    """The call failed. A write may still have taken effect."""


class LoadClient(Protocol):
    """The interface of both clients."""

    def put(self, key: str, value: str) -> int:
        """Write a pair and return its revision; raise `NotAnswered` without success."""

    def get(self, key: str) -> tuple[str | None, int]:
        """Read linearizably; return the value and the store's revision."""

    def close(self) -> None:
        """Close the connection."""


class ZmqLoadClient:
    """The client library, connected to all nodes."""

    def __init__(self, cluster: Cluster, *names: str, timeout_s: float = CALL_S) -> None:
        self._client = cluster.client(*names, timeout_s=timeout_s)

    def put(self, key: str, value: str) -> int:
        try:
            return self._client.put(key, value).revision
        except ActdError as error:
            raise NotAnswered(str(error)) from error

    def get(self, key: str) -> tuple[str | None, int]:
        try:
            found = self._client.range(key)
        except ActdError as error:
            raise NotAnswered(str(error)) from error
        return (found.pairs[0].text if found.pairs else None), found.revision

    def close(self) -> None:
        self._client.close()


class GrpcLoadClient:
    """A gRPC client that uses the next node after each failure."""

    def __init__(self, cluster: Cluster, *names: str, timeout_s: float = CALL_S, first: int = 0) -> None:
        self._addresses = [cluster.client_address(name) for name in names or cluster.names]
        self._turns = itertools.cycle(self._addresses[first:] + self._addresses[:first])
        self._timeout_s = timeout_s
        self._channel = grpc.insecure_channel(next(self._turns))

    def _call(self, method: str, request: bytes) -> bytes:
        call = self._channel.unary_unary(f"/etcdserverpb.KV/{method}")
        try:
            answer: bytes = call(request, timeout=self._timeout_s)
        except grpc.RpcError as error:
            self._channel.close()
            self._channel = grpc.insecure_channel(next(self._turns))
            raise NotAnswered(str(error)) from error
        return answer

    def put(self, key: str, value: str) -> int:
        request = rpc.PutRequest(key=key.encode(), value=value.encode())
        return rpc.PutResponse.FromString(self._call("Put", request.SerializeToString())).header.revision

    def get(self, key: str) -> tuple[str | None, int]:
        request = rpc.RangeRequest(key=key.encode())
        found = rpc.RangeResponse.FromString(self._call("Range", request.SerializeToString()))
        return (found.kvs[0].value.decode() if found.kvs else None), found.header.revision

    def close(self) -> None:
        self._channel.close()


class Load:
    """Two writers and a reader for each protocol. Each key is written once."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._prefix = f"load-{next(_loads)}/"
        self._stop = threading.Event()
        self._lock = threading.Lock()
        self.acknowledged: dict[str, tuple[str, int]] = {}
        """Value and revision by key, in the order of the acknowledgements."""
        self._acknowledged = [0, 0]
        """Numbers of acknowledged writes by ZeroMQ and by gRPC."""
        self.attempted: dict[str, str] = {}
        self.reads = 0
        self.faults: list[str] = []
        """Descriptions of wrong results."""
        self._last: tuple[str, str, int] | None = None
        """The acknowledged write with the highest revision."""
        users: list[LoadClient] = [ZmqLoadClient(cluster), ZmqLoadClient(cluster), ZmqLoadClient(cluster)]
        users += [GrpcLoadClient(cluster, first=number) for number in range(3)]
        runs = (self._write, self._write, self._read) * 2
        self._threads = [
            threading.Thread(target=self._run, args=(run, user, number), name=f"load {number}")
            for number, (run, user) in enumerate(zip(runs, users, strict=True))
        ]

    def _run(self, work: type[Load] | object, user: LoadClient, number: int) -> None:
        assert callable(work), "`_write` or `_read`"
        try:
            for turn in itertools.count():
                if self._stop.is_set():
                    return
                try:
                    work(user, number, turn)
                    self._stop.wait(PAUSE_S)
                except NotAnswered:
                    self._stop.wait(PAUSE_AFTER_FAILURE_S)
        except BaseException as error:
            self.faults.append(f"client {number} failed: {error!r}")
            raise
        finally:
            user.close()

    def _write(self, user: LoadClient, number: int, turn: int) -> None:
        key, value = f"{self._prefix}{number}/{turn:06d}", f"{number} {turn}"
        self.attempted[key] = value
        with self._lock:
            floor = self._last[2] if self._last else 0
        revision = user.put(key, value)
        with self._lock:
            if revision <= floor:
                self.faults.append(f"{key}: revision {revision} is not above {floor}, which was acknowledged before")
            self.acknowledged[key] = (value, revision)
            self._acknowledged[isinstance(user, GrpcLoadClient)] += 1
            if self._last is None or revision > self._last[2]:
                self._last = (key, value, revision)

    def _read(self, user: LoadClient, number: int, _turn: int) -> None:
        """Read the latest acknowledged write and check its value and the revision."""
        with self._lock:
            last = self._last
        if last is None:
            return
        key, value, floor = last
        found, revision = user.get(key)
        if found != value or revision < floor:
            self.faults.append(f"reader {number}: {key} is {found!r} at {revision}, {value!r} was written at {floor}")
        self.reads += 1

    def await_more(self, count: int = 100, timeout_s: float = 60.0) -> None:
        """Wait for `count` more acknowledged writes, at least a tenth of them by each protocol."""
        before = self._count_by_protocol()

        def enough() -> bool:
            new = [now - then for now, then in zip(self._count_by_protocol(), before, strict=True)]
            return sum(new) >= count and min(new) >= count // 10

        wait_until(enough, timeout_s, f"{count} more acknowledged writes")

    def _count_by_protocol(self) -> tuple[int, int]:
        with self._lock:
            return self._acknowledged[0], self._acknowledged[1]

    @contextlib.contextmanager
    def running(self) -> Iterator[Load]:
        """Run the clients during the block."""
        for thread in self._threads:
            thread.start()
        try:
            yield self
        finally:
            self._stop.set()
            for thread in self._threads:
                thread.join(60)

    def check(self) -> None:
        """Check that every node has exactly the acknowledged writes, and that all nodes have the same hash."""
        cluster = self._cluster
        assert not self.faults, self.faults[:5]
        assert self.reads, "nothing was read"
        for name in cluster.names:
            cluster.await_serving(name)
        with cluster.client() as client:
            revision = put_until_acknowledged(client, "last", "word")
        assert revision > max(at for _, at in self.acknowledged.values())
        for name in cluster.names:
            with cluster.client(name) as client:
                pairs = client.get_prefix(self._prefix).pairs
            held = {pair.key.decode(): (pair.text, pair.mod_revision) for pair in pairs}
            wrong = {key: (pair, held.get(key)) for key, pair in self.acknowledged.items() if held.get(key) != pair}
            assert not wrong, f"{name} lost or changed {len(wrong)} of {len(self.acknowledged)}: {wrong}"
            invented = {key: pair for key, pair in held.items() if self.attempted.get(key) != pair[0]}
            assert not invented, f"{name} has pairs that were not written: {invented}"
        hashes = cluster.hashes(revision)
        assert len(set(hashes.values())) == 1, hashes
