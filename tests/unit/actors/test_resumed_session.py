"""OpenSSL does not look at the dates of a certificate when a client resumes its session."""

import pytest

from actors.tls.contexts import CertificateRefused, check_names
from config.tls import TlsConfig


def test_certificate_that_has_expired_since_its_first_handshake_is_refused() -> None:
    check_names(TlsConfig(), {"notAfter": "Jan  1 00:00:00 2999 GMT"})
    with pytest.raises(CertificateRefused, match="has expired"):
        check_names(TlsConfig(), {"notAfter": "Jan  1 00:00:00 2020 GMT"})
