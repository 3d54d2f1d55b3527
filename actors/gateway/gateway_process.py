"""The entry point of the gateway's process: creates the core, the links, the listeners and the loop."""

import asyncio
import os
import time
from collections.abc import Iterator, Sequence

import uvloop
import zmq

from actors.gateway.gateway_core import GatewayCore
from actors.gateway.gateway_loop import GatewayLoop
from actors.gateway.grpc.health_service import HealthService
from actors.gateway.grpc.method_metrics import GrpcServerState, all_methods
from actors.gateway.http.metrics_page import MetricsPage, Sample
from actors.gateway.http.node_metrics_and_debug_vars import NodeView
from actors.gateway.http.pages_of_each_port import PortPages
from actors.gateway.http1.http1_server import HttpStack
from actors.gateway.listener.client_memory import ClientMemory
from actors.gateway.listener.client_port import ClientPort
from actors.gateway.listener.zmq_descriptor_limit import ZmqConnectionLimiter, descriptors_max
from actors.gateway.rpc_table import HEALTH_WATCH, METHODS, STREAM_METHODS
from actors.gateway.zmq.curve_authentication import open_curve
from actors.gateway.zmq.zmq_endpoint import ZmqEndpoint
from actors.links.socket_poller import SocketPoller
from actors.runtime.listening_sockets import addresses_by_socket, listen_address_of
from actors.runtime.process_entry_points import ProcessContext
from actors.runtime.process_tuning import tune_garbage_collection
from actors.tls.certificate_choice import open_tls
from actors.tls.ssl_contexts import ServerTls
from protocol.etcd_version import ETCD_VERSION, STORAGE_VERSION
from protocol.messages import gateway_raft
from protocol.urls import Address


class _Ports:
    """Creates the gateway's ports for gRPC and HTTP."""

    def __init__(self, gateway: GatewayLoop, context: ProcessContext, tls: ServerTls | None) -> None:
        self._gateway = gateway
        self._limits = context.config.limits
        self._tls = tls
        self.opened: list[ClientPort] = []

    def open(self, addresses: Sequence[Address], calls: GrpcServerState, http1: HttpStack) -> None:
        """Create the port for addresses that share a socket. It listens when the gateway starts."""
        secure = [address.secure for address in addresses]
        tls = self._tls if any(secure) else None
        where, tls_is_optional = listen_address_of(addresses[0]), not all(secure)
        port = ClientPort(
            self._gateway.dispatcher, where, calls, http1, self._limits, tls=tls, tls_is_optional=tls_is_optional
        )
        self._gateway.listeners.append(port)
        self.opened.append(port)


def run_gateway(context: ProcessContext) -> int:
    """Run the gateway until it halts; return the process's exit status: 0 after a requested stop, 1 after a failure."""
    loop = uvloop.new_event_loop()
    asyncio.set_event_loop(loop)
    zmq_context: zmq.Context[zmq.Socket[bytes]] = zmq.Context()
    core = GatewayCore(context.identity, context.config, context.disk())
    curve = open_curve(context.node.curve, zmq_context, core.metrics)
    sockets = SocketPoller()
    links = context.open_links(sockets, zmq_context, "gateway")
    core.members.calls.unix_s = lambda: int(time.time())
    core.unix_ns = time.time_ns
    gateway = GatewayLoop(core, loop, links, context.supervisor_link, lambda report: view.on_metrics(report))
    health = HealthService(serving=False)

    def on_serving() -> None:
        health.start_serving()
        # The supervisor learns from the member table which addresses clients can use.
        served = gateway_raft.LeadershipChanged(term=core.term, leader=core.leader, members=core.members.views)
        context.supervisor_link.send(served)

    core.catch_up.on_serving = on_serving
    core.streams.serve(HEALTH_WATCH, health.open_watch)
    shared = GrpcServerState(gateway.dispatcher, all_methods(METHODS, STREAM_METHODS), context.config.limits, health)

    def samples() -> Iterator[Sample]:
        yield from view.samples()
        yield from shared.samples()

    page = MetricsPage(core.metrics, samples)
    view = NodeView(gateway.dispatcher, core, context.identity, page, (ETCD_VERSION, STORAGE_VERSION))
    view.request_metrics = gateway.request_metrics
    view.has_peer_source_address = bool(context.node.peer_source_address)
    pages = PortPages(core, view, shared)
    http1 = pages.for_client_ports()
    limits = context.config.limits
    tls = open_tls(context.node, context.data_dir, core.metrics)
    memory = ClientMemory(limits.max_pending_bytes, core.metrics)
    ports = _Ports(gateway, context, tls)
    for addresses in addresses_by_socket(context.node.client_listeners):
        ports.open(addresses, shared, http1)
    if context.node.metrics_listeners:
        no_calls, metrics_pages = pages.for_metrics_ports()
        for address in context.node.metrics_listeners:
            ports.open((address,), no_calls, metrics_pages)
    memory.sources += [port.buffering_connections for port in ports.opened]
    core.client_list.sources += [port.client_connections for port in ports.opened]
    if context.node.zmq:
        zmq_listener = ZmqEndpoint(
            gateway.dispatcher, zmq_context, context.identity, context.config, context.node.zmq, core.metrics, curve
        )
        gateway.listeners.append(zmq_listener)
        memory.sources.append(zmq_listener.buffering_connections)
        core.client_list.sources.append(zmq_listener.client_connections)
        ZmqConnectionLimiter(int(context.node.zmq.rpartition(":")[2]), descriptors_max()).start(loop)
    memory.start(loop)
    tune_garbage_collection()
    os.umask(context.umask)  # the operator's umask decides who can connect to the client port's socket files
    halt = gateway.run()
    if curve is not None:
        curve.close()
    zmq_context.term()
    sockets.close()
    loop.close()
    return 1 if halt.failed else 0
