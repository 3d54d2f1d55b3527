"""`actdctl status` and `actdctl doctor`: how the cluster is, and what is wrong with it. Neither needs a quorum."""

import asyncio
import errno
import json
import os
from pathlib import Path
from typing import Annotated, Any, Final

import typer

from actd import RequestRefused
from actd.ctl.connection import Connection, with_connection
from actd.ctl.failure import Exit
from actd.ctl.output import Json, note, print_json, print_line, print_table, progress
from actd.doctor import ROOT_ONLY_KINDS, Doctor, Finding, MemberReading, Reading
from actd.doctor.backup import backup_state, time_text
from actd.doctor.findings import READ_ONLY, notes, passing, scrub_text, tolerance_text
from actd.units import size_text
from protocol.files import exists
from protocol.release import describe

FAULTS: Final = ("two_timelines", "two_clusters", "timeline", "diverged", "stores_differ", "disk_full", "broken_link")
"""The findings with which members that work can give different answers, or cannot go on without a further one."""
PAUSE_S: Final = 2.0
"""Between the two readings of `doctor`: what is over by then is no finding."""
NOT_AT_ETCD: Final = "links, clocks, elections, free disk space, certificates, users and clients"


async def examine(
    connection: Connection, times: int, *, with_metrics: bool = False
) -> tuple[list[Reading], list[Finding]]:
    """Return readings and their findings. Raise the cluster's error if there is nothing to show."""
    readings: list[Reading] = []
    async with (
        connection.async_client() as client,
        Doctor(client, connection.timeout_s, with_metrics=with_metrics) as examining,
    ):
        with progress("reading the members", times) as show:
            for done in range(1, times + 1):
                await asyncio.sleep(PAUSE_S if readings else 0)
                readings.append(await examining.read(with_clients=times > 1))
                error = readings[-1].error
                has_learner = any(each.member.is_learner for each in readings[-1].answering)  # it lists no members
                if isinstance(error, RequestRefused) and not has_learner:
                    raise error
                if error and not readings[-1].members:
                    note("no member answers; start those that do not run (`actd start`), and check the endpoints")
                    raise error
                show(done)
        if error:
            note(f"there is no member list: {error}")
        return readings, examining.findings()


def _role(reading: Reading, member: MemberReading) -> str:
    if member.refuses_entries or (member.state.damage and not member.state.damage.usable):
        return "no store"
    if not reading.works(member):
        return (
            "no leader" if member.answers and not member.state.has_leader else "cut off" if member.answers else "down"
        )
    if member.id in reading.newest.spares:
        return "spare"
    if reading.is_joining(member):
        return "joining"
    if reading.catches_up(member):
        return "catching up"
    return "leader" if member is reading.leader else "learner" if member.member.is_learner else "follower"


def _repairs(reading: Reading) -> list[dict[str, str]]:
    """Return the last repair of each member, and those that wait."""
    names = {each.id: each.name for each in reading.members}
    repairs = []
    for member in reading.answering:
        if repair := member.state.repair:
            repairs.append({**dict(repair), "member": member.name, "time": time_text(repair.time)})
        repairs += [
            {**dict(each), "member": names.get(each.member, each.member), "state": "waiting"}
            for each in member.state.waiting_repairs
        ]
    return repairs


def _story(repair: dict[str, str]) -> str:
    if repair["state"] == "waiting":
        return f"{repair['member']} needs a repair ({repair['cause']}), and waits for {repair['waits_for']}."
    verb = "has repaired itself" if repair["state"] == "done" else "is catching up after a repair"
    story = f"{repair['member']} {verb} ({repair['time']}): {repair['reason'].rstrip('.')}."
    story += f" Its id was {repair['replaced']}." if repair["replaced"] else ""
    return story + (f" Its old data is in {repair['kept']}." if repair["kept"] else "")


def _summary(reading: Reading) -> dict[str, Any]:
    version = reading.newest.cluster_version
    members = [
        {
            "name": each.name,
            "id": each.id,
            "role": _role(reading, each),
            "is_voter": not each.member.is_learner,
            "release": each.release or None,
            "lag_entries": reading.lag(each),
            "size_bytes": int(each.state.size_bytes) if each.answers else None,
            "quota_bytes": int(each.quota_bytes) if each.answers else None,
            "client_urls": each.member.client_urls,
            "peer_urls": each.member.peer_urls,
            "error": each.error or None,
        }
        for each in reading.members
    ]
    return {
        "members": members,
        "failures_tolerated": reading.failures_tolerated,
        "revision": max(each.state.revision for each in reading.members),
        "cluster_version": version.version if version else reading.newest.etcd_cluster_version,
        "is_version_held": bool(version and version.held),
        "is_read_only": reading.newest.is_following,
        "alarms": reading.alarms,
        "repairs": _repairs(reading),
        "backup": state.model_dump() if (state := backup_state(reading)) else None,
    }


@with_connection
def status(connection: Connection, as_json: Json = False) -> None:
    """Show the members, and how many more failures the cluster tolerates."""
    (reading,), findings = asyncio.run(examine(connection, 1))
    if any(each.kind in FAULTS for each in passing(reading)):  # only a second reading makes it a finding
        (_, reading), findings = asyncio.run(examine(connection, 2))
    summary = _summary(reading)
    summary["faults"] = [each.title for each in findings if each.severity == "bad" and each.kind in FAULTS]
    if as_json:
        print_json(summary)
    else:
        rows = []
        for each in summary["members"]:
            facts = ["-"] * 3
            if each["size_bytes"] is not None:
                quota = f" of {size_text(each['quota_bytes'])}" if each["quota_bytes"] else ""
                facts = [each["release"], f"{each['lag_entries']:,}", size_text(each["size_bytes"]) + quota]
            rows.append([each["name"], each["id"], each["role"], *facts, ",".join(each["client_urls"])])
        print_table(("member", "id", "role", "release", ">lag", ">size", "clients"), rows)
        version = f"{summary['cluster_version'] or 'unknown'}{' (held)' if summary['is_version_held'] else ''}"
        lines = ["", tolerance_text(reading)]
        lines.append(
            f"Revision {summary['revision']}, cluster version {version}, alarms: {', '.join(reading.alarms) or 'none'}."
        )
        lines += [f"{READ_ONLY}: it follows etcd or a backup."] * summary["is_read_only"]
        lines += [state.text] if (state := backup_state(reading)) else []
        lines += [f"{each.name}: {each.error}" for each in reading.members if each.error]
        lines += [f"BAD: {title}; see `actdctl doctor`." for title in summary["faults"]]
        for line in (*lines, *map(_story, summary["repairs"])):
            print_line(line)
    is_well = all(each.answers and not each.state.damage for each in reading.members)
    is_well &= all(each["role"] in ("leader", "follower", "learner", "spare") for each in summary["members"])
    is_well &= not (reading.alarms or summary["faults"])
    raise typer.Exit(Exit.OK if is_well else Exit.UNAVAILABLE if reading.failures_tolerated < 0 else Exit.NO)


@with_connection
def doctor(
    connection: Connection,
    bundle: Annotated[
        Path | None, typer.Option(dir_okay=False, help="also write a new file for support, without keys or secrets")
    ] = None,
    as_json: Json = False,
) -> None:
    """Say what is wrong with the cluster, show the evidence, and name the commands that repair it."""
    if bundle is not None and exists(bundle):
        raise FileExistsError(errno.EEXIST, os.strerror(errno.EEXIST), bundle)
    readings, findings = asyncio.run(examine(connection, 2, with_metrics=bundle is not None))
    gaps = [f"{NOT_AT_ETCD}: etcd does not report them"] * any(not each.is_actd for each in readings[-1].answering)
    gaps += [f"the clients of {each.name}: {each.error}" for each in readings[-1].answering if each.error]
    gaps += ["other users' clients: only root sees them"] * any(
        each.load.is_restricted for each in readings[-1].members if each.load
    )
    remarks = list(notes(readings[-1]))
    if as_json:
        found, noted = ([each._asdict() for each in some] for some in (findings, remarks))
        print_json({"findings": found, "notes": noted, "not_checked": gaps})
    else:
        for finding in findings:
            print_finding(finding)
            print_line()
        if not findings:
            print_line(f"Nothing is wrong. {tolerance_text(readings[-1])}")
        if scrubs := scrub_text(readings[-1]):
            print_line(scrubs)
        for gap in gaps:
            print_line(f"Not checked: {gap}.")
        for remark in remarks:
            is_urgent = remark.kind in ("read_only", "large_deletion")
            if is_urgent or all(each.severity != "bad" for each in findings):
                print_line()
                print_finding(remark)
    if bundle is not None:
        _write_bundle(bundle, readings, findings)
    raise typer.Exit(Exit.NO if findings else Exit.OK)


def print_finding(finding: Finding) -> None:
    print_line(f"{finding.severity.upper()}: {finding.title}")
    for line in (finding.evidence, finding.remedy, *(f"  $ {command}" for command in finding.commands)):
        print_line(f"  {line}")


def _write_bundle(path: Path, readings: list[Reading], findings: list[Finding]) -> None:
    """Write what the members have said about themselves. Not what they have said about clients: keys can be secret."""
    shown = [each._replace(evidence="left out") if each.kind in ROOT_ONLY_KINDS else each for each in findings]
    content = {
        "actdctl": describe(),
        "findings": [finding._asdict() for finding in shown],
        "readings": [
            {
                "time": reading.time,
                **_summary(reading),
                "status": {each.name: each.status.model_dump() for each in reading.members if each.status},
                "state": {each.name: each.state.model_dump() for each in reading.answering},
                "metrics": {each.name: dict(each.metrics) for each in reading.members if each.metrics},
            }
            for reading in readings
        ],
    }
    with os.fdopen(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "w") as file:
        json.dump(content, file)
    note(f"the support bundle is in {path}")
