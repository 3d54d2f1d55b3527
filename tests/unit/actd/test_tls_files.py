"""The certificate files of a client."""

import ssl
from unittest import mock

from actd._tls import TlsFiles


def test_a_renewal_between_the_certificate_and_its_key_is_no_error() -> None:
    with mock.patch.object(ssl.SSLContext, "load_cert_chain", side_effect=[ssl.SSLError("key values mismatch"), None]):
        TlsFiles(cert="client.pem", key="client.pem").context()
