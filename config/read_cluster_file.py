"""Reads `cluster.toml`. `config.setting_errors` has the texts for invalid settings."""

import tomllib
from pathlib import Path

from pydantic import ValidationError

from config.cluster_settings import ClusterConfig
from config.setting_errors import describe_with_key, errors_of
from protocol.errors import ConfigError


def load_config(path: Path) -> ClusterConfig:
    """Return the configuration in `path`.

    Raises:
        ConfigError: the file cannot be read, is not TOML, or has an invalid setting; the message names file and key.
    """
    try:
        table = tomllib.loads(path.read_text())
    except OSError as error:
        raise ConfigError(f"{path}: cannot be read: {error.strerror}") from error
    except (ValueError, RecursionError) as error:
        # tomllib raises its own error, but also ValueError for long numbers and RecursionError for deep nesting.
        raise ConfigError(f"{path}: not valid TOML: {error}") from error
    try:
        return ClusterConfig.model_validate(table)
    except ValidationError as error:
        raise ConfigError("\n".join(f"{path}: {describe_with_key(problem)}" for problem in errors_of(error))) from error
