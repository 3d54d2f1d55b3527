"""Refuses revoked certificates by their serial numbers, as etcd does.

OpenSSL's own check is not used, because it refuses every certificate when a list is past its date, or when a CA has no
list. A job that has failed to renew the list would lock out all clients and members.
"""

import math
import time
from typing import Final

import structlog

from actors.runtime.actor_metrics import ActorMetrics
from actors.tls.certificate_and_crl_loading import RevocationLists, load_revocation_lists
from actors.tls.certificate_names import Certificate, CertificateRefused
from actors.tls.certificate_reload import Reloaded

WARNING_INTERVAL_S: Final = 3600.0


class Revocations:
    """The revocation lists of one port, read again when their file changes.

    Args:
        crl_file: the file; if it is empty, no certificate is revoked.
        metrics: counts reloads, and shows the date of the lists.
        listener: the name of the port, for the log and the metric.

    Raises:
        ConfigError: the file cannot be used.
    """

    def __init__(self, crl_file: str, metrics: ActorMetrics, listener: str) -> None:
        self._file = crl_file
        self._metrics = metrics
        self._listener = listener
        self._warned_at = -math.inf
        self._lists = Reloaded(self._load, (crl_file,), metrics.count, listener) if crl_file else None

    def _load(self) -> RevocationLists:
        lists = load_revocation_lists(self._file)
        gauge = f'actd_tls_crl_next_update_timestamp_seconds{{listener="{self._listener}"}}'
        self._metrics.gauge(gauge, lists.next_update_s)
        self._warn_if_outdated(lists)
        return lists

    def _warn_if_outdated(self, lists: RevocationLists) -> None:
        now = time.time()
        if now > lists.next_update_s and now >= self._warned_at + WARNING_INTERVAL_S:
            self._warned_at = now
            reason = "the revocation list is past its date and stays in use; replace it with a new one"
            structlog.get_logger().warning("crl_expired", listener=self._listener, file=self._file, reason=reason)

    def check(self, certificate: Certificate) -> None:
        """Raise `CertificateRefused` if a list has the serial number of a certificate."""
        if self._lists is None:
            return
        lists = self._lists.current()
        self._warn_if_outdated(lists)
        if int(certificate["serialNumber"], 16) in lists.serials:
            raise CertificateRefused(f"certificate revoked: serial {certificate['serialNumber']}", "bad_certificate")
