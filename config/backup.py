"""The section `[backup]`. No error repeats a URL or a recipient, because a wrong one can have a secret in it."""

import re
from contextlib import suppress
from pathlib import Path
from typing import Final, Self

from pydantic import BaseModel, ConfigDict, Field, field_validator, model_validator

from protocol.durations import duration_s

RECIPIENTS_MAX: Final = 200
_TIME_S_MAX: Final = 10**12


def url_problem(url: str) -> str:
    """Return why `url` names no place for a backup; empty if it does."""
    if re.search(r"://[^/]*@|\?|(?i:key|signature)=", url) or re.match(r"(s3|gs|az)://[^/]*:", url):
        return "a backup URL has no credentials or options; set them in the cloud's environment variables"
    if re.match(r"file:///|(s3|gs|az)://\w", url):
        return ""
    return "is no backup URL; give s3://BUCKET/PREFIX, gs://..., az://... or file:///DIRECTORY"


def _milliseconds(text: str) -> int:
    with suppress(ValueError):
        if 1 <= (seconds := duration_s(text)) <= _TIME_S_MAX:
            return round(1000 * seconds)
    raise ValueError("must be a time such as 30d, in s, m, h, d or w")


class BackupConfig(BaseModel):
    """Continuous backup, the same on every member. Without this section there is none."""

    model_config = ConfigDict(frozen=True, extra="forbid", hide_input_in_errors=True)

    url: str = Field(description="`s3://BUCKET/PREFIX`, `gs://…`, `az://…` or `file:///DIRECTORY`")
    keep: str = Field("30d", description="for how long every moment stays restorable")
    interval: str = Field("1s", description="time between two uploads of the log, which a disaster can lose")
    recipients: tuple[str, ...] = Field((), description="public keys of age, for which the files are encrypted")
    verify_every: str = Field("", description="interval at which the leader restores the backup; empty: never")
    identity_file: str = Field("", description="a recipient's private key; for `verify_every` and `restore_at_start`")
    restore_at_start: bool = Field(False, description="a node without data and without a cluster restores the backup")

    @field_validator("url")
    @classmethod
    def _known(cls, value: str) -> str:
        if problem := url_problem(value):
            raise ValueError(problem)
        return value

    @field_validator("keep")
    @classmethod
    def _time(cls, value: str) -> str:
        _milliseconds(value)
        if value.endswith("m"):  # "6m" for six months would delete all but the last minutes
            raise ValueError("m could be minutes or months; give the time in s, h, d or w")
        return value

    @field_validator("interval")
    @classmethod
    def _short_time(cls, value: str) -> str:
        if _milliseconds(value) > _milliseconds("1h"):
            raise ValueError("must be an hour at most")
        return value

    @field_validator("verify_every")
    @classmethod
    def _time_or_never(cls, value: str) -> str:
        if value:
            _milliseconds(value)
        return value

    @field_validator("recipients")
    @classmethod
    def _public_keys(cls, value: tuple[str, ...]) -> tuple[str, ...]:
        import pyrage  # only nodes with a backup load it

        if len(value) > RECIPIENTS_MAX:
            raise ValueError(f"give {RECIPIENTS_MAX} at most")
        for number, recipient in enumerate(value, 1):
            try:
                pyrage.x25519.Recipient.from_str(recipient)
            except pyrage.RecipientError:
                raise ValueError(f"number {number} is no public key of age; `age-keygen` prints one: age1...") from None
        return value

    @field_validator("identity_file")
    @classmethod
    def _is_path(cls, value: str) -> str:
        """One that cannot be read keeps no member from serving: only what reads the backup fails, and says so."""
        if "AGE-SECRET-KEY-" in value:
            raise ValueError("is a private key; give the file that `age-keygen` wrote")
        return value and str(Path(value).absolute())

    @model_validator(mode="after")
    def _relations(self) -> Self:
        for name in ("verify_every", "restore_at_start"):
            if getattr(self, name) and self.recipients and not self.identity_file:
                raise ValueError(f"{name} needs identity_file, because the backup is encrypted")
        return self

    @property
    def labels(self) -> dict[str, str]:
        """The settings that must be equal on all members, as the fields of `BackupSettings`."""
        times = {"keep": self.keep, "interval": self.interval, "restore_at_start": str(self.restore_at_start).lower()}
        return {"url": self.url, "recipients": ",".join(sorted(self.recipients)), **times}

    @property
    def keep_ms(self) -> int:
        return _milliseconds(self.keep)

    @property
    def interval_ms(self) -> int:
        return _milliseconds(self.interval)

    @property
    def verify_every_ms(self) -> int | None:
        return _milliseconds(self.verify_every) if self.verify_every else None
