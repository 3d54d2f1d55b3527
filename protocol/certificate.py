"""Loads the certificate of one end of a TLS connection, for the client, the members and the commands."""

import os
import ssl

File = str | os.PathLike[str]


def load_certificate(context: ssl.SSLContext, cert: File, key: File | None = None) -> None:
    """Give `context` a chain and its key, which can be in the same file, and can be renewed meanwhile.

    Raises:
        OSError: a file is unreadable, or the key is encrypted or not that of the certificate.
    """
    try:
        context.load_cert_chain(cert, key, password="")  # without it, OpenSSL asks at the terminal
    except ssl.SSLError:  # OpenSSL opens even a common file twice, and a renewal can come in between
        context.load_cert_chain(cert, key, password="")
