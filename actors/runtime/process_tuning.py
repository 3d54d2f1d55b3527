"""Settings of a process for which the defaults do not fit: garbage collection, and the limit of open files."""

import gc
import resource
from contextlib import suppress


def raise_open_files_limit() -> None:
    """Raise the soft limit of open files to the hard limit, for this process and its children.

    Go's runtime, and so etcd, does the same. The default soft limit is often 1024, less than `limits.max_connections`.
    """
    _, hard_limit = resource.getrlimit(resource.RLIMIT_NOFILE)
    with suppress(OSError, ValueError):  # a sandbox can forbid it
        resource.setrlimit(resource.RLIMIT_NOFILE, (hard_limit, hard_limit))


def tune_garbage_collection() -> None:
    """Exclude the objects that exist now from later garbage collections, and collect the young ones less often.

    A closed connection or stream is a reference cycle, and old by then. The second and third threshold bound how much
    memory such objects keep.
    """
    gc.collect()
    gc.freeze()
    gc.set_threshold(20_000, 1, 1)
    gc.collect()  # the next full one waits for a quarter as many new objects as this one finds: now few
