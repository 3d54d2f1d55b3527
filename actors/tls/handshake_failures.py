"""The reasons of failed TLS handshakes, for counters and the log."""

import ssl
from typing import Final

from actors.tls.certificate_names import CertificateRefused
from protocol.errors import ConfigError

_NO_TLS: Final = frozenset({"WRONG_VERSION_NUMBER", "HTTP_REQUEST"})
"""OpenSSL's reasons if the other side sends plain text."""
WRONG_PURPOSE: Final = 26
SELF_SIGNED: Final = 18
_REMEDIES: Final = {
    WRONG_PURPOSE: "; issue it again with digitalSignature in keyUsage, and in extendedKeyUsage with clientAuth for a "
    "client, and both clientAuth and serverAuth for a member",
    SELF_SIGNED: ", or one with the subject of its CA; let a trusted CA issue it with a subject of its own",
}
"""By OpenSSL's code: what to do about certificates of which Go accepts some, so that they have worked with etcd."""


def reason_of(error: ssl.SSLError, other: str = "client") -> tuple[str, str]:
    """Return the label for the counter and the description for the log; `other` is the other side."""
    reason = error.reason or "UNKNOWN"
    if isinstance(error, ssl.SSLCertVerificationError):
        return "bad_certificate", error.verify_message + _REMEDIES.get(error.verify_code, "")
    label = "protocol"
    if reason == "PEER_DID_NOT_RETURN_A_CERTIFICATE":
        label = "no_certificate"
    elif "ALERT" in reason:
        label = f"{other}_sent_alert"
    return label, reason.replace("_", " ").lower()


def describe_failure(error: Exception) -> tuple[str, str]:
    """Return the same for any error of a handshake with another member."""
    if isinstance(error, CertificateRefused):
        return error.reason, str(error)
    if isinstance(error, ConfigError):
        return "own_files", str(error)
    if isinstance(error, ssl.SSLError):
        if error.reason in _NO_TLS:
            return "plain_text", "the other side does not use TLS: one of the peer URLs must be https instead of http"
        return reason_of(error, "member")
    if isinstance(error, ValueError):
        return "not_allowed", f"a name in the certificate is invalid: {error}"
    return ("timeout" if isinstance(error, TimeoutError) else "gone"), str(error)
