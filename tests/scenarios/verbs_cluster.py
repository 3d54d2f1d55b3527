"""Commands that create, stop and start nodes: cluster, directories, join, crash, start."""

from scenario_node import Node
from scenario_world import World
from verbs import verb

from config.cluster import RaftConfig
from protocol.types import MemberId


@verb("cluster")
def cluster(world: World, words: list[str]) -> None:
    """`cluster SIZE [OPTION=NUMBER ...]`: start a cluster; options are those of [raft] in cluster.toml."""
    options = dict(word.split("=") for word in words[1:])
    settings = {
        "lazy_replication_delay_ms": 0,
        **{key: int(value) for key, value in options.items()},
    }
    world.config = RaftConfig.model_validate(settings)
    world.start_founders(int(words[0]))


@verb("directories")
def directories(world: World, _words: list[str]) -> None:
    """`directories`: nodes that start from now on have data directories, to which the log binds them."""
    world.has_data_directories = True


@verb("join")
def join(world: World, words: list[str]) -> None:
    """`join NODE`: start an empty node that is not in a configuration yet."""
    member = MemberId(int(words[0].removeprefix("n")))
    world.nodes[member] = Node(world, member)
    world.nodes[member].start()


@verb("crash")
def crash(world: World, words: list[str]) -> None:
    """`crash NODE ...`: stop nodes; unsynced writes and messages to them are lost."""
    for name in words:
        node = world.node(name)
        node.crash()
        world.wire = [sent for sent in world.wire if sent.to != node.member]
        world.later = [(each, message) for each, message in world.later if each is not node]


@verb("start")
def start(world: World, words: list[str]) -> None:
    """`start NODE ...`: start crashed nodes again."""
    for name in words:
        world.node(name).start()
