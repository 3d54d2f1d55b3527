"""The rules of `doctor` at their thresholds, and for what takes days or other programs to happen."""

import asyncio
import re
import tomllib
from dataclasses import replace
from unittest import mock

import pytest

from actd import Member, Metrics
from actd.ctl.health import _role, _story, _summary
from actd.doctor import Doctor, MemberReading, Reading, advice, doctor
from actd.doctor.findings import DAY_S, diagnose, notes
from actd.metrics import status_in
from config.flags.sources import read_settings
from config.flags.translation import plan
from protocol.documents.status import Deletion, Disk
from protocol.documents.usage import Load, Top

NOW = 1_800_000_000
HEALTHY = f"""
actd_build_info{{release="0.2.0",commit="c",newest_version="0.2"}} 1
etcd_server_has_leader 1
etcd_server_quota_backend_bytes 1e9
etcd_network_active_peers{{Remote="1"}} 1
etcd_network_active_peers{{Remote="2"}} 1
etcd_network_active_peers{{Remote="3"}} 1
actd_auto_compaction_enabled 0
actd_election_timeout_seconds 1
process_start_time_seconds {NOW - 100 * DAY_S}
etcd_server_leader_changes_seen_total 500
"""
HISTORY = "etcd_debugging_mvcc_current_revision 900000;etcd_debugging_mvcc_compact_revision 5"
HISTORY += ";etcd_mvcc_db_total_size_in_use_in_bytes 90000000"
CERTIFICATE = 'actd_tls_certificate_expiry_timestamp_seconds{{use="certificate",file="f",renews="{}"}} {}'.format
EXPOSED = 'actd_exposed_port_info{{port="{}",address="a:1",security="{}"}} 1'.format


def member(number: int, lines: str | None = "", **fields: object) -> MemberReading:
    """Return a healthy member, of which 1 leads. `lines` replace its metrics of the same names; None: it is silent."""
    listed = Member(id=number, name=f"n{number}", **fields)
    if lines is None:
        return MemberReading(listed, error="refused")
    healthy = Metrics.parse(
        f'{HEALTHY}etcd_server_is_leader {int(number == 1)}\netcd_server_id{{server_id="{number}"}} 1'
    )
    return MemberReading(listed, status_in(Metrics({**healthy, **Metrics.parse(lines.replace(";", "\n"))})))


def kinds(*members: MemberReading) -> list[str]:
    return [each.kind for each in diagnose(Reading(NOW - 3, members), Reading(NOW, members), lambda _name: None)]


BACKUP = 'actd_backup_info{url="s3://b"} 1'
RESTORABLE = (
    'actd_backup_restorable_revision{{end="from"}} 2;actd_backup_restorable_revision{{end="to"}} 9;'
    'actd_backup_restorable_timestamp_seconds{{end="from"}} {0};'
    'actd_backup_restorable_timestamp_seconds{{end="to"}} {0}'
).format


@pytest.mark.parametrize(
    ("lines", "expected"),
    [
        (f"{RESTORABLE(NOW)};actd_backup_lag_seconds 10", ""),
        (f"{RESTORABLE(NOW)};actd_backup_clock_offset_seconds 30", "backup_clock"),
        (f"{RESTORABLE(NOW)};actd_backup_lag_seconds 11", "backup_late"),
        ("actd_backup_lag_seconds 600", ""),  # the first copy
        ("actd_backup_lag_seconds 1801", "backup_late"),
        ('actd_backup_info{url="s3://b",interval="1s"} 1', ""),  # beside release 0.3
        ('actd_backup_lag_seconds 11;actd_backup_failing{task="log"} 1', "backup_late"),
        ('actd_backup_lag_seconds 0;actd_backup_failing{task="tidy"} 1', "backup_failing"),
        (f"{RESTORABLE(NOW - 60)};actd_backup_gap_timestamp_seconds 5", "backup_gap"),
        (f"{RESTORABLE(NOW - 2 * DAY_S)};actd_backup_gap_timestamp_seconds 5", ""),
        ("actd_backup_branches 1", "backup_branch"),
        ("actd_backup_branches 1;actd_backup_lacked_generation 5", "backup_rollback"),
        ("actd_backup_verification_failed 1", "backup_damaged"),
        ("actd_backup_pauses_serving 1", "backup_pauses"),
        ('actd_backup_info{url="s3://other"} 1', "backup_differs"),
    ],
)
def test_the_leaders_metrics_of_the_backup(lines: str, expected: str) -> None:
    leader = member(1, lines if "backup_info" in lines else f"{BACKUP};{lines}")
    assert kinds(leader, member(2, BACKUP), member(3, BACKUP)) == expected.split()


def test_a_member_that_is_listed_as_a_voter_before_its_promotion_tolerates_no_failure() -> None:
    reading = Reading(NOW, tuple(member(number, 'actd_joining_info{member="2"} 1') for number in (1, 2, 3)))
    assert (reading.failures_tolerated, _role(reading, reading.members[1])) == (0, "joining")
    assert Reading(NOW, reading.members[:2]).failures_tolerated == 0, "the first member is a quorum alone"


def test_a_leader_without_the_backup_of_the_others_is_bad() -> None:
    reading = Reading(NOW, (member(1), member(2, BACKUP), member(3, BACKUP)))
    assert [each[:2] for each in diagnose(reading, reading, lambda _name: None)] == [("backup_differs", "bad")]


@pytest.mark.parametrize(
    ("lines", "expected"),
    [
        ("", ""),
        (f"{HISTORY};etcd_debugging_mvcc_db_compaction_last {NOW - 300}", ""),
        (f"{HISTORY};etcd_debugging_mvcc_db_compaction_last {NOW - 2 * DAY_S}", "no_compaction"),
        (f"{HISTORY};process_start_time_seconds {NOW - 60}", ""),
        (f"{HISTORY};actd_auto_compaction_enabled 1", ""),
        (f"{HISTORY};etcd_debugging_mvcc_keys_total 800000", ""),
        (CERTIFICATE("false", NOW + 31 * DAY_S), ""),
        (CERTIFICATE("false", NOW + 29 * DAY_S), "certificate"),
        (CERTIFICATE("true", NOW + 60), ""),
        (CERTIFICATE("true", NOW + 99 * DAY_S) + ";actd_tls_certificate_renewal_overdue 1", "certificate"),
        (CERTIFICATE("true", NOW - 1), "certificate"),
        (f"actd_peer_other_cluster_timestamp_seconds {NOW - 5}", "two_clusters"),
        (f"actd_peer_other_cluster_timestamp_seconds {NOW - 3600}", ""),
        ("actd_tls_rotation_unfinished 0", ""),
        ("actd_tls_rotation_unfinished 1", "rotation"),
        ("actd_tls_authorities_damaged 1", "authorities"),
        ('actd_repair_awaited_info{member="9",name="n9"} 1', "not_returned"),
        (EXPOSED("client", "mutual") + ";actd_auth_enabled 0", ""),
        (EXPOSED("client", "encrypted") + ";actd_auth_enabled 1", ""),
        (EXPOSED("zmq", "none") + ";actd_auth_enabled 0", "no_users no_tls"),
        (EXPOSED("peer", "encrypted") + ";actd_auth_enabled 0", "open_peer_port"),
        ('actd_cluster_version_info{version="0.2",held="true"} 1', ""),
        ('actd_cluster_version_info{version="0.1",held="true"} 1', "held_version"),
        ('actd_disk_size_bytes{directory="d"} 1e12;actd_disk_free_bytes{directory="d"} 5e10', ""),
        ('actd_disk_size_bytes{directory="d"} 1e10;actd_disk_free_bytes{directory="d"} 0', "disk_full"),
        ("etcd_mvcc_db_total_size_in_bytes 6e8;etcd_mvcc_db_total_size_in_use_in_bytes 1e6", "unused_space"),
        ("etcd_mvcc_db_total_size_in_bytes 9e8;etcd_server_quota_backend_bytes 0", ""),
        ('etcd_debugging_server_alarms{server_id="1",alarm_type="CORRUPT"} 1', "corrupt"),
        ("process_open_fds 900;process_max_fds 1024", "open_files"),
        ("actd_recent_leader_changes 3", ""),
        ("actd_recent_leader_changes 4", "elections"),
    ],
)
def test_metrics_of_one_member_give_these_findings(lines: str, expected: str) -> None:
    assert kinds(member(1, lines)) == expected.split()


def test_member_that_only_this_machine_cannot_reach_still_counts() -> None:
    members = (member(1), member(2, None), member(3, None))
    assert kinds(*members) == ["unreachable", "unreachable"]
    assert Reading(NOW, members).failures_tolerated == 1
    assert kinds(member(1, None), member(2), member(3, None)) == ["unreachable", "unreachable"]
    assert kinds(member(1, None), member(2, None), member(3, None)) == ["unreachable"]


def test_election_between_two_readings_is_no_finding() -> None:
    electing = Reading(
        NOW, tuple(member(number, "etcd_server_has_leader 0;etcd_server_is_leader 0") for number in (1, 2, 3))
    )
    assert diagnose(Reading(NOW - 3, (member(1), member(2), member(3))), electing, lambda _name: None) == []
    assert diagnose(electing, electing, lambda _name: None) == []
    assert kinds(*electing.members) == ["no_leader"]


def test_clock_is_not_blamed_for_a_long_round_trip() -> None:
    measured = (
        'actd_peer_clock_offset_seconds{{member="2"}} -1.5;actd_peer_shortest_round_trip_seconds{{member="2"}} {}'
    )
    assert kinds(member(1, measured.format(3)), member(2), member(3)) == []
    assert kinds(member(1, measured.format(0.01)), member(2), member(3)) == ["clock"]


def test_clocks_that_agree_are_compared_with_that_of_the_asker() -> None:
    assert kinds(*[replace(member(number), ahead_s=-600) for number in (1, 2, 3)]) == ["clock"]


def test_etcd_is_judged_by_its_urls_and_by_the_syncs_between_the_readings() -> None:
    def etcd(syncs: int, total_s: float) -> tuple[MemberReading]:
        lines = f"etcd_disk_wal_fsync_duration_seconds_count {syncs};etcd_disk_wal_fsync_duration_seconds_sum {total_s}"
        return (
            member(
                1,
                f"actd_build_info 0;{lines}",
                client_urls=("http://10.0.0.1:2379",),
                peer_urls=("http://localhost:1",),
            ),
        )

    for total_s, expected in ((900.01, ["no_tls"]), (901, ["no_tls", "slow_disk"])):
        found = diagnose(Reading(NOW - 3, etcd(1000, 900)), Reading(NOW, etcd(1010, total_s)), lambda _name: None)
        assert [each.kind for each in found] == expected


@pytest.mark.parametrize(("address", "severity"), [("member", "bad"), ("other", "warn")])
def test_other_timeline_is_one_finding_with_the_point_and_the_writes_of_both(address: str, severity: str) -> None:
    lines = (
        'actd_timeline_info{timeline="aa",origin="founding",state="active"} 1;'
        'actd_timeline_other_info{timeline="bb",origin="recovery",member="n9",peer_urls="u",parted_at="8",'
        f'own_writes="82",their_writes="at least 3",state="serving",address="{address}",foreign_cluster=""}} 1'
    )
    reading = Reading(NOW, (member(1, lines), member(2, lines), member(3)))
    (found,) = diagnose(reading, reading, lambda _name: None)
    assert (found.kind, found.severity) == ("two_timelines", severity)
    assert "after entry 8. Since then the first has 82 writes, and the second at least 3" in found.evidence


def test_two_timelines_come_first_and_qualify_the_advice_about_a_missing_member() -> None:
    lines = (
        'actd_timeline_info{timeline="aa",origin="founding",state="active"} 1;'
        'actd_timeline_other_info{timeline="bb",origin="restore",member="n3",peer_urls="u",parted_at="8",'
        'own_writes="1",their_writes="0",state="waiting",address="member",foreign_cluster=""} 1;'
        'actd_repair_awaited_info{member="4",name="n4"} 1'
    )
    reading = Reading(NOW, (member(1, lines), member(2, lines), member(3, lines)))
    first, second = diagnose(reading, reading, lambda _name: None)
    assert (first.kind, second.kind) == ("two_timelines", "not_returned")
    assert second.remedy.startswith("If the two histories")


def test_members_that_serve_different_timelines_without_hearing_each_other_are_two_clusters() -> None:
    line = 'actd_timeline_info{{timeline="{}",origin="founding",state="active"}} 1'.format
    reading = Reading(NOW, (member(1, line("aa")), member(2, line("aa")), member(3, line("bb"))))
    (found,) = diagnose(Reading(NOW - 5, reading.members), reading, lambda _name: None)
    assert (found.kind, found.severity, "n3 bb" in found.evidence) == ("two_clusters", "bad", True)


def test_status_shows_spares_and_the_story_of_repairs() -> None:
    leader = 'actd_spare_info{member="3"} 1;actd_repair_waiting_info{member="4",cause="log",waits_for="its turn"} 1'
    repaired = f'actd_repair_info{{cause="empty",state="done",replaced="ab",reason="no data",kept="/d"}} {NOW}'
    members = (member(1, leader), member(2, repaired), member(3, is_learner=True), member(4, None))
    reading = Reading(NOW, members)
    assert [_role(reading, each) for each in members] == ["leader", "follower", "spare", "down"]
    assert [_story(repair) for repair in _summary(reading)["repairs"]] == [
        "n4 needs a repair (log), and waits for its turn.",
        "n2 has repaired itself (2027-01-15 08:00:00 UTC): no data. Its id was ab. Its old data is in /d.",
    ]
    assert kinds(*members) == ["repair"]


@pytest.mark.parametrize(
    ("sizes", "full_in_s"),
    [([1e6 * at for at in range(101)], 9000), ([1e6] * 50 + [5e8] * 51, None), ([1e6 * at for at in range(50)], None)],
    ids=["steady growth", "one import", "too short a time"],
)
def test_forecast_needs_ten_minutes_of_steady_growth(sizes: list[float], full_in_s: float | None) -> None:
    examining = Doctor(mock.AsyncMock(members=mock.AsyncMock(return_value=())))

    async def read_every_ten_seconds() -> None:
        for at, size in enumerate(sizes):
            clock.monotonic.return_value = 10 * at
            examining._read_endpoints = mock.AsyncMock(
                return_value=[member(1, f"etcd_mvcc_db_total_size_in_bytes {size}")]
            )
            await examining.read()

    with mock.patch.object(doctor, "time", mock.Mock(time=lambda: NOW)) as clock:
        asyncio.run(read_every_ten_seconds())
    assert examining.full_in_s("n1") == (full_in_s and pytest.approx(full_in_s))
    assert [(each.kind, each.severity) for each in examining.findings()] == [("quota", "bad")] * bool(full_in_s)


def damaged(*, repairs: bool = True) -> str:
    return (
        f'actd_store_damaged_info{{reason="bad block",usable="true",repairs="{str(repairs).lower()}",waits_for="x"}} 1'
    )


@pytest.mark.parametrize(("number", "severity"), [(1, "bad"), (2, "warn")])
def test_leader_without_a_store_is_worse_than_a_follower(number: int, severity: str) -> None:
    lost = damaged().replace('usable="true"', 'usable="false"')
    reading = Reading(NOW, tuple(member(each, lost * (each == number)) for each in (1, 2, 3)))
    assert [each.severity for each in diagnose(reading, reading, lambda _name: None)] == [severity]


def test_damaged_stores_are_named_and_the_backup_if_no_voter_has_a_whole_one() -> None:
    assert kinds(member(1), member(2, damaged()), member(3, damaged(repairs=False))) == ["store_damaged"] * 2
    assert kinds(member(1, damaged()), member(2, damaged()), member(3, None)).count("store_damaged") == 2
    reading = Reading(NOW, tuple(member(number, damaged()) for number in (1, 2, 3)))
    (finding,) = diagnose(reading, reading, lambda _name: None)
    assert (finding.kind, "backup" in finding.remedy) == ("stores_damaged", True)
    empty = f'actd_repair_info{{cause="removed",state="catching_up",replaced="ab",reason="",kept="/d"}} {NOW}'
    assert "stores_damaged" in kinds(member(1, damaged()), member(2, empty))
    reading = Reading(NOW, (member(1, damaged()), member(2, "etcd_server_is_learner 1", is_learner=True)))
    assert diagnose(reading, reading, lambda _name: None)[0].commands[:2] == (
        "actdctl member promote n2",
        "actd backup list URL",
    )


def test_voter_that_waits_for_a_snapshot_counts_for_no_quorum() -> None:
    reading = Reading(NOW, (member(1, 'actd_behind_log_info{member="2"} 1'), member(2), member(3)))
    assert (reading.failures_tolerated, _role(reading, reading.members[1])) == (0, "catching up")
    assert Reading(NOW, (member(1), replace(member(2), is_late=True), member(3))).failures_tolerated == 0


def test_voter_that_answers_clients_but_not_its_leader_has_a_finding() -> None:
    assert "cut_off" in kinds(member(1, 'etcd_network_active_peers{Remote="3"} 1'), member(2), member(3))


def test_last_whole_store_may_not_fail() -> None:
    readings = [Reading(NOW, (member(1), member(2, second), member(3, damaged()))) for second in ("", damaged())]
    assert [each.failures_tolerated for each in readings] == [1, 0]


def test_member_without_a_store_that_acknowledges_nothing_counts_for_no_quorum() -> None:
    full = damaged().replace("}", ',acknowledges="false",copy_failure="make room"}')
    reading = Reading(NOW, (member(1), member(2, full), member(3)))
    (finding,) = diagnose(reading, reading, lambda _name: None)
    assert (finding.severity, reading.failures_tolerated, _role(reading, reading.members[1])) == ("bad", 0, "no store")
    assert "acknowledges no more writes" in finding.evidence
    assert "make room" in finding.remedy


def test_dispute_says_who_agrees_with_whom() -> None:
    side = 'actd_store_dispute_info{{member="{}",hash="{}",origin="{}"}} 1'.format
    lines = ['etcd_debugging_server_alarms{alarm_type="CORRUPT"} 1', side(1, "a", 1), side(2, "a", 1), side(3, "b", 3)]
    reading = Reading(NOW, (member(1), member(2), member(3, ";".join(lines))))
    (finding,) = diagnose(reading, reading, lambda _name: None)
    assert "n1 and n2 (a copy of n1) against n3." in finding.evidence
    assert kinds(member(1), member(2), member(3, ";".join(lines[2:]))) == ["stores_differ"]
    reading = Reading(NOW, (member(1), member(2), member(3, ";".join(lines[1:]))))  # as if one were a learner
    (finding,) = diagnose(reading, reading, lambda _name: None)
    assert "No write" not in finding.evidence
    assert "move its store away" in finding.remedy


@pytest.mark.parametrize(
    ("interval_s", "age_s", "expected"), [(DAY_S, 2 * DAY_S, []), (DAY_S, 2 * DAY_S + 1, ["no_scrub"]), (0, NOW, [])]
)
def test_scrub_is_overdue_after_two_intervals(interval_s: int, age_s: int, expected: list[str]) -> None:
    lines = f"actd_store_scrub_interval_seconds {interval_s};actd_store_scrub_timestamp_seconds {NOW - age_s}"
    assert kinds(member(1, lines), member(2), member(3)) == expected


def test_a_jump_of_the_time_is_reported_also_without_a_write() -> None:
    jumped = "actd_time_jumped_timestamp_seconds 4000000000"
    assert kinds(*(member(each, jumped) for each in (1, 2, 3))) == ["doubtful_time"]


def test_overload_names_the_client_that_is_refused() -> None:
    rows = (Load(name="busy", requests_per_s=900), Load(name="flood", requests_per_s=100, refused_per_s=80))
    top = Top(seconds=1, total=Load.sum("", rows), addresses=rows, users=(Load(),), methods=(Load(name="KV.Txn"),))
    members = (replace(member(1), load=top), member(2), member(3))
    (found,) = diagnose(Reading(NOW - 3, members), Reading(NOW, members), lambda _name: None)
    assert found.evidence == "It refuses 80 of 1,000 requests a second, most of them of flood, KV.Txn."


SETUP = 'actd_setup_info{{kind="{}"}} 1'.format


@pytest.mark.parametrize(
    ("lines", "adds", "recovers"),
    [
        (SETUP("init"), "actd token", "actd recover"),
        (CERTIFICATE("true", NOW + DAY_S), "actd token", "actd recover"),  # release 0.3
        (SETUP("flags"), "actd FLAGS", "actd recover"),
        (SETUP("cluster_file"), "actd launch", "actd recover"),
        ("actd_build_info 0", "etcd FLAGS", "etcd --force-new-cluster"),
    ],
)
def test_commands_fit_the_kind_of_cluster(lines: str, adds: str, recovers: str) -> None:
    def commands(*members: MemberReading) -> str:
        return "\n".join(diagnose(Reading(NOW, members), Reading(NOW, members), lambda _name: None)[0].commands)

    assert adds in commands(member(1, lines), member(2, lines), member(4, None))
    alone = member(2, f"{lines};etcd_server_has_leader 0")
    assert commands(member(1, None), alone, member(3, None)).startswith(recovers)


@pytest.mark.parametrize("name", ["TIMEOUTS", "QUOTA", "COMPACTION", "DISPOSABLE_DISKS", "BACKUP"])
def test_advised_setting_means_the_same_as_a_flag_in_yaml_and_in_the_cluster_file(name: str) -> None:
    change = getattr(advice, name)
    flags, yaml, toml = (
        "\n".join(re.findall("`(.*?)`", change.text(member(1, SETUP(kind)).state, 200, 2000)))
        for kind in ("flags", "init", "cluster_file")
    )
    for arguments in (flags.split(), ["--config-file", "actd.yaml"]):
        config = plan(read_settings(arguments, {}, lambda _path: yaml), mock.Mock(), has_data=False).config
        assert tomllib.loads(toml).items() <= dict(getattr(config, change.table)).items()


@pytest.mark.parametrize(
    ("size", "lines", "expected"),
    [
        (1, "", "single_voter no_backup"),
        (3, BACKUP, ""),
        (3, "actd_following 1", "read_only"),
        (3, "actd_build_info 0", ""),
    ],
)
def test_notes(size: int, lines: str, expected: str) -> None:
    reading = Reading(NOW, tuple(member(number + 1, lines) for number in range(size)))
    assert [each.kind for each in notes(reading)] == expected.split()


def test_wrong_peer_url_and_different_retentions_are_found_before_they_harm() -> None:
    keeps = 'actd_auto_compaction_info{{retention="{}"}} 1'.format
    assert kinds(member(1, keeps("all")), member(2, keeps("all")), member(3)) == []
    assert kinds(member(1, keeps("all")), member(2, keeps("5 s")), member(3)) == ["retention"]
    assert kinds(member(1), member(2), member(3, 'actd_peer_url_unlisted_info{url="u"} 1')) == ["unlisted"]


def test_cluster_of_init_without_authentication_is_a_finding() -> None:
    assert [kinds(member(1, f"{SETUP('init')};actd_auth_enabled {on}")) for on in (0, 1)] == [["no_users"], []]


def test_alarm_of_a_small_store_names_the_full_disk_instead_of_the_quota() -> None:
    alarm = 'etcd_debugging_server_alarms{server_id="2",alarm_type="NOSPACE"} 1'
    disk = 'actd_disk_size_bytes{directory="d"} 1e9;actd_disk_free_bytes{directory="d"} 1.2e8'
    reading = Reading(NOW, (member(1, alarm), member(2, disk), member(3)))
    (found,) = diagnose(reading, reading, lambda _name: None)
    assert "the disk of n2; the quota is not the cause" in found.remedy


@pytest.mark.parametrize(
    "state",
    [
        {},
        {"deletion": Deletion(revision=9, keys=5000, time=int(NOW))},
        {"disks": (Disk(directory="d", free_bytes=5e8, size_bytes=1e9, headroom_bytes=6e8),)},
    ],
)
def test_no_compaction_is_advised_that_could_lose_deleted_keys_or_fill_a_disk(state: dict[str, object]) -> None:
    full = member(1, 'etcd_debugging_server_alarms{server_id="1",alarm_type="NOSPACE"} 1')
    vars(full.state).update(state)
    reading = Reading(NOW, (full,))
    advised = [command for each in diagnose(reading, reading, lambda _name: None) for command in each.commands]
    assert ("actdctl compact" in advised) == (not state)


def test_member_that_answers_with_another_cluster_id_is_another_cluster() -> None:
    reading = Reading(NOW, (member(1), member(2), replace(member(3), error="this is cluster a, not b")))
    found = diagnose(Reading(NOW - 5, reading.members), reading, lambda _name: None)
    assert [each.kind for each in found] == ["two_clusters"]


@pytest.mark.parametrize(("is_automatic", "last_step"), [(0, "actdctl alarm disarm"), (1, "actdctl compact")])
def test_full_store_gets_no_advice_that_the_members_follow_themselves(is_automatic: int, last_step: str) -> None:
    lines = 'etcd_debugging_server_alarms{server_id="1",alarm_type="NOSPACE"} 1'
    reading = Reading(NOW, (member(1, f"{lines};actd_auto_disarm_nospace_enabled {is_automatic}"),))
    (finding,) = diagnose(reading, reading, lambda _name: None)
    assert finding.commands[-1].startswith(last_step)


def test_cluster_in_which_no_voter_works_is_never_well() -> None:
    """Each reading can have another cause, as when the disk of an only member hangs."""
    before = Reading(NOW - 3, (member(1, None),))
    now = Reading(NOW, (member(1, "etcd_server_has_leader 0;etcd_server_is_leader 0"),))
    assert [each.kind for each in diagnose(before, now, lambda _name: None)] == ["no_leader"]


@pytest.mark.parametrize("backup", [BACKUP, ""])
def test_hold_at_version_0_3_says_that_a_backup_grows(backup: str) -> None:
    members = (member(1, f'actd_cluster_version_info{{version="0.3",held="true"}} 1;{backup}'),)
    found = diagnose(Reading(NOW - 3, members), Reading(NOW, members), lambda _name: None)
    assert ["grows" in each.evidence for each in found if each.kind == "held_version"] == [bool(backup)]
