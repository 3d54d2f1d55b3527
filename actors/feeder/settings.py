"""How a feeder reaches its source. The supervisor runs a feeder while its data directory has this file."""

from pathlib import Path
from typing import Final, Self

from actors.feeder.position import EtcdMember
from actors.supervisor.data_dir import FEEDER_DIR, FEEDER_SETTINGS
from protocol.documents.rpc import Document
from protocol.errors import ConfigError
from protocol.files import replace_file

ENDED_SETTINGS: Final = f"{FEEDER_DIR}/ended.json"
"""A copy that is made at the switch or the promotion, and outlasts the feeder."""


class TlsFiles(Document):
    """Absolute paths, or empty."""

    ca: str = ""
    cert: str = ""
    key: str = ""


class FeederSettings(Document):
    """The fields for etcd, or those for a backup."""

    cluster: int = 0
    learner: int = 0
    learner_url: str = ""
    members: tuple[EtcdMember, ...] = ()
    """Whom to ask first."""
    peer_tls: TlsFiles = TlsFiles()
    allowed_names: tuple[str, ...] = ()
    endpoints: tuple[str, ...] = ()
    client_tls: TlsFiles = TlsFiles()
    """These two only spare later commands their options."""

    url: str = ""
    identities: tuple[Path, ...] = ()

    earlier: tuple[str, ...] = ()
    """The `sources` of this member's earlier feeders: a unit can still have the first command."""

    @property
    def sources(self) -> tuple[str, ...]:
        return tuple(dict.fromkeys([*(self.endpoints or [self.url]), *self.earlier]))

    def succeeding(self, known: FeederSettings | None) -> Self:
        return self.model_copy(update={"earlier": known.sources if known else ()})

    def write(self, data_dir: Path, name: str = FEEDER_SETTINGS) -> None:
        replace_file(data_dir / name, self.model_dump_json(indent=2, exclude_defaults=True).encode(), 0o600)


def read_settings(data_dir: Path, name: str = FEEDER_SETTINGS) -> FeederSettings | None:
    """Return None if this member has no feeder. Raises `ConfigError` for a damaged file."""
    file = data_dir / name
    try:
        return FeederSettings.model_validate_json(file.read_bytes())
    except FileNotFoundError:
        return None
    except ValueError:
        raise ConfigError(f"{file}: is damaged; remove it, and repeat the command that has made the feeder") from None
