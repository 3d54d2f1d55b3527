"""Combines flags, environment variables and the configuration file, with etcd's rules of precedence.

A configuration file replaces everything else. Without one, a flag takes precedence over its variable, and a variable
over the default. The environment and the function that reads files are arguments.

Invariant: every given value is either in the settings, mentioned in a warning, or refused.
"""

from collections.abc import Callable, Mapping, Sequence

from config.flags.command_line import check_value, read_command_line
from config.flags.environment_variables import CONFIG_FILE_VARIABLE, read_variables
from config.flags.flag_definition import Flag
from config.flags.flag_table import FLAGS
from config.flags.given_values import Settings
from config.flags.yaml_file import read_config_file
from protocol.errors import ConfigError


def read_settings(
    arguments: Sequence[str], environment: Mapping[str, str], read_text: Callable[[str], str]
) -> Settings:
    """Return the settings of a node.

    Args:
        arguments: the command line without the program name.
        environment: the environment variables.
        read_text: returns the content of a file, or raises OSError.

    Raises:
        CommandLineError: the command line is invalid.
        HelpRequested: the command line asks for help.
        ConfigError: a variable or the file is invalid.
    """
    command_line = read_command_line(arguments, FLAGS)
    path = command_line.get("config-file") or environment.get(CONFIG_FILE_VARIABLE, "")
    return _from_file(path, read_text) if path else _from_command_line(command_line, environment)


def _from_command_line(command_line: Mapping[str, str], environment: Mapping[str, str]) -> Settings:
    settings = Settings()
    for name, value in command_line.items():
        settings.take(FLAGS[name], value, f"--{name}")
    for name, value in read_variables(environment, FLAGS, settings.warn).items():
        key = FLAGS[name].environment
        if name in command_line:
            settings.warn("environment variable is overridden by its flag", variable=key, flag=f"--{name}")
        else:
            _check(FLAGS[name], value, key)
            settings.take(FLAGS[name], value, key)
    return settings


def _from_file(path: str, read_text: Callable[[str], str]) -> Settings:
    try:
        text = read_text(path)
    except (OSError, UnicodeDecodeError) as error:
        raise ConfigError(f"{path}: cannot be read: {getattr(error, 'strerror', None) or error}") from error
    content = read_config_file(path, text, FLAGS)
    settings = Settings()
    settings.warn("the configuration file is used instead of all other flags and variables", path=path)
    for key in content.unknown:
        settings.warn("unrecognized key of the configuration file", path=path, key=key)
    for name, value in content.values.items():
        where = f"{path}: {name}"
        _check(FLAGS[name], value, where)
        settings.take(FLAGS[name], value, where)
    return settings


def _check(flag: Flag, value: str, where: str) -> None:
    try:
        check_value(flag, value)
    except ValueError as error:
        raise ConfigError(f'invalid value "{value}" for {where}: {error}') from None
