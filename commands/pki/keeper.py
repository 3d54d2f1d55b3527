"""The keeper: the process of a node that renews its certificates, admits new machines, and takes part in rotations.

It runs beside the supervisor, so it also works while the node has no data or no quorum, and no actor waits for it.
Invariants: the authorities' keys are sent only for a valid token, and only after the disk has the caller; keepers never
call each other; a certificate counts only if its authority is trusted when the request takes effect; a stranger gets at
most one handshake per `ACCEPT_PAUSE_S`, and `STRANGER_BYTES_MAX` bytes are read within `STRANGER_S_MAX`.
"""

import logging
import os
import signal
import socket
import ssl
import statistics
import sys
import threading
import time
from collections.abc import Callable, Collection
from contextlib import suppress
from pathlib import Path
from typing import Final, NoReturn

import structlog
from cryptography.x509 import load_der_x509_certificate
from pydantic import ValidationError
from setproctitle import setproctitle

import actd
from actd.ctl.user_names import check_not_made_again, claim_name
from actors.links.sockets import bind_tcp
from actors.supervisor.process import EXIT_FAILED, die_with_parent, run_in_child_process
from actors.tls.contexts import common_name_of, load_revocation_lists
from actors.tls.expiry import DAY_S
from actors.tls.peers import plain_host
from actors.tls.trust import cas_of
from actors.tls.x509 import issue_for_request
from commands.pki import port
from commands.pki.authorities import SIDES, TOKEN_TTL_S, Authorities, Caller, Side, Token
from commands.pki.directory import ASKING_S, NodeDirectory, listen_address
from commands.pki.ended import commit_ended, read_ended
from config.flags.values import Settings
from protocol.errors import ConfigError, DiskFailed, NodeError, StartRefused
from protocol.urls import Address, parse_url

CONNECTIONS_MAX: Final = 64
CONNECTIONS_PER_HOST_MAX: Final = 8
ACCEPT_PAUSE_S: Final = 0.02
REFUSAL_PAUSE_S: Final = 0.001
STRANGER_BYTES_MAX: Final = 4096
STRANGER_S_MAX: Final = 5.0
"""For the handshake, and again for the request."""
CALL_S_MAX: Final = 8.0
"""For a call to the own node, and for a connection to a new one."""
INTERVAL_S: Final = 5.0
"""Between looks at the certificates and at the member list, and before a restart."""
LOOKS_PER_LIFETIME_MIN: Final = 30
ROTATION_S_MAX: Final = 300.0
"""For so long a rotation whose machine has vanished keeps others from beginning."""
ROTATION_WAIT_S: Final = 1.0
"""For the connection of a rotation that has just ended."""
STEP_S_MAX: Final = 2.0
STEADY_S: Final = 3600.0
MEASURING_S: Final = 10.0
"""Within this time the pings replace all their samples of the other clocks, and the status has the result."""


def listen(address: Address) -> socket.socket:
    """Return a listening socket. Raise `ConfigError` if the address cannot be used."""
    try:
        listener = bind_tcp(socket.AF_INET6 if ":" in address.host else socket.AF_INET, (address.host, address.port))
    except OSError as error:
        remedy = "the host must be an address of this machine, and the port must be free"
        raise ConfigError(f"cannot listen on {address.host_port}: {error.strerror}; {remedy}") from error
    listener.listen()
    return listener


class Clock:
    """This machine's clock, which can be set at any time."""

    def __init__(self, node: NodeDirectory) -> None:
        self._node, self._is_set = node, False
        self._since_s = time.monotonic()
        self._origin_s = time.time() - self._since_s

    @property
    def steady_s(self) -> float:
        """For how long it is known not to have been set, as of the last `others_ahead_s`."""
        return time.monotonic() - self._since_s

    def others_ahead_s(self) -> list[float]:
        """Return `clocks_ahead_s`; nothing while those can have been measured before this clock was set."""
        ahead_s, now_s = self._node.clocks_ahead_s(), time.monotonic()
        origin_s = time.time() - now_s
        if abs(origin_s - self._origin_s) > STEP_S_MAX:
            self._origin_s, self._since_s, self._is_set = origin_s, now_s, True
        return [] if self._is_set and self.steady_s < MEASURING_S else ahead_s


class Keeper:
    """Renews what is due when it is created. Then it has a thread for renewals, the member list and each connection."""

    def __init__(self, directory: Path, settings: Settings) -> None:
        """`settings` are those with which the node runs. They need not come from the file in `directory`."""
        self._node = NodeDirectory(directory)
        self._node.running = self._node.settings()
        self._settings = settings
        with suppress(OSError, DiskFailed, ConfigError):  # the old certificates may do; `_run` tries again, and reports
            self._node.renew()
        self._log = structlog.get_logger(actor="keeper")
        every_level = structlog.make_filtering_bound_logger(logging.DEBUG)
        self._audit = structlog.wrap_logger(None, wrapper_class=every_level, actor="keeper")
        """For who gets keys, or tries to. No log level hides that."""
        self._clock = Clock(self._node)
        self._supervisor = 0
        """The id of its process, once the keeper runs beside it."""
        self._user_failures: dict[str, str] = {}
        self._callers: list[str] = []
        """The host of each open connection."""
        self._rotation, self._rotating_host = threading.Lock(), ""

    def start(self) -> None:
        """Fork a process that runs the keeper, restarts it, and ends with this process."""
        self._supervisor = os.getpid()
        if os.fork():
            return
        try:
            die_with_parent(self._supervisor, signal.SIGKILL)
            signal.signal(signal.SIGINT, signal.SIG_IGN)  # Ctrl-C reaches the whole process group
            setproctitle(f"actd: {self._node.member().name} keeper")
            while True:
                try:
                    run_in_child_process(self._run, lambda: False)
                except StartRefused as error:
                    self._log.error("keeper_failed", reason=str(error), restart_in_s=INTERVAL_S)
                time.sleep(INTERVAL_S)
        finally:
            os._exit(EXIT_FAILED)

    def check_not_rolled_back(self) -> None:
        """Raise `StartRefused` if the data is newer than the keys. A takeover or a restore can have just made it."""
        try:
            self._node.check_not_rolled_back()
        except ConfigError as error:
            raise StartRefused(str(error)) from error

    def _run(self) -> NoReturn:
        node = self._node
        self._renew()  # first, so that it also happens if the port is taken
        interval_s = min(INTERVAL_S, node.authorities().lifetime_s / LOOKS_PER_LIFETIME_MIN)
        for task in ((self._renew, interval_s), (self._follow_members, INTERVAL_S)):
            threading.Thread(target=self._repeat, args=task, daemon=True).start()
        peer_url = node.settings().parts("listen-peer-urls")[0]
        listener = listen(port.keeper_address(listen_address(peer_url).url))
        while True:
            connection, (host, *_) = listener.accept()
            if len(self._callers) >= CONNECTIONS_MAX or self._callers.count(host) >= CONNECTIONS_PER_HOST_MAX:
                connection.close()
                time.sleep(REFUSAL_PAUSE_S)
                continue
            self._callers.append(host)
            threading.Thread(target=self._serve, args=(connection, host), daemon=True).start()
            time.sleep(ACCEPT_PAUSE_S)

    def _repeat(self, task: Callable[[], None], interval_s: float) -> NoReturn:
        failure = ""
        while True:
            time.sleep(interval_s)
            try:
                task()
                failure = ""
            except Exception as error:  # noqa: BLE001 - such as a full disk; the next attempt can succeed
                if str(error) != failure:
                    self._log.error("keeper_task_failed", task=task.__name__, reason=str(error))
                failure = str(error)

    def _renew(self) -> None:
        for path in self._node.restrict_secrets():
            remedy = "unless you trust every user of this machine: `actd rotate --grace 0s`"
            self._audit.error("secrets_were_readable", folder=str(path), remedy=remedy)
        for path in self._node.trusting_ended():
            remedy = "find out what has restored it, and treat what a holder of the old keys could reach as disclosed"
            self._audit.error("ended_ca_was_trusted", file=str(path), remedy=remedy)
        try:
            for path in self._node.renew():
                self._log.info("certificate_issued", file=str(path))
        finally:
            if self._supervisor and self._node.trusting_ended():  # it would not start with these files either
                reason = "its ports trust keys that a rotation has ended, and it cannot write newer ones"
                self._audit.error("node_stops", reason=reason, remedy="run `actd join` with a new token")
                os.kill(self._supervisor, signal.SIGTERM)
        before, self._user_failures = self._user_failures, self._node.user_failures
        for user, reason in self._user_failures.items() - before.items():
            self._log.error("keeper_task_failed", task="_renew", user=user, reason=reason)

    def _follow_members(self) -> None:
        # The node itself reports why it does not answer.
        with suppress(actd.ActdError), self._node.client(CALL_S_MAX) as client:
            self._node.remember(client.members(linearizable=False))
            self._retire(client.auth.users)
            if not self._node.has_leader:
                return
            if self._node.is_copy is not False and client.members():  # so it is no copy that waits for its fork
                self._node.note_place()
            self._end_graces()
            for file in self._node.unnoted.glob("*"):
                claim_name(client, file.name)
                file.unlink()
            commit_ended(client, read_ended(self._node.data))

    def _end_graces(self) -> None:
        """Once the members' clocks say that a grace is over, this one has no say.

        A lone clock can be ahead, so it must not have been set for as long as the grace lasts, or for `STEADY_S`: by
        then the old files have been refused for a while anyway.
        """
        authorities, now_s = self._node.authorities(), time.time()
        if authorities.graces_until(sys.float_info.max) and (ahead_s := self._clock.others_ahead_s()):
            for each in authorities.graces_until(now_s + statistics.median_low(ahead_s)):
                if len(ahead_s) > 1 or self._clock.steady_s >= min(each.predecessors_end - each.made_s, STEADY_S):
                    each.predecessors_end_s = 0
                    self._node.merge(authorities)

    def _retire(self, list_users: Callable[[], Collection[str]]) -> None:
        for user in self._node.retire_users(list_users):
            self._log.warning("credentials_retired", user=user, reason="the user was deleted")

    def _users(self) -> Collection[str]:
        with self._node.client(ASKING_S) as client:
            return client.auth.users()

    # --- requests -----------------------------------------------------------------------------------

    def _context(self, side: Side) -> ssl.SSLContext:
        context = port.tls_context(
            ssl.PROTOCOL_TLS_SERVER, self._node.ca(side).read_bytes(), self._node.certificate(side)
        )
        context.verify_mode = ssl.CERT_OPTIONAL
        context.num_tickets = 0  # a session of one side could be resumed at the other
        return context

    def _serve(self, plain: socket.socket, host: str) -> None:
        def select_side(connection: ssl.SSLObject | ssl.SSLSocket, name: str | None, _context: object) -> None:
            if name == port.MEMBERS_NAME:
                connection.context = self._context("members")

        try:
            with plain, suppress(OSError, ValidationError):
                clients = self._context("clients")
                clients.sni_callback = select_side
                plain.settimeout(STRANGER_S_MAX)
                with clients.wrap_socket(plain, server_side=True) as connection:
                    name = common_name_of(connection.getpeercert() or {})
                    side: Side = "clients" if connection.context is clients else "members"
                    certificate = connection.getpeercert(binary_form=True) or b""
                    caller = Caller(plain_host(host), name, side, certificate, cas_of(connection.context))
                    bytes_max = port.MESSAGE_BYTES_MAX if name and side == "members" else STRANGER_BYTES_MAX
                    request = port.REQUEST.validate_json(port.receive(connection, bytes_max, STRANGER_S_MAX))
                    reply = self._reply(request, caller)
                    connection.settimeout(STRANGER_S_MAX)
                    is_member = name and side == "members" and not reply.refusal
                    if is_member and isinstance(request, port.Hello) and request.holds:
                        self._hold(connection, reply, caller)
                    else:
                        port.send(connection, reply)
        finally:
            self._callers.remove(host)

    def _hold(self, connection: ssl.SSLSocket, reply: port.Reply, caller: Caller) -> None:
        """Answer, and refuse other rotations until the caller hangs up. Two at once could each end the other's keys."""
        if not self._rotation.acquire(timeout=ROTATION_WAIT_S):
            refusal = (
                f"{self._rotating_host} is running a rotation, so nothing was changed; run this again when it has "
                f"ended, at the latest in {ROTATION_S_MAX / 60:.0f} minutes"
            )
            port.send(connection, port.Reply(refusal=refusal))
            return
        try:
            self._rotating_host = caller.host
            port.send(connection, reply)
            connection.settimeout(ROTATION_S_MAX)
            connection.recv(1)
        finally:
            self._rotation.release()

    def _reply(self, request: port.Request, caller: Caller) -> port.Reply:
        try:
            self._check_revocation(caller)
            match request:
                case port.Hello():
                    own = self._node.authorities()
                    reply = port.Reply(certificates=own.certificates(), generations=own.generations, time_s=time.time())
                    obstacle = self._node.obstacle_to_rotation(self._settings) if caller.name else ""
                    return reply.model_copy(
                        update={"obstacle": obstacle, "is_rotating": own.is_rotating and bool(caller.name)}
                    )
                case port.Join():
                    return self._admit(request, caller)
                case port.Merge() if caller.name and caller.side == "members":
                    return self._merge(request, caller)
                case port.Renew() if caller.name and caller.side == "clients":
                    return self._renew_user(request, caller)
            return port.Reply(refusal="this request needs another certificate")
        except actd.ActdError as error:
            return port.Reply(refusal=str(error), is_temporary=True)
        except (NodeError, OSError, ValueError) as error:
            return port.Reply(refusal=str(error))

    def _check_revocation(self, caller: Caller) -> None:
        """Raise `ConfigError` if the node's port refuses the certificate, or a thief would get a new one for it."""
        file = self._settings.text("client-crl-file" if caller.side == "clients" else "peer-crl-file")
        if file and caller.certificate:
            serial = load_der_x509_certificate(caller.certificate).serial_number
            if serial in load_revocation_lists(file).serials:
                raise ConfigError("this certificate is revoked")

    def _merge(self, request: port.Merge, caller: Caller) -> port.Reply:
        if request.recipients:  # or a user that was deleted a moment ago gets a certificate of the new CA
            try:
                self._retire(self._users)
            except actd.ActdError:
                if request.users is not None:
                    self._retire(request.users.copy)
        merged = self._node.merge(request.authorities, caller)
        is_finished = not merged.is_rotating
        self._audit.warning("authorities_received", caller=caller.host, **merged.generations, is_finished=is_finished)
        for peer_url in request.recipients:
            self._audit.warning("rotation_recipient", peer_url=peer_url, caller=caller.host)
        signers = [merged.signer(side).certificate for side in SIDES]
        return port.Reply(certificates=signers, generations=merged.generations)

    def _authorities_for(self, token: str, caller: Caller) -> Authorities:
        """Return the present authorities if the token is valid for them; otherwise log it, and raise `ConfigError`."""
        authorities = self._node.authorities()
        try:
            authorities.check_token(token)
        except ConfigError as error:
            self._audit.warning("join_token_refused", caller=caller.host, reason=str(error).partition(";")[0])
            raise
        return authorities

    def _admit(self, request: port.Join, caller: Caller) -> port.Reply:
        self._authorities_for(request.token, caller)
        self._audit.info("join_token_used", caller=caller.host, peer_url=request.peer_url)
        if request.peer_url and not self._node.has_leader:
            return port.Reply(refusal="this member has no leader; see `actdctl doctor` there", is_temporary=True)
        left_s, ahead_s = Token.parse(request.token).end_s - time.time(), self._clock.others_ahead_s()
        if doubt := _doubt_of_end(left_s, ahead_s, self._clock.steady_s):
            self._audit.warning("join_token_refused", caller=caller.host, reason=doubt.partition(";")[0])
            return port.Reply(refusal=doubt, is_temporary=True)
        with self._node.client(CALL_S_MAX) as client:
            try:
                members = client.members(linearizable=request.peer_url is not None)
            except actd.ActdError:
                if request.peer_url is not None:
                    raise
                members = ()  # the quorum can depend on a member that has missed a rotation, and returns with its data
            if request.peer_url and not any(request.peer_url in member.peer_urls for member in members):
                _check_reachable(parse_url(request.peer_url))
                try:
                    # It is a learner, without effect on the quorum, until the leader sees that it has caught up.
                    client.member_add([request.peer_url])
                except actd.ActdError as error:
                    return port.Reply(refusal=_obstacle(members) or str(error), is_temporary=True)
                self._log.info("member_admitted", peer_url=request.peer_url)
                members = client.members()
        self._node.remember(members)
        authorities = self._authorities_for(request.token, caller)  # a rotation can have ended the token meanwhile
        self._node.note_recipient(caller.host)
        self._audit.info("authorities_sent", caller=caller.host, **authorities.generations)
        return port.Reply(authorities=authorities, members=list(members), shared_flags=self._node.shared_flags())

    def _renew_user(self, request: port.Renew, caller: Caller) -> port.Reply:
        self._end_graces()
        authorities, user = self._node.authorities(), caller.name
        authorities.check_caller(caller)
        signer = authorities.signer("clients")
        if signer.predecessors_end_s is None:
            # Otherwise the thief of the previous key could get a certificate that outlasts `--grace 0s`.
            return port.Reply(refusal="a rotation has not finished; `actd rotate` on a member finishes it")
        with self._node.client(CALL_S_MAX) as client:
            if user not in client.auth.users():
                return port.Reply(refusal=f"the user {user} was deleted")
            try:
                check_not_made_again(client, user)
            except actd.RequestRefused as error:
                return port.Reply(refusal=str(error))
            members = client.members()
        certificate = issue_for_request(signer.pair, request.signing_request, user, authorities.lifetime_s / DAY_S)
        fields = {"serial": f"{certificate.serial_number:x}", "until": f"{certificate.not_valid_after_utc}"}
        self._audit.info("certificate_issued", user=user, caller=caller.host, **fields)
        files = [authorities.bundle("clients"), authorities.chain("clients", certificate)]
        return port.Reply(certificates=files, members=list(members))


def _doubt_of_end(left_s: float, ahead_s: list[float], steady_s: float) -> str:
    """Return why a token may be valid only because this clock is behind; "" if nothing suggests that."""
    if ahead_s and left_s < statistics.median_high(ahead_s):
        return "the token has expired by the clocks of the other members; set the clock of this one"
    if not ahead_s and not 0 <= TOKEN_TTL_S - left_s <= steady_s + 1:
        return "this member cannot compare its clock yet; if that lasts, run `actd token` there, without --ttl"
    return ""


def _check_reachable(peer: Address) -> None:
    try:
        socket.create_connection((peer.host, peer.port), CALL_S_MAX).close()
    except OSError as error:
        remedy = "open the port in the firewall, or give another address with --host"
        raise ConfigError(
            f"cannot reach the new node at {peer.host_port}: {error.strerror or error}; {remedy}"
        ) from error


def _obstacle(members: tuple[actd.Member, ...]) -> str:
    """Return the reason if an unfinished join prevents the next one."""
    for member in members:
        if not member.name:
            remedy = f"repeat `actd join` there, or run `actdctl member remove {member.id:x}`"
            return f"{member.peer_urls[0]} has not finished joining; if it stays so, {remedy}"
    return ""
