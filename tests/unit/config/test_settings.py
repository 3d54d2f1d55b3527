"""Flags, variables and the configuration file are read and combined with etcd's rules."""

import pytest
from node_plans import LISTEN, planned, settings_of, warned

from config.flags import values
from config.flags.sources import CommandLineError, HelpRequested, read_settings
from protocol.errors import ConfigError
from protocol.node import cluster_id_of, member_id_of


@pytest.mark.parametrize(
    ("arguments", "name", "value"),
    [
        (["-name", "a"], "name", "a"),
        (["--name=a", "--name", "b"], "name", "b"),
        (["--pre-vote", "--name=a"], "pre-vote", "true"),
        (["--pre-vote=F"], "pre-vote", "F"),
        (["--name="], "name", ""),
        (["--max-txn-ops", "0x10"], "max-txn-ops", "0x10"),
        (["--v", "--name=x"], "v", "true"),
    ],
)
def test_command_line_follows_gos_rules(arguments: list[str], name: str, value: str) -> None:
    """One or two dashes are allowed. Boolean flags take a value only after `=`."""
    assert settings_of(arguments).given[name] == value


@pytest.mark.parametrize(
    ("arguments", "expected"),
    [
        (["--colour=red"], "flag provided but not defined: -colour"),
        (["--name"], "flag needs an argument: -name"),
        (
            ["--backup-recipients=a", "--backup-recipients=b"],
            "flag -backup-recipients is given twice; give it once, a list with commas",
        ),
        (["serve"], '"serve" is not a valid flag'),
        (["AGE-SECRET-KEY-1QZ"], '"AGE-SECRET-KEY-..." is not a valid flag'),
        (["--pre-vote", "false"], '"false" is not a valid flag'),
        (["--", "serve"], '"serve" is not a valid flag'),
        (["---name=x"], "bad flag syntax: ---name=x"),
        (["--snapshot-count=many"], 'invalid value "many" for flag -snapshot-count: parse error'),
        (["--snapshot-count=-1"], 'invalid value "-1" for flag -snapshot-count: parse error'),
        (["--grpc-keepalive-timeout=20"], 'invalid value "20" for flag -grpc-keepalive-timeout: parse error'),
        (["--initial-cluster-state=old"], "must be one of 'new', 'existing'"),
    ],
)
def test_invalid_command_line_has_gos_error_text(arguments: list[str], expected: str) -> None:
    """There is no correction of misspelled flags."""
    with pytest.raises(CommandLineError) as refused:
        settings_of(arguments)
    assert expected in str(refused.value)


def test_help_is_recognized_in_any_position() -> None:
    for argument in ("-h", "--help", "-help"):
        with pytest.raises(HelpRequested):
            settings_of(["--name=x", argument])


@pytest.mark.parametrize(
    ("text", "nanoseconds"),
    [("0", 0), ("100ms", 10**8), ("1h30m", 5400 * 10**9), ("1.5s", 15 * 10**8), ("-2us", -2000), (".5m", 30 * 10**9)],
)
def test_durations_have_gos_format(text: str, nanoseconds: int) -> None:
    assert values.nanoseconds(text) == nanoseconds


@pytest.mark.parametrize("text", ["", "5", "1d", "s", "9" * 400 + "h", "1s 2s", "1e3s", "--1s"])
def test_invalid_duration_is_refused(text: str) -> None:
    with pytest.raises(ValueError, match=r"parse error|value out of range"):
        values.nanoseconds(text)


def test_flag_overrides_variable_with_warning() -> None:
    environment = {"ETCD_NAME": "env", "ETCD_MAX_TXN_OPS": "5", "ETCD_DATA_DIR": "", "ETCD_COLOUR": "red", "HOME": "/"}
    settings = settings_of(["--name=flag"], environment)
    assert (settings.text("name"), settings.number("max-txn-ops")) == ("flag", 5)
    assert "data-dir" not in settings.given
    warnings = [(event, fields) for event, fields in settings.warnings]
    assert ("environment variable is overridden by its flag", {"variable": "ETCD_NAME", "flag": "--name"}) in warnings
    assert ("unrecognized environment variable", {"variable": "ETCD_COLOUR"}) in warnings
    assert len(warnings) == 2


def test_corrupt_check_time_sets_hash_check_interval() -> None:
    """Both names work. etcd's default of 0 keeps the default interval of actd."""
    for name in ("corrupt-check-time", "experimental-corrupt-check-time"):
        assert planned(f"--{name}=10m").config.storage.hash_check_interval_ms == 600_000
        assert planned(f"--{name}=0s").config.storage.hash_check_interval_ms == 60_000
        warnings = warned(f"--{name}=10m", "--experimental-compact-hash-check-enabled")
        assert "no effect" not in warnings
    warnings = warned("--experimental-initial-corrupt-check")
    assert "quarantined" in warnings


def test_old_and_new_name_of_flag_exclude_each_other() -> None:
    assert planned("--experimental-watch-progress-notify-interval=5s").config.watch.progress_notify_interval_ms == 5000
    assert "--watch-progress-notify-interval" in warned("--experimental-watch-progress-notify-interval=5s")
    with pytest.raises(ConfigError, match="say the same thing"):
        planned("--experimental-corrupt-check-time=0s", "--corrupt-check-time=0s")
    with pytest.raises(ConfigError, match="say the same thing"):
        planned("--experimental-enable-lease-checkpoint", "--feature-gates=LeaseCheckpoint=true")


YAML = """
name: 'from-file'
data-dir: /var/lib/f
snapshot-count: 4321
grpc-keepalive-timeout: 9000000000
watch-progress-notify-interval: 3s
listen-client-urls: http://127.0.0.1:1,http://127.0.0.1:2
advertise-client-urls: http://127.0.0.1:1
initial-advertise-peer-urls: http://127.0.0.1:7
initial-cluster: from-file=http://127.0.0.1:7
log-outputs: [stdout]
proxy: 'off'
cors:
socket-options:
  reuse-address: true
colour: red
peer-transport-security:
  size: 3
"""


def test_configuration_file_replaces_flags_and_variables() -> None:
    """Sections and durations in nanoseconds have etcd's format."""
    made = planned("--name=flag", "--config-file=f", environment={"ETCD_MAX_TXN_OPS": "5"}, files={"f": YAML})
    assert (made.node.name, str(made.data_dir), made.log.outputs) == ("from-file", "/var/lib/f", ("stdout",))
    assert made.config.raft.snapshot_count == 4321
    assert made.config.limits.max_txn_ops == 128
    assert made.config.limits.keepalive_timeout_ms == 9000
    assert made.config.watch.progress_notify_interval_ms == 3000
    assert [address.port for address in made.node.client_listeners] == [1, 2]
    by_variable = planned(environment={"ETCD_CONFIG_FILE": "f"}, files={"f": YAML})
    assert by_variable == made
    assert "instead of" not in warned("--config-file=f", files={"f": YAML})
    warnings = warned("--name=flag", "--config-file=f", files={"f": YAML})
    for expected in ("instead of all other flags", "'key': 'colour'", "'key': 'peer-transport-security.size'"):
        assert expected in warnings
    assert "socket-reuse-address" in warnings


@pytest.mark.parametrize(
    ("text", "keys"),
    [
        ("name: a\n'name': b", ["name"]),
        ('{"name": "a", "name": "b"}', ["name"]),
        ("name: b\nsocket-options: {reuse-port: true}\nsocket-options:", ["socket-options"]),
        ("name: b\nsocket-options: {reuse-port: true, reuse-port: false}", ["socket-options.reuse-port"]),
        ("<<: {name: a}\n<<: {log-level: warn}\nname: b", []),
    ],
)
def test_repeated_key_of_the_file_has_its_last_value_and_a_warning(text: str, keys: list[str]) -> None:
    settings = read_settings(["--config-file=f"], {}, lambda _: text)
    assert settings.given["name"] == "b"
    assert [fields["key"] for event, fields in settings.warnings if "repeated" in event] == keys


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("{", "f: not valid YAML: "),
        ("a: " + "[" * 500, "f: more than 200 opening brackets"),
        ("- a\n- b", "f: must be a mapping of keys to values"),
        ("name: true", "f: name: expected text, not a boolean; put the value in quotes"),
        ("name: {a: b}", "f: name: expected text, not a dict"),
        ("snapshot-count: many", 'invalid value "many" for f: snapshot-count: parse error'),
        ("snapshot-count: 1.5", "f: snapshot-count: expected non-negative number, not a float"),
        ("name: 2001-99-99", "f: not valid YAML: month must be in 1..12"),
        ("a: &a [x, x]\nb: &b [*a, *a]\ncors: [*b, *b]", "f: cors: expected list, separated by commas, not a list"),
        ("client-transport-security: yes", "f: client-transport-security: must be a section with its own keys"),
        ("proxy: readonly", "f: proxy=readonly is refused: the proxy of etcd 2 does not exist; clients can connect"),
    ],
)
def test_error_names_file_and_invalid_key(text: str, expected: str) -> None:
    with pytest.raises(ConfigError) as refused:
        planned("--config-file=f", files={"f": text})
    assert str(refused.value).startswith(expected)


def test_missing_configuration_file_is_refused() -> None:
    with pytest.raises(ConfigError, match="g: cannot be read: No such file or directory"):
        planned("--config-file=g")


def test_flags_set_addresses_members_and_limits() -> None:
    made = planned(
        "--name=s1", "--initial-cluster-token=tkn", "--election-timeout=20000", "--heartbeat-interval=200",
        "--listen-client-urls=http://127.0.0.1:1,unix://x.sock", "--advertise-client-urls=http://a.example:1",
        "--listen-peer-urls=http://127.0.0.1:2", "--initial-advertise-peer-urls=http://a.example:7,http://127.0.0.1:8",
        "--initial-cluster=s1=http://127.0.0.1:8,s1=http://a.example:7,s2=http://c.example:7",
        "--quota-backend-bytes=-1", "--max-concurrent-streams=77", "--cors=http://x,http://y", "--log-level=warn",
    )  # fmt: skip
    ours = member_id_of(["http://a.example:7", "http://127.0.0.1:8"], "tkn")
    theirs = member_id_of(["http://c.example:7"], "tkn")
    assert [initial_member.member for initial_member in made.founding.initial_members] == [ours, theirs]
    assert made.founding.cluster == cluster_id_of([ours, theirs])
    assert made.founding.initial_members[0].client_urls == (), "the value must be equal on all members"
    assert made.node.client_urls == ("http://a.example:1",)
    assert made.node.client_listeners[1].host.endswith("/x.sock"), "the path must be absolute"
    assert made.node.zmq == "", "there is no default with explicit client URLs"
    config = made.config
    assert (config.raft.election_timeout_ms, config.raft.heartbeat_interval_ms) == (20_000, 200)
    assert config.leases.checkpoint_interval_ms == 80_000
    assert (config.storage.quota_bytes, config.limits.max_concurrent_streams) == (0, 77)
    assert config.http.allowed_origins == ("http://x", "http://y")
    assert made.log.level == "warning"


@pytest.mark.parametrize(
    ("arguments", "kept"),
    [
        (["--auto-compaction-retention=5"], ("periodic", 5 * 3_600_000, 0)),
        (["--auto-compaction-retention=90s"], ("periodic", 90_000, 0)),
        (["--auto-compaction-mode=revision", "--auto-compaction-retention=1000"], ("revision", 0, 1000)),
        (["--auto-compaction-mode=revision"], ("off", 0, 0)),
        (["--auto-compaction-retention=0s"], ("off", 0, 0)),
    ],
)
def test_auto_compaction_flags_set_mode_and_retention(arguments: list[str], kept: tuple[str, int, int]) -> None:
    """A number without a unit means hours."""
    compaction = planned(*arguments).config.compaction
    assert (compaction.auto_mode, compaction.auto_retention_ms, compaction.auto_retention_revisions) == kept


def test_auth_flags_set_tokens_and_passwords() -> None:
    auth = planned("--auth-token=jwt,sign-method=ES256,pub-key=/k", "--bcrypt-cost=5", "--auth-token-ttl=0").config.auth
    assert (auth.token_options.sign_method, auth.bcrypt_cost, auth.token_ttl_s) == ("ES256", 5, 300)
    assert planned("--auth-token-ttl=7").config.auth.token_ttl_s == 7
    with pytest.raises(ConfigError, match="sign-method must be one of"):
        planned("--auth-token=jwt,pub-key=/k")


def test_client_urls_can_mix_https_and_loopback_http() -> None:
    """Other addresses without TLS cause one warning, which `--allow-insecure-listen` switches off."""
    made = planned(
        "--listen-client-urls=https://0.0.0.0:1,http://127.0.0.1:2", "--advertise-client-urls=https://a.example:1",
        "--cert-file=/c", "--key-file=/k", "--trusted-ca-file=/ca", "--client-cert-auth",
    )  # fmt: skip
    assert [address.secure for address in made.node.client_listeners] == [True, False]
    tls = made.node.client_transport_security
    assert (tls.cert_file, tls.key_file, tls.trusted_ca_file, tls.client_cert_auth) == ("/c", "/k", "/ca", True)
    everywhere = (
        "--listen-client-urls=http://0.0.0.0:1", "--advertise-client-urls=http://a.example:1",
        "--listen-peer-urls=http://0.0.0.0:2",
    )  # fmt: skip
    assert [address.host_port for address in planned(*everywhere).node.peer_listeners] == ["0.0.0.0:2"]
    assert "'listening_on': ['http://0.0.0.0:1', 'http://0.0.0.0:2']" in warned(*everywhere)
    assert warned(*everywhere, "--allow-insecure-listen") == ""


PEER_HTTPS = (
    "--listen-peer-urls=https://0.0.0.0:2",
    "--initial-advertise-peer-urls=https://a.example:2",
    "--initial-cluster=default=https://a.example:2",
)


def test_peer_certificates_are_for_https_peer_urls() -> None:
    """Without a certificate they are refused. The versions and suites are those of the client port."""
    with pytest.raises(ConfigError, match=r"https://0\.0\.0\.0:2 needs TLS: there is no --peer-cert-file"):
        planned(*PEER_HTTPS)
    certificate = ("--peer-cert-file=/c", "--peer-key-file=/k")
    made = planned(*PEER_HTTPS, *certificate, "--peer-client-cert-auth", "--tls-min-version=TLS1.3")
    tls = made.node.peer_transport_security
    assert (tls.cert_file, tls.client_cert_auth, tls.tls_min_version) == ("/c", True, "TLS1.3")
    assert made.node.peer_listeners[0].peer_listen() == "tls://0.0.0.0:2"
    assert made.founding.initial_members[0].member == member_id_of(["https://a.example:2"], "etcd-cluster")


def test_peer_certificates_without_https_peer_urls_cause_a_warning() -> None:
    """As in etcd, the node starts, and uses the certificate for the https URLs of other members."""
    arguments = ("--peer-cert-file=/c", "--peer-key-file=/k", "--peer-client-cert-auth")
    assert warned(*arguments).count("the peer URLs are http") == 3
    node = planned(*arguments).node
    assert (node.peer_listeners[0].peer_listen(), node.peer_transport_security.cert_file) == (
        "tcp://127.0.0.1:2380",
        "/c",
    )
    assert not planned("--peer-client-cert-auth", "--peer-trusted-ca-file=/ca").node.peer_transport_security.enabled


def test_node_without_flags_has_etcds_defaults() -> None:
    """The node has one member on ports 2379 and 2380, and a port for ZeroMQ clients."""
    made = planned()
    assert [address.text for address in made.node.client_listeners] == ["http://localhost:2379"]
    assert [address.zmq_bind() for address in made.node.peer_listeners] == ["tcp://127.0.0.1:2380"]
    assert made.node.zmq == "127.0.0.1:2381"
    assert made.data_dir.name == "default.etcd"
    assert [initial_member.name for initial_member in made.founding.initial_members] == ["default"]
    assert planned("--listen-zmq-urls=none").node.zmq == ""
    assert planned(*LISTEN, "--listen-zmq-urls=http://localhost:5").node.zmq == "127.0.0.1:5"
    assert planned("--name=abc").founding.initial_members[0].name == "abc"


@pytest.mark.parametrize(
    ("arguments", "expected"),
    [
        (["--listen-client-urls=http://127.0.0.1:1"], "--advertise-client-urls is required when --listen-"),
        (
            ["--election-timeout=400"],
            "--election-timeout[400ms] should be at least as 5 times as --heartbeat-interval[100ms]",
        ),
        (["--election-timeout=60000"], "--election-timeout[60000ms] is too long, and should be set less than 50000ms"),
        (["--heartbeat-interval=0"], "--heartbeat-interval must be >0 (set to 0ms)"),
        (
            ["--name=x", "--initial-cluster=y=http://localhost:2380"],
            'couldn\'t find local name "x" in the initial cluster configuration',
        ),
        (
            ["--initial-cluster=default=http://127.0.0.1:9"],
            "--initial-cluster has http://127.0.0.1:9 but missing from --in",
        ),
        (["--initial-cluster=default"], "--initial-cluster: 'default' is not NAME=PEER-URL"),
        (["--initial-cluster=default=http://localhost:2380,b=http://localhost:2380"], "share the URL"),
        (["--initial-cluster=default=localhost:2380"], "--initial-cluster: default: URL scheme must be"),
        (["--initial-cluster=,"], "--initial-cluster: names no member"),
        (
            ["--initial-cluster-state=existing"],
            "--initial-cluster-state is 'existing', but --initial-cluster names no other member of that cluster",
        ),
        (["--listen-peer-urls=http://example.org:1"], "--listen-peer-urls: expected IP in URL for binding"),
        (["--listen-peer-urls="], "--listen-peer-urls: no valid URLs given"),
        ([*LISTEN[1:], "--listen-client-urls="], "--listen-client-urls: no valid URLs given"),
        (
            ["--listen-zmq-urls=http://127.0.0.1:1,http://127.0.0.1:2"],
            "--listen-zmq-urls: must be one http:// URL, or 'none'",
        ),
        (["--name="], "--name=: must not be empty"),
        (["--name=a\tb"], "contains control characters; remove them"),
        (["--log-outputs=default,stdout"], "--log-outputs: multi logoutput"),
        (
            ["--feature-gates=LeaseCheckpoint=maybe"],
            "--feature-gates: LeaseCheckpoint=maybe: must be NAME=true or NAME=false",
        ),
    ],
)
def test_error_names_invalid_flag(arguments: list[str], expected: str) -> None:
    """The error has etcd's text if etcd reports the same error."""
    with pytest.raises(ConfigError) as refused:
        planned(*arguments)
    assert expected in str(refused.value)


def test_host_name_equals_its_ip_address() -> None:
    """--initial-cluster and --initial-advertise-peer-urls can contain different names of the same host."""
    made = planned("--initial-advertise-peer-urls=http://a.example:7", "--initial-cluster=default=http://b.example:7")
    assert made.founding.initial_members[0].peer_urls == ("http://b.example:7",), (
        "ids are derived from --initial-cluster"
    )


def test_joining_node_uses_given_members() -> None:
    arguments = [
        "--initial-cluster=default=http://localhost:2380,old=http://127.0.0.1:7",
        "--initial-cluster-state=existing",
    ]
    made = planned(*arguments)
    assert made.config.initial_cluster_state == "existing"
    assert [initial_member.name for initial_member in made.founding.initial_members] == ["default", "old"]


def test_initial_flags_are_ignored_if_there_is_data() -> None:
    """A restarted member uses its stored identity, as in etcd."""
    arguments = ["--name=x", "--initial-cluster=y=http://localhost:1", "--initial-cluster-state=existing"]
    assert planned(*arguments, has_data=True).node.name == "x"
    with pytest.raises(ConfigError):
        planned(*arguments)


def test_misspelt_setting_of_the_backup_is_refused() -> None:
    with pytest.raises(ConfigError, match="backup-recipient: is no setting"):
        read_settings(["--config-file=a.yaml"], {}, lambda _path: "backup-recipient: age1")
