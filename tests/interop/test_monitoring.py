"""What tells an operator of trouble: the log, the rules for Prometheus, and the dashboard for Grafana."""

import json
import re
import subprocess
import urllib.parse
from contextlib import ExitStack, closing, suppress
from pathlib import Path
from typing import Any

import pytest
import yaml
from clusters import ROOT, START_S, wait_until
from etcd_versions import INSTALLED
from flag_nodes import ACTD, READY, http_get
from migration_site import running_etcd

from testing.launcher.cluster import EtcdCluster
from testing.launcher.machine import free_ports
from testing.launcher.process import Process

ALERTS = ROOT / "deploy" / "alerts.yaml"
RULES = {each["alert"]: each for each in yaml.safe_load(ALERTS.read_text())["groups"][0]["rules"]}
QUERIES = [each["targets"][0]["expr"] for each in json.loads((ROOT / "deploy" / "grafana.json").read_text())["panels"]]
CASES = [
    ("MemberDown MostMembersDown", "up=1", "up=0"),
    ("MemberSilent", *(f"etcd_network_active_peers=0 etcd_server_is_leader={n}" for n in (0, 1))),
    ("LinkBroken", "up=1 actd_peer_silence_seconds=1", "up=1 actd_peer_silence_seconds=20"),
    ("MemberRestarts", "process_start_time_seconds=1", "process_start_time_seconds=1+1"),
    ("NoLeader", "etcd_server_has_leader=1", "etcd_server_has_leader=0"),
    ("Alarm", "etcd_debugging_server_alarms=0", "etcd_debugging_server_alarms=1"),
    ("StoreFills", *(f"etcd_mvcc_db_total_size_in_bytes=9 etcd_server_quota_backend_bytes={n}" for n in (0, 10))),
    ("DiskFills", *(f"actd_disk_size_bytes=10 actd_disk_free_bytes=2 actd_disk_headroom_bytes={n}" for n in (0, 1))),
    ("BackupBehind", "actd_backup_lag_seconds=90 actd_backup_interval_seconds=60", "actd_backup_lag_seconds=90"),
    ("LargeDeletion", *(f"actd_large_deletion_timestamp_seconds={n}" for n in (1, 6000))),
    ("BackupStopped", "actd_backup_info=1 actd_backup_lag_seconds=0", "actd_backup_info=1"),
    ("BackupFailing", "actd_backup_failing=0", "actd_backup_failing=1"),
    ("BackupBranched", "actd_backup_branches=0", "actd_backup_branches=1"),
    ("BackupDamaged", "actd_backup_vanished_timestamp_seconds=0", "actd_backup_vanished_timestamp_seconds=6000"),
    ("RepairWaits", "actd_repair_held_info=0", "actd_repair_held_info=1"),
    ("DiskWasLost", "actd_repair_lost_disk_info=0", "actd_repair_lost_disk_info=1"),
    ("DataInDoubt", "actd_log_deleted_info=0", "actd_log_deleted_info=1"),
    ("TwoTimelines", "actd_timeline_info=1", "actd_timeline_other_info=1"),
    (
        "ScrubOverdue",
        "process_start_time_seconds=1 actd_store_scrub_interval_seconds=0",
        "process_start_time_seconds=1 actd_store_scrub_interval_seconds=60",
    ),
    (
        "CertificateExpires",
        "actd_tls_certificate_expiry_timestamp_seconds=2000000",
        "actd_tls_certificate_expiry_timestamp_seconds=1000000",
    ),
    ("UnsharedWrites", "actd_unshared_writes_info=0", "actd_unshared_writes_info=1"),
    ("MemberAwaited", "actd_repair_awaited_info=0", "actd_repair_awaited_info=1"),
    ("RotationUnfinished", "actd_tls_rotation_unfinished=0", "actd_tls_rotation_unfinished=1"),
    ("RenewalOverdue", "actd_tls_certificate_renewal_overdue=0", "actd_tls_certificate_renewal_overdue=1"),
    ("AuthTurnedOff", "actd_auth_enabled=0", "actd_auth_enabled=1,0"),
    ("AuditLinesLost", "actd_audit_lines_lost_total=9", "actd_audit_lines_lost_total=9+1"),
    ("RequestsRefused", "actd_requests_refused_total=9", "actd_requests_refused_total=9+1"),
    ("SourceNotFollowed", "actd_feeder_lag_seconds=2", "actd_feeder_problems=1"),
    ("NoFeeder", "actd_following=1 actd_feeder_lag_seconds=0", "actd_following=1"),
    ("InternalErrors", "actd_internal_errors_total=9", "actd_internal_errors_total=9+1"),
]
"""Each alert with the samples of two hours at which it is silent, and at which it fires."""


def test_rules_and_panels_name_only_metrics_that_exist() -> None:
    known = (ROOT / "docs" / "reference" / "metrics.md").read_text()
    names = re.findall(r"\b(?:actd|etcd|process)_\w+", " ".join([*QUERIES, *(each["expr"] for each in RULES.values())]))
    assert not [name for name in names if f"| `{name}` |" not in known]
    assert {f"Actd{name}" for names, *_ in CASES for name in names.split()} == RULES.keys()


@pytest.mark.long
@pytest.mark.needs("promtool")
def test_each_alert_fires_only_for_its_cause(tmp_path: Path) -> None:
    def case(samples: str, *alerts: str) -> dict[str, object]:
        series = [
            {"series": f'{name}{{job="actd",instance="n1"}}', "values": f"{value}{'+0' * ('+' not in value)}x120"}
            for name, value in (each.replace(",", " ").split("=") for each in samples.split())
        ]
        firing = [{"labels": f'{{alertname="Actd{each}"}}', "value": 1} for each in alerts]
        query = {"expr": 'sum by (alertname) (ALERTS{alertstate="firing"})', "eval_time": "2h", "exp_samples": firing}
        return {"interval": "1m", "input_series": series, "promql_expr_test": [query]}

    tests = [each for name, well, ill in CASES for each in (case(well), case(ill, *name.split()))]
    (tmp_path / "tests.yaml").write_text(yaml.safe_dump({"rule_files": [str(ALERTS)], "tests": tests}))
    subprocess.run(["promtool", "test", "rules", tmp_path / "tests.yaml"], check=True)


@pytest.mark.long
@pytest.mark.processes
@pytest.mark.needs("prometheus")
def test_each_panel_has_data_and_only_the_short_certificate_alerts(tmp_path: Path) -> None:
    metrics, port = free_ports(2)

    def query(text: str) -> Any:
        with suppress(OSError, ValueError):
            answer = http_get(("127.0.0.1", port), f"/api/v1/query?query={urllib.parse.quote(text)}")
            return json.loads(answer.partition(b"\r\n\r\n")[2])["data"]["result"]
        return None

    with running_etcd(tmp_path, INSTALLED, is_secure=True) as site, ExitStack() as stack:
        (bucket := tmp_path / "bucket").mkdir()
        site.actd.flags["n1"] |= {"listen-metrics-urls": f"http://127.0.0.1:{metrics}", "scrub-interval": "2s"}
        site.actd.flags["n1"]["backup-url"] = bucket.as_uri()
        site.follow()
        job = {"job_name": "actd", "scrape_interval": "1s", "static_configs": [{"targets": [f"127.0.0.1:{metrics}"]}]}
        (tmp_path / "config.yaml").write_text(yaml.safe_dump({"scrape_configs": [job]}))
        flags = ["--config.file=config.yaml", "--storage.tsdb.path=tsdb", f"--web.listen-address=127.0.0.1:{port}"]
        stack.callback(Process(["prometheus", *flags], tmp_path / "prometheus.log", cwd=tmp_path).kill_tree)
        for text in QUERIES:
            wait_until(lambda text=text: query(text.replace("$job", "actd")), START_S, text)
        assert [name for name, rule in RULES.items() if query(f"count({rule['expr']})") != []] == [
            "ActdCertificateExpires"
        ]


@pytest.mark.processes
def test_survivor_tells_an_outage_once_and_by_name(tmp_path: Path) -> None:
    def story() -> list[tuple[str, str, str]]:
        lines = [json.loads(line) for line in cluster.launcher_of("n1").log.split("\n")[:-1]]
        assert not [line for line in lines if "" in line.values()]
        told = [line for line in lines if re.fullmatch("(member|quorum)_(down|lost|back)", line["msg"])]
        return sorted((line["level"], line["msg"], line.get("member") or line.get("down", "")) for line in told)

    with closing(EtcdCluster(tmp_path, [str(ACTD)])) as cluster:
        cluster.launch_separately()
        cluster.await_leader()
        pinged, address = b"\nactd_peer_shortest_round_trip_seconds{", ("127.0.0.1", cluster.ports["n1"].client)
        wait_until(
            lambda: READY in cluster.launcher_of("n1").log and http_get(address, "/metrics").count(pinged) == 2, START_S
        )
        cluster.kill_node("n2")
        cluster.kill_node("n3")
        wait_until(lambda: len(story()) >= 3, START_S)
        cluster.launch("n2")
        wait_until(lambda: len(story()) >= 5, START_S)
        assert story() == [
            ("error", "quorum_lost", "n2, n3"),
            ("info", "member_back", "n2"),
            ("info", "quorum_back", ""),
            ("warn", "member_down", "n2"),
            ("warn", "member_down", "n3"),
        ]
