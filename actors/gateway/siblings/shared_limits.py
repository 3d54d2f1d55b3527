"""Divides the limits of a node among its gateways, so that no request needs a counter that processes share."""

from config.cluster_settings import ClusterConfig


def share_of_one_gateway(config: ClusterConfig) -> ClusterConfig:
    """Return the configuration with the limits of one gateway in place of those of the node.

    The memory of a gateway stays large enough for four of the largest requests, if that of the node is.
    """
    limits, count = config.limits, config.gateways
    least_bytes = min(limits.max_pending_bytes, 4 * limits.max_request_bytes)
    shares = {
        "max_connections": max(1, limits.max_connections // count),
        "max_open_streams": max(1, limits.max_open_streams // count),
        "max_spool_bytes": max(min(limits.max_spool_bytes, limits.max_response_bytes), limits.max_spool_bytes // count),
        "max_pending_bytes": max(least_bytes, limits.max_pending_bytes // count),
    }
    watch = config.watch.model_copy(update={"max_watchers": max(1, config.watch.max_watchers // count)})
    return config.model_copy(update={"limits": limits.model_copy(update=shares), "watch": watch})
