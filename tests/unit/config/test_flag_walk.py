"""Every flag of etcd is supported, ignored with a warning, or refused."""

import re
import subprocess
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path

import pyrage
import pytest
from node_plans import LISTEN, planned, settings_of, warned
from programs import program

from config.flags.help import flags_text
from config.flags.sources import CommandLineError
from config.flags.table import FLAGS, GATE_FLAGS, GROUPS, Flag, FlagSupport, Kind
from config.flags.translation import FEATURE_GATES
from protocol.errors import ConfigError

NAMES = frozenset((Path(__file__).parent / "etcd_flags.txt").read_text().split())
"""The flags of etcd 3.4.45, 3.5.33, 3.6.14 and 3.7.5, from their source code."""
SAMPLE_OF_KIND = {
    Kind.TEXT: "other",
    Kind.NUMBER: "7",
    Kind.COUNT: "7",
    Kind.TIME: "7s",
    Kind.URLS: "http://127.0.0.1:777",
    Kind.LIST: "one,two",
    Kind.SWITCH: "x",
}
SAMPLES = {
    "max-key-bytes": "65536",
    "max-request-bytes": "1000000",
    "election-timeout": "2000",
    "metrics": "extensive",
    "discovery-fallback": "proxy",
    "tls-min-version": "TLS1.3",
    "logger": "capnslog",
    "log-outputs": "stdout",
    "log-output": "stdout",
    "auto-compaction-retention": "30m",
    "auth-token": "jwt,sign-method=ES256,pub-key=/k",
    "quota-backend-bytes": "1000000000",
    "feature-gates": "InitialCorruptCheck=true",
}
"""Values other than the default, for flags with special formats."""
REQUIRED_FLAGS = {
    "listen-client-urls": LISTEN[1:],
    "auto-compaction-mode": ("--auto-compaction-retention=7",),
    "initial-cluster": ("--name=n7", "--initial-advertise-peer-urls=http://127.0.0.1:7"),
}
"""Other flags that a flag needs."""
HTTPS = ("--listen-client-urls=https://127.0.0.1:1", "--advertise-client-urls=https://127.0.0.1:1")
CERTIFICATE = (*HTTPS, "--cert-file=/c", "--key-file=/k")
REQUIRED_FLAGS |= {
    "cert-file": (*HTTPS, "--key-file=/k"),
    "key-file": (*HTTPS, "--cert-file=/c"),
    "client-crl-file": (*CERTIFICATE, "--trusted-ca-file=/ca"),
    "client-cert-allowed-hostname": (*CERTIFICATE, "--client-cert-auth"),
    "cipher-suites": CERTIFICATE,
    **dict.fromkeys(("client-cert-auth", "trusted-ca-file", "tls-min-version", "tls-max-version"), CERTIFICATE),
    "curve-client-keys-dir": ("--curve-secret-key-file=/s",),
    "self-signed-cert-validity": (*HTTPS, "--auto-tls"),
}
REQUIRED_FLAGS["log-rotation-config-json"] = ("--enable-log-rotation", "--log-outputs=/l")
PEER_URLS = (
    "--listen-peer-urls=https://127.0.0.1:7",
    "--initial-advertise-peer-urls=https://127.0.0.1:7",
    "--initial-cluster=default=https://127.0.0.1:7",
)
PEER_CERTIFICATE = (*PEER_URLS, "--peer-cert-file=/c", "--peer-key-file=/k", "--peer-trusted-ca-file=/ca")
REQUIRED_FLAGS |= {
    "peer-cert-file": (*PEER_URLS, "--peer-auto-tls", "--peer-key-file=/k"),
    "peer-key-file": (*PEER_URLS, "--peer-auto-tls", "--peer-cert-file=/c"),
    "peer-client-cert-file": (*PEER_CERTIFICATE, "--peer-client-key-file=/ck"),
    "peer-client-key-file": (*PEER_CERTIFICATE, "--peer-client-cert-file=/cc"),
    "peer-trusted-ca-file": PEER_CERTIFICATE[:-1],
    "peer-auto-tls": PEER_CERTIFICATE,
    **dict.fromkeys(
        (
            "peer-client-cert-auth",
            "peer-crl-file",
            "peer-cert-allowed-cn",
            "peer-cert-allowed-hostname",
            "peer-skip-client-san-verification",
            "experimental-peer-skip-client-san-verification",
        ),
        PEER_CERTIFICATE,
    ),
}
SAMPLES["log-rotation-config-json"] = '{"maxsize": 7}'
SAMPLES["cipher-suites"] = "TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256"
SAMPLES["initial-cluster"] = "n7=http://127.0.0.1:7,n8=http://127.0.0.1:8"
SAMPLES |= {
    "backup-url": "s3://bucket",
    "backup-keep": "7d",
    "backup-interval": "10s",
    "backup-recipients": str(pyrage.x25519.Identity.generate().to_public()),
    "backup-verify-every": "1d",
    "backup-identity-file": __file__,
}
REQUIRED_FLAGS |= {name: ("--backup-url=s3://b",) for name in FLAGS if re.match("backup-(?!url)", name)}
COUNTERPARTS = {
    **dict.fromkeys(("cert-file", "key-file"), (*HTTPS, "--cert-file=/c", "--key-file=/k")),
    "peer-cert-file": ("--peer-key-file=/k",),
    "peer-key-file": ("--peer-cert-file=/c",),
    "peer-client-cert-file": ("--peer-client-key-file=/ck",),
    "peer-client-key-file": ("--peer-client-cert-file=/cc",),
}
"""Flags that are refused without the other one. The node to compare with has neither, and no https URL without them."""
GATE_OF_FLAG = dict(GATE_FLAGS)
TESTED_ELSEWHERE = {"version", "config-file", "initial-cluster-state", "allow-insecure-listen"} | {
    name for name in FLAGS if name.startswith("discovery")
}
"""Flags without an effect on the plan. They have their own tests."""


def for_each_flag(applies: Callable[[Flag], bool]) -> pytest.MarkDecorator:
    """Run a test for each flag to which its rule applies."""
    return pytest.mark.parametrize("flag", list(filter(applies, FLAGS.values())), ids=lambda flag: flag.name)


def is_checked_when_read(flag: Flag) -> bool:
    """Return whether some texts are not a value of this flag, whatever the other flags are."""
    return bool(flag.choices) or flag.kind not in (Kind.TEXT, Kind.LIST, Kind.SWITCH, Kind.URLS)


def sample(flag: Flag) -> str:
    """Return a value of `flag` that means something other than the default."""
    if flag.name in GATE_OF_FLAG:
        return str(not FEATURE_GATES[GATE_OF_FLAG[flag.name]].is_enabled).lower()
    if flag.name in SAMPLES:
        return SAMPLES[flag.name]
    if flag.choices:
        return next(choice for choice in flag.choices if choice not in (flag.default, ""))
    if flag.kind is Kind.BOOLEAN:
        return "false" if flag.default == "true" else "true"
    return SAMPLE_OF_KIND[flag.kind]


def outcome(arguments: Sequence[str], environment: Mapping[str, str]) -> object:
    """Return the settings, or the reason of the refusal, independent of the source of the value."""
    try:
        return settings_of(arguments, environment).given
    except ConfigError as error:
        return str(error).partition("=")[2]


def test_table_contains_all_flags_of_etcd() -> None:
    assert NAMES - set(FLAGS) == set()
    assert set(FLAGS) - NAMES == {flag.name for flag in FLAGS.values() if flag.is_actd_only}
    assert sum(len(group.flags) for group in GROUPS) == len(FLAGS), "no flag is in the table twice"


@for_each_flag(lambda flag: flag.name not in TESTED_ELSEWHERE)
def test_flag_is_supported_ignored_with_warning_or_refused(flag: Flag) -> None:
    argument = f"--{flag.name}={sample(flag)}"
    others = REQUIRED_FLAGS.get(flag.name, ())
    support = FLAGS[flag.current_name].support if flag.current_name else flag.support
    note = FLAGS[flag.current_name].note if flag.current_name else flag.note
    assert note.strip()
    if support is FlagSupport.REFUSED:
        with pytest.raises(ConfigError) as refused:
            planned(argument, *others)
        assert str(refused.value) == f"{argument} is refused: {note}"
    elif support is FlagSupport.IGNORED:
        warnings = warned(argument, *others)
        assert f"'flag': '--{flag.name}'" in warnings
        assert repr(note) in warnings or note in warnings
        assert planned(argument, *others) == planned(*others)
    else:
        before = planned(*(other for other in others if other not in COUNTERPARTS.get(flag.name, ())))
        assert planned(argument, *others) != before or "flag has no effect" in warned(argument, *others)


@for_each_flag(
    lambda flag: (
        flag.kind is not Kind.SWITCH and flag.name not in ("config-file", "version", "data-dir", "listen-client-urls")
    )
)
def test_default_value_causes_no_warning(flag: Flag) -> None:
    """Existing unit files that contain the defaults must work."""
    default = FLAGS[flag.current_name].default if flag.current_name else flag.default
    if flag.name in GATE_OF_FLAG:
        default = str(FEATURE_GATES[GATE_OF_FLAG[flag.name]].is_enabled).lower()
    assert "no effect" not in warned(f"--{flag.name}={default}")


@for_each_flag(lambda flag: flag.name not in ("config-file", "version"))
def test_environment_variable_equals_flag(flag: Flag) -> None:
    value, others = sample(flag), REQUIRED_FLAGS.get(flag.name, ())
    assert outcome(others, {flag.environment: value}) == outcome([f"--{flag.name}={value}", *others], {})


@for_each_flag(is_checked_when_read)
def test_error_names_flag_and_invalid_value(flag: Flag) -> None:
    """The text is the one of Go's flag package."""
    with pytest.raises(CommandLineError) as refused:
        settings_of([f"--{flag.name}=?bad?"])
    assert re.search(rf'invalid (boolean )?value "\?bad\?" for flag -{re.escape(flag.name)}: ', str(refused.value))
    if flag.name != "version":
        with pytest.raises(ConfigError, match=f'invalid value "[?]bad[?]" for {flag.environment}: '):
            settings_of([], {flag.environment: "?bad?"})


@for_each_flag(lambda flag: flag.kind is Kind.URLS)
def test_error_names_flag_and_invalid_url(flag: Flag) -> None:
    """The reason is etcd's."""
    with pytest.raises(ConfigError, match=rf"--{flag.name}.*: URL scheme must be http, https, unix, or unixs: \?bad\?"):
        planned(*LISTEN, f"--{flag.name}=?bad?")


@pytest.mark.parametrize("gate", FEATURE_GATES)
def test_feature_gate_with_other_value_causes_warning(gate: str) -> None:
    """An unknown gate is refused with etcd's text."""
    is_enabled = FEATURE_GATES[gate].is_enabled
    assert "no effect" not in warned(f"--feature-gates={gate}={str(is_enabled).lower()}")
    warnings = warned(f"--feature-gates={gate}={str(not is_enabled).lower()}")
    assert "no effect" in warnings
    assert FEATURE_GATES[gate].why in warnings
    with pytest.raises(ConfigError, match="unrecognized feature gate: Colour"):
        planned("--feature-gates=Colour=true")


@pytest.mark.parametrize(
    ("urls", "on", "source"),
    [
        ("http://127.0.0.1:2380,http://localhost:2380,http://192.0.2.7:2380", "true", "192.0.2.7"),
        ("http://[2001:db8::7]:2380", "true", "2001:db8::7"),
        ("http://192.0.2.7:2380", "false", ""),
        ("http://127.0.0.1:2380", "true", ""),
    ],
)
def test_local_address_gate_takes_the_first_advertised_ip_address(urls: str, on: str, source: str) -> None:
    """As in etcd, names and loopback addresses do not count."""
    initial = ",".join(f"default={url}" for url in urls.split(","))
    flags = (f"--initial-advertise-peer-urls={urls}", f"--initial-cluster={initial}")
    assert planned(*flags, f"--feature-gates=SetMemberLocalAddr={on}").node.peer_source_address == source


def test_help_contains_all_flags() -> None:
    text = flags_text()
    for flag in FLAGS.values():
        assert f"--{flag.name} '{flag.default}'\n" in text
        assert flag.note in text


def test_table_contains_flags_of_installed_etcd() -> None:
    """The defaults are equal, except for those that newer versions have changed, and `enable-v2`."""
    etcd = program("etcd")
    shown = subprocess.run([etcd, "--help"], capture_output=True, text=True, check=False)
    text = shown.stdout + shown.stderr
    found = dict(re.findall(r"^  --([a-z0-9-]+) '?([^'\n]*)'?$", text, re.MULTILINE))
    assert len(found) > 70, text
    assert set(found) <= set(FLAGS)
    differing = {
        name: (default, FLAGS[name].default)
        for name, default in found.items()
        if FLAGS[name].default != default and not FLAGS[name].current_name
    }
    assert set(differing) <= {
        "snapshot-count", "pre-vote", "logger", "discovery-fallback", "max-concurrent-streams",
        "grpc-keepalive-interval", "experimental-initial-corrupt-check", "experimental-enable-lease-checkpoint",
        "enable-v2",
    }  # fmt: skip
