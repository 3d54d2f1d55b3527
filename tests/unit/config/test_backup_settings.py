"""Wrong settings of the backup end the start with one line that repeats no secret."""

import re
import tomllib
from pathlib import Path

import pyrage
import pytest
from node_plans import planned

from commands.init import backup_flags
from config.backup import BackupConfig
from config.flags.sources import read_settings
from protocol.errors import ConfigError

KEY = pyrage.x25519.Identity.generate()
URL = "--backup-url=s3://bucket"


@pytest.mark.parametrize(
    ("flags", "text"),
    [
        (["--backup-url=s3://id:SECRET@bucket"], "--backup-url: a backup URL has no credentials"),
        (["--backup-url=s3://id:SECRET/x@bucket"], "--backup-url: a backup URL has no credentials"),
        (["--backup-url=az://bucket?sig=SECRET"], "--backup-url: a backup URL has no credentials"),
        (["--backup-url=/var/backup"], "--backup-url: is no backup URL"),
        (["--backup-keep=7d"], "--backup-keep: there is no backup"),
        ([URL, "--backup-keep=0d"], "--backup-keep: must be a time"),
        ([URL, "--backup-keep=6m"], "--backup-keep: m could be minutes or months"),
        ([URL, "--backup-verify-every=daily"], "--backup-verify-every: must be a time"),
        ([URL, f"--backup-recipients={KEY}"], "--backup-recipients: number 1 is no public key"),
        ([URL, f"--backup-identity-file={KEY}"], "--backup-identity-file: is a private key"),
        ([URL, f"--backup-recipients={KEY.to_public()}", "--backup-verify-every=1d"], "needs --backup-identity-file"),
    ],
)
def test_a_wrong_flag_is_named(flags: list[str], text: str) -> None:
    with pytest.raises(ConfigError, match=text) as refused:
        planned(*flags)
    assert "SECRET" not in str(refused.value)


@pytest.mark.parametrize(
    ("flags", "variables"),
    [
        ([URL, "--backup-recipients="], {}),
        ([URL, "--backup-keep="], {}),
        ([URL, "--backup-recipients=,"], {}),
        ([URL], {"ACTD_BACKUP_RECIPIENTS": ""}),
        (["--config-file=file"], {}),
    ],
)
def test_a_missing_value_does_not_mean_the_default(flags: list[str], variables: dict[str, str]) -> None:
    with pytest.raises(ConfigError, match=r"(?i)backup.(recipients|keep): is empty"):
        read_settings(flags, variables, lambda _path: "backup-url: s3://bucket\nbackup-recipients:")


@pytest.mark.parametrize(
    "text",
    [
        "--backup-recipients: k",
        "backup: {keep: 1}",
        "a: {recipients: k}",
        "peer-transport-security: {backup-keep: 1d}",
    ],
)
def test_a_misplaced_key_of_the_backup_is_not_passed_over(text: str) -> None:
    with pytest.raises(ConfigError, match="is no setting of the backup"):
        read_settings(["--config-file=file"], {}, lambda _path: f"backup-url: s3://bucket\n{text}")


def test_init_refuses_a_wrong_url_before_it_writes_it() -> None:
    with pytest.raises(ConfigError, match=r"^--backup-url: a backup URL has no credentials"):
        backup_flags("s3://id:SECRET@bucket", "")


def test_the_section_of_the_page_is_valid() -> None:
    page = (Path(__file__).parents[3] / "docs/backup.md").read_text()
    config = BackupConfig(**tomllib.loads(re.findall(r"(?s)```toml\n(.*?)```", page)[0])["backup"])
    assert (config.keep_ms, config.verify_every_ms) == (30 * 86_400_000, 86_400_000)


@pytest.mark.parametrize("flag", [URL, "--config-file=file"])
@pytest.mark.parametrize("variable", ["ETCD_BACKUP_RECIPIENTS", "ACTD_BACKUP_RECIPIENT", "ETCD_BACKUP_KEEP"])
def test_a_variable_that_is_meant_for_the_backup_is_not_passed_over(flag: str, variable: str) -> None:
    of_others = {"ETCD_BACKUP_SERVICE_HOST": "10.0.0.1", "ETCD_BACKUP_DIR": "/var", "ACTD_BACKUP_URL": "s3://bucket"}
    assert read_settings([flag], of_others, lambda _path: "backup-url: s3://bucket").given["backup-url"]
    with pytest.raises(ConfigError, match=f"^{variable}: would be ignored"):
        read_settings([flag], {variable: "1"}, lambda _path: "backup-url: s3://bucket")
