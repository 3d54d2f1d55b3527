"""The metrics and the warning about certificates that end."""

import asyncio
import time
from contextlib import closing
from pathlib import Path

import pytest
from structlog.testing import capture_logs

from actors.tls.expiry import AUTHORITIES_FILE, DAY_S, CertificateExpiry
from actors.tls.x509 import issue, make_ca, write_pair
from config.node import NodeConfig
from protocol.documents.status import MemberStatus


def expiry_of(directory: Path, days: float) -> CertificateExpiry:
    """The node has a certificate for `days`, and trusts a CA that has ended and one for 400 days."""
    ca, files = make_ca("new", 400), {key: directory / key for key in ("cert_file", "key_file", "trusted_ca_file")}
    files["trusted_ca_file"].write_bytes(make_ca("old", -1).certificate_pem + ca.certificate_pem)
    write_pair(issue(ca, "n1", ["127.0.0.1"], days, server=True), files["cert_file"], files["key_file"])
    security = {key: str(path) for key, path in files.items()}
    node = NodeConfig(name="n1", client="127.0.0.1:1", peer="127.0.0.1:2", zmq="", client_transport_security=security)
    return CertificateExpiry(node, directory)


def warned_files(expiry: CertificateExpiry) -> list[str]:
    with capture_logs() as logs, closing(asyncio.new_event_loop()) as loop:
        expiry.warn_daily(loop)
    return [Path(each["file"]).name for each in logs if each["event"] == "certificate_expires"]


@pytest.mark.parametrize(("days", "warned"), [(31, []), (29, ["cert_file"]), (-1, ["cert_file"])])
def test_own_certificate_has_a_metric_and_a_warning_30_days_ahead(tmp_path: Path, days: int, warned: list[str]) -> None:
    expiry = expiry_of(tmp_path, days)
    expiry.measure(status := MemberStatus())
    days_left = {
        (each.use, each.renews): round((each.expiry_time - time.time()) / DAY_S) for each in status.certificates
    }
    assert days_left == {("certificate", False): days, ("ca", False): 400}
    assert (status.is_renewal_overdue, warned_files(expiry)) == (False, warned)


@pytest.mark.parametrize(("days", "is_overdue"), [(1, False), (-1, True)])
def test_certificate_that_renews_itself_counts_only_when_overdue(tmp_path: Path, days: int, is_overdue: bool) -> None:
    (tmp_path / AUTHORITIES_FILE).touch()
    expiry = expiry_of(tmp_path, days)
    expiry.measure(status := MemberStatus())
    assert status.is_renewal_overdue == is_overdue
    assert warned_files(expiry) == []
