"""The cluster file: valid settings, and the errors for invalid ones."""

import re
import ssl
from pathlib import Path

import pytest
from pydantic import BaseModel

from config.cluster import ClusterConfig, DashboardConfig, LinksConfig
from config.loader import load_config
from config.node import NodeConfig
from config.tls import OPENSSL_SUITES, TlsConfig
from protocol.errors import ConfigError
from protocol.node import cluster_id_of, member_id_of

GOOD = """
[[nodes]]
name = "n1"
client = "127.0.0.1:2379"
peer = "127.0.0.1:2380"
zmq = "127.0.0.1:2381"
"""


def load(tmp_path: Path, text: str) -> ClusterConfig:
    path = tmp_path / "cluster.toml"
    path.write_text(text)
    return load_config(path)


def node(name: str, port: int) -> str:
    return (
        f'[[nodes]]\nname = "{name}"\nclient = "127.0.0.1:{port}"\n'
        f'peer = "127.0.0.1:{port + 1}"\nzmq = "127.0.0.1:{port + 2}"\n'
    )


def test_shipped_cluster_file_contains_the_defaults_and_chooses_pyzmq() -> None:
    """`cluster.toml` gives the same configuration as a file without its settings, except for the sockets."""
    shipped = load_config(Path(__file__).parents[3] / "cluster.toml")
    assert [one.name for one in shipped.nodes] == ["n1", "n2", "n3"]
    links = LinksConfig(sockets="pyzmq")
    assert shipped == ClusterConfig(nodes=shipped.nodes, dashboard=DashboardConfig(), links=links)


def test_member_and_cluster_ids_equal_etcds() -> None:
    """The ids are those of a real etcd with the same URLs and token (etcd-semantics, rule 65)."""
    members = [member_id_of([f"http://127.0.0.1:{port}"], "etcd-cluster") for port in (7380, 7381, 7382)]
    assert [f"{member:x}" for member in members] == ["c4eee324fc4cb370", "a3587bab7e132612", "34cb3d07b82ca6c8"]
    assert cluster_id_of(members) == cluster_id_of(members[::-1])


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("nodes = [", "not valid TOML"),
        ("", "nodes: missing; it has no default"),
        ("nodes = []", "nodes: must not be empty"),
        (GOOD + "[raft]\nelection_timeout_ms = 400\n", "at least 5 x heartbeat_interval_ms"),
        (
            GOOD + "[raft]\nelection_timeout = 400\n",
            "raft.election_timeout: unknown key; did you mean election_timeout_ms?",
        ),
        (GOOD + "[raft]\ncolour = 400\n", "raft.colour: unknown key; known keys are disposable_disks,"),
        ("gateways = 2\n" + GOOD, "gateways: this setting was removed, so delete its line: a node has one gateway"),
        (GOOD + "[raft]\ncommit_update_delay_ms = 0\n", "raft.commit_update_delay_ms: this setting was removed"),
        (GOOD + 'colour = "red"\n', "nodes.0.colour: unknown key; known keys are advertise_client_urls,"),
        ("rafts = 1\n" + GOOD, "rafts: unknown key; did you mean raft?"),
        (GOOD + '[raft]\nsnapshot_count = "many"\n', "raft.snapshot_count: must be a whole number, not 'many'"),
        (GOOD + "[raft]\nsnapshot_count = 0\n", "raft.snapshot_count: must be at least 1, not 0"),
        (GOOD + "[limits]\nmax_pending_bytes = 1_048_576\n", "the largest request would never fit"),
        (GOOD + "[limits]\nmax_request_bytes = 67_108_864\n", "limits.max_request_bytes: must be at most 33554432"),
        (GOOD + "[supervision]\nmax_backoff_ms = 1\n", "is below initial_backoff_ms"),
        (GOOD + node("n1", 3000) + node("n3", 4000), "the name 'n1' is used twice"),
        (GOOD + node("n2", 2380) + node("n3", 4000), "are both 127.0.0.1:2380"),
        (GOOD.replace("127.0.0.1:2380", "localhost:2379"), "n1.peer and n1.client are both localhost:2379"),
        (GOOD + node("n2", 3000) + 'data_dir = "data/n1"\n' + node("n3", 4000), "n2 and n1 share the data_dir data/n1"),
        (GOOD + node("n2", 3000), "use an odd number"),
        (
            GOOD.replace("127.0.0.1:2379", "0.0.0.0:2379"),
            "not a loopback address, and its traffic would be plain",
        ),
        (GOOD.replace("127.0.0.1:2379", "localhost"), "is not host:port"),
        (GOOD.replace("127.0.0.1:2379", "127.0.0.1:99999"), "is not host:port"),
        (GOOD.replace("127.0.0.1:2379", "127.0.0.1:0"), "is not host:port"),
        (GOOD.replace("127.0.0.1:2379", "127.0.0.1:02379"), "is not host:port"),
        (GOOD.replace("127.0.0.1:2379", "127.0.0.1:²"), "is not host:port"),
        (GOOD.replace('"n1"', '".."'), "'..' cannot be the name of a data directory; set data_dir"),
        (GOOD.replace("127.0.0.1:2379", "example.org:1"), "neither an IP address nor localhost"),
        (GOOD.replace('"n1"', '""'), "nodes.0.name: must not be empty"),
    ],
)
def test_invalid_setting_is_refused_with_file_and_key(tmp_path: Path, text: str, expected: str) -> None:
    with pytest.raises(ConfigError) as caught:
        load(tmp_path, text)
    assert expected in str(caught.value)
    assert "cluster.toml" in str(caught.value)


SECTIONS = {
    "": ClusterConfig,
    "[[nodes]]": NodeConfig,
    "[nodes.client_transport_security]": TlsConfig,
    **{
        f"[{name}]": field.annotation
        for name, field in ClusterConfig.model_fields.items()
        if isinstance(field.annotation, type) and issubclass(field.annotation, BaseModel)
    },
}
BAD_VALUES = ("-1", '"?"', '""', "[]", "[1]", "{x = 1}", "true", "1.5", "nan", "99999999999999999999", "1979-05-27")


def refusal(tmp_path: Path, text: str) -> str:
    """Return the error for a file with this text, or an empty string if it is valid."""
    try:
        load(tmp_path, text)
    except ConfigError as error:
        return str(error)
    return ""


@pytest.mark.parametrize("section", SECTIONS)
def test_error_for_bad_value_has_one_reason(tmp_path: Path, section: str) -> None:
    refused = 0
    for key in SECTIONS[section].model_fields:
        for value in BAD_VALUES:
            text = f"{key} = {value}\n"
            kept = "".join(line for line in GOOD.splitlines(keepends=True) if not line.startswith(f"{key} = "))
            good = kept if section == "[[nodes]]" else f"{GOOD}{section}\n"
            error = refusal(tmp_path, good + text if section else text + ("" if key == "nodes" else GOOD))
            if error:
                refused += 1
                assert key in error
                error = re.sub(".*: missing; .*\n", "", error)  # a wrong table can also lack a required key
                assert not re.search(r"(Input|String|Tuple|Value) (should|error)|\n", error)
    assert refused > 5


def test_error_lists_all_invalid_settings(tmp_path: Path) -> None:
    with pytest.raises(ConfigError) as caught:
        load(tmp_path, GOOD + "[raft]\nsnapshot_count = 0\ncolour = 1\n")
    lines = str(caught.value).splitlines()
    assert len(lines) == 2
    assert all(line.startswith(f"{tmp_path / 'cluster.toml'}: raft.") for line in lines)


def test_data_directory_defaults_to_name_of_node(tmp_path: Path) -> None:
    config = load(tmp_path, GOOD + node("n2", 3000) + 'data_dir = "/srv/two"\n' + node("n3", 4000))
    assert [str(config.data_dir_of(one)) for one in config.nodes] == ["data/n1", "/srv/two", "data/n3"]


def test_ipv6_loopback_and_localhost_are_accepted(tmp_path: Path) -> None:
    """Both are loopback addresses like 127.0.0.1."""
    text = GOOD.replace("127.0.0.1:2380", "[::1]:2380").replace("127.0.0.1:2381", "localhost:2381")
    assert load(tmp_path, text).node("n1").peer_urls[0] == "http://[::1]:2380"


def test_missing_file_is_refused_with_its_name(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match=r"absent\.toml: cannot be read"):
        load_config(tmp_path / "absent.toml")


TLS = "[nodes.client_transport_security]\n"
PAIR = TLS + 'cert_file = "a.pem"\nkey_file = "a-key.pem"\n'


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        (TLS + 'cert_file = "a.pem"\n', "cert_file without key_file"),
        ('listen_client_urls = ["https://127.0.0.1:1"]\n', "client_transport_security has no certificate"),
        (
            TLS + 'cert_fil = "a.pem"\n',
            "nodes.0.client_transport_security.cert_fil: unknown key; did you mean cert_file?",
        ),
        (TLS + "client_cert_auth = true\n", "client_cert_auth has no effect without TLS"),
        (PAIR + 'allowed_cns = ["a"]\n', "allowed_cns applies to client certificates"),
        (PAIR + 'client_cert_auth = true\nallowed_cns = ["a"]\nallowed_hostnames = ["b"]\n', "mutually exclusive"),
        (PAIR + 'tls_min_version = "TLS1.1"\n', "must be 'TLS1.2' or 'TLS1.3'"),
        (PAIR + 'tls_min_version = "TLS1.3"\ntls_max_version = "TLS1.2"\n', "is older than tls_min_version"),
        (PAIR + 'cipher_suites = ["AES128-SHA"]\n', "unexpected TLS cipher suite 'AES128-SHA'"),
        (PAIR + 'cipher_suites = ["TLS_RSA_WITH_RC4_128_SHA"]\n', "is insecure"),
        (PAIR + 'tls_min_version = "TLS1.3"\ncipher_suites = ["TLS_AES_128_GCM_SHA256"]\n', "are for TLS 1.2 only"),
    ],
)
def test_invalid_tls_setting_is_refused(tmp_path: Path, text: str, expected: str) -> None:
    """Contradictory settings are refused before the node listens."""
    with pytest.raises(ConfigError) as caught:
        load(tmp_path, GOOD + text)
    assert expected in str(caught.value)


def test_openssl_accepts_every_cipher_suite() -> None:
    """OpenSSL accepts the name for each of Go's suites under its default rules."""
    for name in OPENSSL_SUITES.values():
        ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER).set_ciphers(name)


def test_other_addresses_than_loopback_require_tls_or_permission(tmp_path: Path) -> None:
    """The client port can listen on any address with TLS. Ports without TLS need `allow_insecure_listen`."""
    anywhere = GOOD.replace("127.0.0.1:2379", "0.0.0.0:2379")
    assert load(tmp_path, anywhere + PAIR).nodes[0].client_urls == ("https://0.0.0.0:2379",)
    assert load(tmp_path, anywhere + "allow_insecure_listen = true\n").nodes[0].client_urls == ("http://0.0.0.0:2379",)
    with pytest.raises(ConfigError, match=r"client 0\.0\.0\.0:2379 is not a loopback address"):
        load(tmp_path, GOOD + 'listen_client_urls = ["http://0.0.0.0:2379"]\n' + PAIR)
    for key, port in (("peer", 2380), ("zmq", 2381)):
        with pytest.raises(ConfigError, match=f"{key} 10.0.0.1:{port} is not a loopback address"):
            load(tmp_path, GOOD.replace(f"127.0.0.1:{port}", f"10.0.0.1:{port}") + PAIR)


def test_paths_are_relative_to_working_directory_at_start(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Actors have another working directory."""
    monkeypatch.chdir(tmp_path)
    assert load(tmp_path, GOOD + PAIR).nodes[0].client_transport_security.key_file == str(tmp_path / "a-key.pem")
