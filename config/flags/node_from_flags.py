"""Translates flag settings into the configuration, initial members, data directory and logging of a node.

Invariant: this module or those in `config.flags.translation` read every flag that is `SUPPORTED`. If the configuration
refuses a value, the error names the flag.
"""

from pathlib import Path
from typing import Any, NamedTuple

from pydantic import ValidationError

from config.cluster_settings import ClusterConfig
from config.flags.given_values import Settings, data_dir_of
from config.flags.translation.auto_compaction_flags import compaction_table
from config.flags.translation.feature_gate_flags import feature_gates_table
from config.flags.translation.flag_names_in_errors import error_text
from config.flags.translation.http_and_watch_flags import http_table, watch_table
from config.flags.translation.ignored_and_refused_flags import check_support
from config.flags.translation.initial_cluster_flags import Resolve, advertised_peer_urls, founding_of
from config.flags.translation.limit_and_quota_flags import limits_table, storage_table
from config.flags.translation.listen_url_flags import check_advertised_urls, node_table, warn_about_plain_text
from config.flags.translation.log_flags import LogPlan, log_plan
from config.flags.translation.raft_and_timing_flags import check_timing, leases_table, raft_table
from config.flags.translation.tls_and_auth_flags import auth_table
from config.node_addresses_and_directories import NodeConfig
from config.setting_errors import errors_of
from protocol.errors import ConfigError
from protocol.node_identity import InitialCluster


class NodePlan(NamedTuple):
    """Everything needed to start a node."""

    config: ClusterConfig
    node: NodeConfig
    founding: InitialCluster
    data_dir: Path
    log: LogPlan
    force_new_cluster: bool


def plan(settings: Settings, resolve: Resolve, *, has_data: bool) -> NodePlan:
    """Return the node that the settings describe.

    Args:
        settings: the settings from flags, variables or a file.
        resolve: returns the IP addresses of a host name.
        has_data: whether the data directory belongs to a member already. Then the initial flags have no effect.

    Raises:
        ConfigError: the settings are invalid; the message names the flag.
    """
    check_support(settings, has_data=has_data)
    check_timing(settings)
    check_advertised_urls(settings)
    gates = feature_gates_table(settings)
    name, urls = settings.text("name"), advertised_peer_urls(settings)
    if has_data and "initial-cluster" in settings.given:
        # The stored identity is used. `founding_of` only needs an initial cluster that contains this node.
        settings.warn("the data directory has a member's data, so the initial flags have no effect")
        settings.given["initial-cluster"] = ",".join(f"{name}={url}" for url in urls)
    table: dict[str, Any] = {
        "token": settings.text("initial-cluster-token"),
        "initial_cluster_state": settings.text("initial-cluster-state"),
        "nodes": [node_table(settings) | gates],
        "raft": raft_table(settings),
        "compaction": compaction_table(settings),
        "limits": limits_table(settings),
        "auth": auth_table(settings),
        "http": http_table(settings),
        "storage": storage_table(settings),
        "watch": watch_table(settings),
        "leases": leases_table(settings),
    }
    try:
        config = ClusterConfig.model_validate(table)
    except ValidationError as error:
        raise ConfigError("; ".join(error_text(settings, problem) for problem in errors_of(error))) from error
    founding = founding_of(settings, resolve)
    if config.initial_cluster_state == "existing" and not has_data and len(founding.initial_members) < 2:
        raise ConfigError(
            f"{settings.source('initial-cluster-state')} is 'existing', but {settings.source('initial-cluster')} "
            "names no other member of that cluster"
        )
    warn_about_plain_text(settings, config.nodes[0])
    force_new_cluster = settings.boolean("force-new-cluster")
    return NodePlan(config, config.nodes[0], founding, data_dir_of(settings), log_plan(settings), force_new_cluster)
