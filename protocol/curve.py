"""CURVE key files in the text format of zmq.auth's certificates.

Example: `metadata`, then `curve`, then `    public-key = "…"`. A `.key_secret` file also has `    secret-key = "…"`.
Each key is 40 characters of Z85.
"""

from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

from protocol.errors import ConfigError

KEY_CHARS: Final = 40
KEY_FILE_BYTES_MAX: Final = 4096
_Z85: Final = "0123456789abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ.-:+=^!/*?&<>()[]{}@%$#"


class KeyFile(NamedTuple):
    """The content of a key file."""

    public: bytes
    secret: bytes = b""
    """Empty in a public key file."""


def is_key(text: bytes) -> bool:
    """Return whether this is a public or secret CURVE key: 32 bytes in Z85."""
    with suppress(ValueError):
        digits = [_Z85.index(character) for character in text.decode("ascii")]
        groups = [digits[at : at + 5] for at in range(0, len(digits), 5)]
        return len(digits) == KEY_CHARS and all(_number(group) < 1 << 32 for group in groups)
    return False


def _number(digits: list[int]) -> int:
    number = 0
    for digit in digits:
        number = number * 85 + digit
    return number


def key_file_text(keys: KeyFile, *, secret: bool) -> bytes:
    """Return the content of a key file: `<name>.key` without the secret, `<name>.key_secret` with it."""
    warning = (
        "# The secret key of one node or client. Do not copy it elsewhere.\n"
        if secret
        else "# A public key. It may be shared.\n"
    )
    lines = [warning, "metadata\n", "curve\n"]
    lines += [f'    public-key = "{keys.public.decode()}"\n']
    lines += [f'    secret-key = "{keys.secret.decode()}"\n'] if secret else []
    return "".join(lines).encode()


def read_key_file(path: Path) -> KeyFile:
    """Return the content of a key file.

    Raises:
        ConfigError: the file cannot be read or contains no key; the message names the file.
    """
    try:
        with path.open("rb") as file:
            text = file.read(KEY_FILE_BYTES_MAX).decode()
    except (OSError, UnicodeDecodeError) as error:
        raise ConfigError(f"{path}: {getattr(error, 'strerror', None) or 'not a key file'}") from error
    values: dict[str, str] = {}
    for line in text.splitlines():
        name, separator, value = line.partition("=")
        if separator and not line.lstrip().startswith("#"):
            values[name.strip()] = value.strip().strip("\"'")
    public, secret = (values.get(name, "").encode() for name in ("public-key", "secret-key"))
    if not is_key(public) or (secret and not is_key(secret)):
        raise ConfigError(f"{path}: there is no CURVE key in it; create one with actd keygen curve")
    return KeyFile(public, secret)
