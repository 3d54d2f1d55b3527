"""Catches up after a start of raft or the applier (`Watermark`), and tells when the node is ready for clients."""

from collections.abc import Callable
from functools import partial
from typing import Final

from actors.gateway.core.credentials import NO_CREDENTIALS
from actors.gateway.core.methods import AtLearner, RequiredAccess, internal
from actors.gateway.core.router import Core
from actors.gateway.services.cluster import ClusterService
from actors.runtime.scheduler import TurnHook
from protocol.errors import ErrorCode
from protocol.messages.lifecycle import ActorStarted

_CATCH_UP: Final = internal("catch up", None, RequiredAccess.NOTHING, AtLearner.ALWAYS)


class Readiness:
    """Requests a linearizable member list until one is answered: then both the store and the role are current."""

    def __init__(self, core: Core, cluster: ClusterService) -> None:
        self.on_ready: Callable[[], None] | None = None
        """Called once, when the node has caught up, votes if it is meant to, and has published its client URLs."""
        self._core = core
        self._restarts = 0
        self._is_asking = False
        self._hook = TurnHook(core.scheduler, self._advance, adds_calls=True)
        self._hook.plan()
        core.serve_steps(_CATCH_UP, cluster.list_linearizably)
        core.on_restart.append(self._on_restart)

    def _on_restart(self, _message: ActorStarted) -> None:
        self._restarts += 1
        self._is_asking = False
        self._hook.plan()

    def _advance(self) -> bool:
        core = self._core
        if not core.watermark.is_caught_up:
            if not self._is_asking:
                self._is_asking = True
                core.request(_CATCH_UP, b"", NO_CREDENTIALS, partial(self._on_answer, self._restarts))
            return True
        if self.on_ready is not None and not core.is_joining and self._is_published():
            on_ready, self.on_ready = self.on_ready, None
            on_ready()
        return self.on_ready is not None

    def _on_answer(self, restarts: int, code: int, _body: bytes) -> None:
        if restarts != self._restarts:
            return  # the answer may be that of the previous store
        self._is_asking = False
        if not code:
            self._core.on_caught_up()
        elif code == ErrorCode.TIMEOUT:
            # There may be no quorum. Streams end instead of waiting, so that clients can try another member.
            self._core.streams.end_all(ErrorCode.TIMEOUT)

    def _is_published(self) -> bool:
        """Return whether there is a leader, and the member table has this node's name and client URLs."""
        core, identity = self._core, self._core.identity
        wanted = (identity.member, identity.name, identity.client_urls)
        published = any((view.member, view.name, view.client_urls) == wanted for view in core.members)
        return core.has_leader() and (published or not identity.client_urls)
