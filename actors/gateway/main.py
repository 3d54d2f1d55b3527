"""The entry point of the gateway's process: creates the core, the links, the listeners and the loop."""

import asyncio
import os
import time
from collections.abc import Iterator, Sequence
from functools import partial
from typing import Final

import uvloop
import zmq

from actors.gateway.actor import Gateway
from actors.gateway.apis.app import build_app
from actors.gateway.apis.json.api import JsonGateway
from actors.gateway.apis.pages.node import NodeView
from actors.gateway.apis.pages.routes import SharedPage, debug_routes, monitoring_routes
from actors.gateway.apis.pages.symptoms import read_setup
from actors.gateway.apis.rpc import GrpcServerState, all_methods
from actors.gateway.apis.v2.calls import V2Calls
from actors.gateway.apis.v2.routes import v2_routes
from actors.gateway.loop import GatewayLoop
from actors.gateway.services.health import HEALTH_WATCH, HealthService
from actors.gateway.services.status import STATUS, StatusStream
from actors.gateway.services.usage import audit
from actors.gateway.transports.http2.asgi import PageQueue
from actors.gateway.transports.listener.memory import ClientMemory
from actors.gateway.transports.listener.port import ClientPort
from actors.gateway.transports.local import listen_locally
from actors.gateway.transports.zmq.endpoint import ZmqEndpoint
from actors.links.poller import SocketPoller
from actors.runtime.process import ProcessContext
from actors.runtime.sockets import addresses_by_socket, listen_address_of
from actors.runtime.tuning import tune_garbage_collection
from actors.tls.certificates import open_tls
from actors.tls.expiry import CertificateExpiry
from config.cluster import LimitsConfig
from protocol.documents.status import MemberStatus
from protocol.messages import gateway_raft
from protocol.urls import Address
from storage.volumes import Volumes

METRICS_CONNECTIONS_MAX: Final = 128
"""Anybody may reach a port for metrics, and the kernel keeps a page for each connection that does not read."""


def run_gateway(context: ProcessContext) -> int:
    """Run the gateway until it halts; return the process's exit status: 0 after a requested stop, 1 after a failure."""
    loop = uvloop.new_event_loop()
    asyncio.set_event_loop(loop)
    zmq_context: zmq.Context[zmq.Socket[bytes]] = zmq.Context()
    core = Gateway(context.identity, context.config, context.disk())
    sockets = SocketPoller()
    links = context.open_links(sockets, zmq_context, "gateway")
    core.unix_ns = time.time_ns
    volumes = Volumes(context.disk().root, context.config.storage)
    core.quota.spare_bytes = partial(core.spools.spare_bytes, volumes.spare_bytes)
    core.quota.free_bytes = volumes.store_free_bytes
    gateway = GatewayLoop(core, loop, links, context.supervisor_link, lambda report: view.on_metrics(report))
    health = HealthService(serving=False)

    def on_serving() -> None:
        health.start_serving()
        # The supervisor learns from the member table which addresses clients can use.
        served = gateway_raft.LeadershipChanged(term=core.term, leader=core.leader, members=core.members)
        context.supervisor_link.send(served)

    core.readiness.on_ready = on_serving
    core.streams.serve(HEALTH_WATCH, health.open_watch)
    shared = GrpcServerState(gateway.dispatcher, all_methods(), context.config.limits, health)

    view = NodeView(shared, core, context.identity)
    view.request_metrics = gateway.request_metrics
    expiry = CertificateExpiry(context.node, context.data_dir)
    expiry.warn_daily(loop)

    def read_node(status: MemberStatus) -> None:
        status.has_auth = core.access.enabled if core.access.revision else None  # the store has not said yet
        read_setup(context.config, context.node, context.data_dir, core.quota.headroom_bytes, status)
        expiry.measure(status)

    view.read_setup = read_node
    status = SharedPage(view.status)
    core.streams.serve(STATUS, lambda stream, _now: StatusStream(stream, status.get(), gateway.dispatcher.plan_turn))
    view.has_peer_source_address = bool(context.node.peer_source_address)
    memory = ClientMemory(context.config.limits.max_pending_bytes, core.metrics)
    for port in _client_ports(context, core, shared, view):
        gateway.listeners.append(port)
        memory.sources.append(port.buffering_connections)
        core.client_list.sources.append(port.client_connections)
    if context.node.zmq:
        zmq_listener = _zmq_endpoint(context, gateway)
        gateway.listeners.append(zmq_listener)
        memory.sources.append(zmq_listener.buffering_connections)
        core.client_list.sources.append(zmq_listener.client_connections)
    memory.start(loop)
    _local_port = listen_locally(gateway.dispatcher, context.disk().root)
    tune_garbage_collection()
    os.umask(context.umask)  # the operator's umask decides who can connect to the client port's socket files
    with audit.recording(core, volumes):
        halt = gateway.run()
    zmq_context.term()
    sockets.close()
    loop.close()
    return 1 if halt.failed else 0


def _zmq_endpoint(context: ProcessContext, gateway: GatewayLoop) -> ZmqEndpoint:
    new_cipher = None
    if context.node.curve.enabled:
        from actors.gateway.transports.zmq.cipher import CurveServer  # loads libsodium

        new_cipher = CurveServer(context.node.curve, gateway.core.metrics).new_cipher
    return ZmqEndpoint(gateway.dispatcher, context.identity, context.config, context.node.zmq, new_cipher)


def _client_ports(
    context: ProcessContext, core: Gateway, shared: GrpcServerState, view: NodeView
) -> Iterator[ClientPort]:
    """Yield the ports for clients, and those for metrics, which have no gRPC method and only a few pages."""
    http, limits = context.config.http, context.config.limits
    tls = open_tls(context.node, context.data_dir, core.metrics)

    def port(
        addresses: Sequence[Address], state: GrpcServerState, pages: PageQueue, limits: LimitsConfig = limits
    ) -> ClientPort:
        secure = [address.secure for address in addresses]
        where = listen_address_of(addresses[0])
        return ClientPort(where, state, pages, limits, tls if any(secure) else None, tls_is_optional=not all(secure))

    monitoring = monitoring_routes(view)
    routes = monitoring | debug_routes(view)
    if http.json_gateway:
        routes |= JsonGateway(shared, lambda: core.access.enabled).routes
    if http.v2_api:
        routes |= v2_routes(V2Calls(shared, lambda: core.access.must_authorize, http.v2_key_space), view)
    all_pages, monitoring_pages = PageQueue(build_app(routes, http)), PageQueue(build_app(monitoring, http))
    for addresses in addresses_by_socket(context.node.client_listeners):
        yield port(addresses, shared, all_pages)
    for addresses in addresses_by_socket(context.node.inherited_listeners):
        inherited = port(addresses, shared, all_pages)
        # Only after a switch: etcd must be able to start again, and its clients must not find another store.
        inherited.may_listen = lambda: core.watermark.is_caught_up and core.has_followed and not core.is_following
        yield inherited
    few = limits.model_copy(update={"max_connections": min(limits.max_connections, METRICS_CONNECTIONS_MAX)})
    for address in context.node.metrics_listeners:
        yield port((address,), GrpcServerState(shared.dispatcher, {}, limits, shared.health), monitoring_pages, few)
