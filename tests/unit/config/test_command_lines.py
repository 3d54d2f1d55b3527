"""Every command line with which people start etcd starts a node, with a warning for each setting without effect."""

import re
import shlex
from collections.abc import Mapping

import pytest
from command_lines import FILES, SHELL, SHELL_WITH_PEER_TLS
from node_plans import planned, settings_of, warned

from config.flags.table import FLAGS, Flag, FlagSupport, Kind
from config.flags.translation import LogRotation, NodePlan
from protocol.errors import ConfigError

NOT_ENCRYPTED = "traffic is not encrypted"


def parts_of(line: str) -> tuple[list[str], Mapping[str, str]]:
    """Return the arguments and the variables in a line of a shell."""
    words = shlex.split(line.replace('{"maxsize":50}', "'{\"maxsize\":50}'"))
    begin = next(number for number, word in enumerate(words) if re.fullmatch(r"(/.*/)?etcd", word))
    return words[begin + 1 :], dict(word.split("=", 1) for word in words[:begin])


def started(line: str) -> tuple[NodePlan, str]:
    arguments, variables = parts_of(line)
    return planned(*arguments, environment=variables), warned(*arguments, environment=variables)


@pytest.mark.parametrize("name", SHELL)
def test_command_line_starts_node(name: str) -> None:
    """Every given flag is in effect or has a warning. Addresses without encryption have one warning together."""
    node, warnings = started(SHELL[name])
    settings = settings_of(*parts_of(SHELL[name]))
    for flag in settings.given:
        if FLAGS[flag].support is not FlagSupport.SUPPORTED and settings.is_non_default(flag):
            assert settings.source(flag) in warnings
    exposed = [address for _, address in node.node.plain_text_listeners()]
    assert warnings.count(NOT_ENCRYPTED) == bool(exposed)
    assert all(address.text in warnings for address in exposed)


@pytest.mark.parametrize("name", SHELL_WITH_PEER_TLS)
def test_command_line_with_tls_between_members_starts_node(name: str) -> None:
    _, warnings = started(SHELL_WITH_PEER_TLS[name])
    assert "'flag': '--peer-" not in warnings
    assert NOT_ENCRYPTED not in warnings


@pytest.mark.parametrize("name", FILES)
def test_configuration_file_starts_node(name: str) -> None:
    """Keys without a value have no effect."""
    made = planned("--config-file=f", files={"f": FILES[name]})
    assert made.founding.member_id(made.node.name)
    warnings = warned("--config-file=f", files={"f": FILES[name]})
    assert "unrecognized" not in warnings
    assert "discovery-fallback" in warnings


def test_certificates_for_members_with_http_peer_urls_cause_warning() -> None:
    _, warnings = started(SHELL["certificates for members with http peer URLs"])
    assert warnings.count("the peer URLs are http, so members do not use certificates") == 4
    assert "'listening_on': ['http://0.0.0.0:2380']" in warnings


def test_client_certificates_are_not_demanded_in_vain() -> None:
    """With http client URLs, nobody would check them. A certificate for the server alone causes a warning."""
    for flag in ("--client-cert-auth", "--client-crl-file=c", "--client-cert-allowed-hostname=h"):
        with pytest.raises(ConfigError, match="no client URL is https://, so no certificate would be checked; use "):
            planned("--cert-file=c", "--key-file=k", "--trusted-ca-file=ca", flag)
    made, warnings = started(SHELL["certificates for clients with http client URLs"])
    assert not made.node.client_transport_security.enabled
    assert warnings.count("no client URL is https://") == 3


def test_unsupported_numbers_are_replaced_with_warning() -> None:
    """0 means the default, as in etcd."""
    made, warnings = started(SHELL["unsupported numbers"])
    limits = made.config.limits
    assert (limits.max_request_bytes, limits.keepalive_timeout_ms) == (32 << 20, 1000)
    assert (made.config.raft.snapshot_count, made.config.auth.bcrypt_cost) == (10_000, 10)
    assert warnings.count("flag has an unsupported value") == 2
    for name, interval_ms in (("default interval", 600_000), ("too often", 100)):
        made, _ = started(next(line for key, line in SHELL.items() if name in key))
        assert made.config.watch.progress_notify_interval_ms == interval_ms


def test_log_rotation_has_etcds_settings() -> None:
    """A missing size is 100 MiB. Without a file there is nothing to rotate."""
    rotation = "--log-rotation-config-json"
    made = planned("--enable-log-rotation", "--log-outputs=/l", rotation + '={"maxsize": 5, "maxbackups": 2}')
    assert made.log.rotation == LogRotation(5 << 20, 2, 0, local_time=False)
    made = planned("--enable-log-rotation", "--log-outputs=/l", rotation + '={"maxage": 3, "localtime": true}')
    assert made.log.rotation == LogRotation(100 << 20, 0, 3, local_time=True)
    assert "--log-outputs names no file" in warned("--enable-log-rotation")
    for value in ("{", "[]", '{"maxsize": "many"}'):
        with pytest.raises(ConfigError, match="--log-rotation-config-json: must be JSON like"):
            planned("--enable-log-rotation", "--log-outputs=/l", f"{rotation}={value}")


def test_only_few_flags_are_refused() -> None:
    """A new node would create a cluster of its own in place of a proxy. A member knows its cluster."""
    assert {flag.name for flag in FLAGS.values() if flag.support is FlagSupport.REFUSED} == {"gateways", "proxy"}
    assert planned("--proxy=on", has_data=True) == planned(has_data=True)


def test_values_that_etcd_accepts_are_not_refused() -> None:
    """None of them loses data or only seems to protect."""
    assert planned("--log-format=", "--tls-min-version=", "--auto-compaction-mode=", "--logger=") == planned()
    assert planned(environment={"ETCD_LOG_LEVEL": "WARN"}) == planned("--log-level=warn") != planned()
    duration_as_revisions = "--auto-compaction-mode=revision", "--auto-compaction-retention=1h"
    assert planned(*duration_as_revisions) == planned()
    assert "needs a number of revisions" in warned(*duration_as_revisions)
    https = "--listen-client-urls=https://127.0.0.1:1", "--advertise-client-urls=https://127.0.0.1:1", "--auto-tls"
    secure, insecure = "--cipher-suites=TLS_ECDHE_RSA_WITH_AES_256_GCM_SHA384", "TLS_RSA_WITH_3DES_EDE_CBC_SHA"
    assert planned(*https, f"{secure},{insecure}") == planned(*https, secure)
    assert insecure in warned(*https, f"{secure},{insecure}")


WITH_VALUE = [
    flag for flag in FLAGS.values() if flag.name not in ("config-file", "version") and flag.kind is not Kind.SWITCH
]
BAD_VALUES = (
    "",
    "-1",
    "0",
    "1",
    "99999999999999999999",
    "1h",
    "-5ms",
    "a b",
    "\n",
    ",",
    "a=b",
    "http://x",
    "/",
    "true",
)


@pytest.mark.slow
@pytest.mark.parametrize("flag", WITH_VALUE, ids=lambda flag: flag.name)
def test_refusal_of_bad_value_has_one_reason(flag: Flag) -> None:
    """The text names the flag. It has no sentence of pydantic, which validates the configuration."""
    for value in BAD_VALUES:
        try:
            planned(environment={flag.environment: value})
        except ConfigError as refused:
            text = str(refused)
            assert flag.name in text.lower().replace("_", "-") or "initial cluster" in text
            assert not re.search(r"(Input|String|Tuple|Value) (should|error)|\n.", text.replace(value, ""))
            assert text.count(flag.environment) < 3, "each problem is named once"
