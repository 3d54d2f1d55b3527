"""What the feeder and the commands on this machine ask of their member: feeds, and the feeder's last report.

No client port has these methods (`actors.gateway.transports.local`).
"""

from typing import Final

from actors.gateway.core.calls import Call
from actors.gateway.core.methods import AtLearner, RequiredAccess, internal, linearizable
from actors.gateway.core.router import Core
from protocol.commands import CommandKind, ReadKind
from protocol.documents.feeder import FeederReport
from protocol.documents.status import Feeder
from protocol.errors import ClientError, ErrorCode
from protocol.versions import V0_4

FEED: Final = internal("Feed", None, RequiredAccess.NOTHING, AtLearner.ALWAYS)
SOURCE: Final = internal("Source", linearizable(ReadKind.SOURCE), RequiredAccess.NOTHING, AtLearner.ALWAYS)
REPORT: Final = internal("Report", None, RequiredAccess.NOTHING, AtLearner.ALWAYS)
REPORT_MS_MAX: Final = 3000
"""An older report is that of a feeder that has ended or hangs."""


class SourceService:
    """Proposes feeds, and shows the feeder's report in the status."""

    def __init__(self, core: Core) -> None:
        self._core = core
        self._report, self._reported_at = b"", 0
        core.serve(FEED, self._feed)
        core.serve(REPORT, self._exchange_report)
        core.on_measure.append(self._measure)

    def _feed(self, call: Call) -> None:
        """Bypass the quota and the limit of requests: what the source has applied cannot be refused."""
        core = self._core
        if core.version < V0_4:
            raise ClientError(ErrorCode.CLUSTER_VERSION_TOO_OLD if core.watermark.is_caught_up else ErrorCode.NO_LEADER)
        core.open(call)
        core.writes.add(call, int(CommandKind.AS_NODE), bytes((CommandKind.FEED,)) + call.body)

    def _exchange_report(self, call: Call) -> None:
        """Keep the report in the request, if it has one, and answer with the last one."""
        if call.body:
            self._report, self._reported_at = call.body, self._core.scheduler.now
        self._core.calls.finish(call, 0, self._fresh_report())

    def _fresh_report(self) -> bytes:
        return self._report if self._core.scheduler.now - self._reported_at < REPORT_MS_MAX else b""

    def _measure(self) -> None:
        status = self._core.metrics.status
        status.is_following, status.feeder = self._core.is_following is True, None
        if fresh := self._fresh_report():
            report = FeederReport.model_validate_json(fresh)
            status.feeder = Feeder(lag_s=report.lag_s, problems=len(report.problems))
