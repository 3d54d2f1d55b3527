"""What the operators of the runs with upgrades and spares share: learners from the start, and changes of members."""

from actors.runtime.actor import Source
from config.cluster import ClusterConfig
from protocol.codec import encode
from protocol.messages.gateway_raft import ChangeMembers
from protocol.messages.membership import MemberChange
from protocol.node import InitialCluster
from testing.simulator.cluster.actor_process import MailboxItem
from testing.simulator.cluster.node import SimNode
from testing.simulator.cluster.settings import draw_config, node_config
from testing.simulator.runs.options import Options


class ConfigWithLearners(ClusterConfig):
    """A cluster whose last `max_learners` nodes are learners from the start."""

    def founding(self) -> InitialCluster:
        cluster, members, _ = super().founding()
        voters = len(members) - self.raft.max_learners
        learners = [member._replace(is_learner=True) for member in members[voters:]]
        return InitialCluster(cluster, (*members[:voters], *learners))


def draw_config_with_learners(seed: int, voters: int, learners: int, options: Options) -> ClusterConfig:
    """Return a drawn configuration whose last nodes are learners that serve clients."""
    config = draw_config(seed, voters, options.extreme_settings)
    raft = config.raft.model_copy(update={"max_learners": learners, "learners_serve_clients": True})
    nodes = tuple(node_config(number + 1) for number in range(voters + learners))
    return ConfigWithLearners.model_construct(**{**dict(config), "raft": raft, "nodes": nodes})


def request_change(node: SimNode, change: MemberChange) -> None:
    """Give a request to the raft actor of a node, if it runs. The gateway ignores the answer."""
    if "raft" in node.processes:
        request = ChangeMembers(batch_number=1 << 40, change=change)
        node.processes["raft"].deliver(MailboxItem(Source("gateway"), encode(request)))
