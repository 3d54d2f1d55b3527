"""Users of the v2 API, and requests without credentials, reach exactly what their roles allow."""

import pytest
from auth_world import READ, READWRITE, WRITE, AuthStoreDriver, grant
from hypothesis import example, given, settings
from hypothesis import strategies as st

from protocol.caller import Identity
from protocol.commands import ReadKind
from protocol.errors import ErrorCode
from protocol.v2 import V2Action, V2Command, V2Read
from storage.auth.permissions import V2_GUEST
from storage.auth.store import PermittedRanges
from storage.key_ranges import prefix_end
from storage.mvcc.records import KV, KV_END, request_bounds

OK, DENIED = ErrorCode.OK, ErrorCode.PERMISSION_DENIED
NOW_NS = 1_800_000_000_000_000_000
SET, CREATE, UPDATE, DELETE = V2Action.SET, V2Action.CREATE, V2Action.UPDATE, V2Action.DELETE
IN_ORDER = V2Action.CREATE_IN_ORDER


@pytest.fixture
def world() -> AuthStoreDriver:
    """Each user has the right in its name: on the key `/a`, on all below it (`/a/*`), or on both (`/a*`)."""
    made = AuthStoreDriver()
    for name, kind, key, end in (
        ("key", READWRITE, b"/a", b""),
        ("below", READWRITE, b"/a/", b"/a0"),
        ("all", READWRITE, b"/a", b"/b"),
        ("reader", READ, b"/a", b"/b"),
        ("writer", WRITE, b"/a", b"/b"),
    ):
        made.add_role(name, (kind, key, end))
        made.add_user(name, name)
    made.add_role("guest", (READWRITE, b"/", b"0"))
    made.put(b"/a/b", b"1")
    made.put(b"/f", b"1")
    made.enable()
    return made


def users_with(world: AuthStoreDriver, request: V2Command | V2Read, kind: ReadKind = ReadKind.V2) -> str:
    """Return the users that can make a request, which must not change what the next user can do."""
    found = []
    for name in ("key", "below", "all", "reader", "writer", "root", ""):
        world.identity = world.identity_of(name) if name else None
        is_read = isinstance(request, V2Read)
        code = (world.begin_v2_read(request, kind) if is_read else world.apply_v2(request))[0]
        assert code in (OK, DENIED)
        found += [name] if code == OK else []
    return " ".join(found)


@pytest.mark.parametrize(
    ("request_", "allowed"),
    [
        (V2Read(b"/a/b", False, 0), "below all reader root"),
        (V2Read(b"/a", False, 0), "all reader root"),
        (V2Read(b"/a", True, 0), "all reader root"),
        (V2Read(b"/", False, 0), "root"),
        (V2Read(b"/f", False, 0), "root"),
        (V2Command(SET, b"/a/b", b"2"), "below all root"),
        (V2Command(CREATE, b"/a/b", b"2"), "below all writer root"),
        (V2Command(IN_ORDER, b"/a", b"2"), "all writer root"),
        (V2Command(UPDATE, b"/a"), "key all root"),
        (V2Command(UPDATE, b"/a", expires_ns=NOW_NS), "all root"),
        (V2Command(DELETE, b"/a", directory=True), "key all root"),
        (V2Command(DELETE, b"/a/missing", recursive=True), "below all root"),
    ],
)
def test_request_needs_the_rights_for_all_keys_it_reads_or_changes(
    world: AuthStoreDriver, request_: V2Command | V2Read, allowed: str
) -> None:
    """A list has the values of the nodes in the directory, and a directory's end is theirs."""
    assert users_with(world, request_) == allowed


def test_wait_needs_the_right_for_the_path(world: AuthStoreDriver) -> None:
    """Events do not list directories, so a wait without `recursive` needs no more."""
    assert users_with(world, V2Read(b"/a", False, 0), ReadKind.PERMIT_V2_WAIT) == "key all reader root"
    assert users_with(world, V2Read(b"/a", True, 0), ReadKind.PERMIT_V2_WAIT) == "all reader root"


def test_requests_without_credentials_have_the_rights_of_v2_guest(world: AuthStoreDriver) -> None:
    """The role `guest` of v3 users gives them none. A certificate can have a name that is no user's."""
    read = V2Read(b"/f", False, 0)
    for identity in (None, Identity("unknown", 1)):
        world.identity = identity
        assert world.begin_v2_read(read)[0] == DENIED
    world.identity = world.identity_of("root")
    world.add_role(V2_GUEST, (READ, b"/f", b""))
    for identity in (None, Identity("unknown", 1)):
        world.identity = identity
        assert world.begin_v2_read(read)[0] == OK
        assert world.apply_v2(V2Command(SET, b"/f"))[0] == DENIED
        assert world.range(b"/f").code != OK, "v3 has no guests"
    world.identity = world.identity_of("root")
    world.must(grant(V2_GUEST, READWRITE, b"/f"))
    world.identity = None
    assert world.apply_v2(V2Command(SET, b"/f"))[0] == OK


PATHS = st.sampled_from([b"/a", b"/a/b", b"/a/_h", b"/ab", b"/"])
GRANTS = st.tuples(
    st.sampled_from([READ, WRITE, READWRITE]),
    st.one_of(
        PATHS.map(lambda path: (path, b"")),
        PATHS.map(lambda path: (path, prefix_end(path))),
        PATHS.map(lambda path: (path + b"/", prefix_end(path + b"/"))),
    ),
)
COMMANDS = st.builds(
    V2Command,
    st.sampled_from([action for action in V2Action if action != V2Action.EXPIRE]),
    PATHS,
    st.sampled_from([b"", b"new"]),
    directory=st.booleans(),
    recursive=st.booleans(),
    previous_value=st.sampled_from([b"", b"wrong"]),
    previous_index=st.sampled_from([0, 2000]),
    expires_ns=st.sampled_from([0, NOW_NS]),
    refresh=st.booleans(),
    now_ns=st.just(1),
)
READS = st.builds(V2Read, PATHS, st.booleans(), st.just(0))


@pytest.mark.slow
@settings(max_examples=150, deadline=None)
@given(
    st.lists(GRANTS, min_size=1, max_size=3),
    st.sets(PATHS),
    st.lists(st.one_of(COMMANDS, READS), min_size=4, max_size=12),
)
@example([(READWRITE, (b"/a", b""))], {b"/a/b"}, [V2Command(UPDATE, b"/a", expires_ns=NOW_NS, now_ns=1)])
def test_v2_shows_and_changes_no_key_that_v3_would_refuse(
    grants: list[tuple[int, tuple[bytes, bytes]]], keys: set[bytes], requests: list[V2Command | V2Read]
) -> None:
    """This includes what happens later, when a time to live ends."""
    world = AuthStoreDriver()
    world.add_role("role", *((kind, *key_range) for kind, key_range in grants))
    world.add_user("user", "role")
    secrets = {key: b"secret of %b." % key for key in keys}
    for key, secret in secrets.items():
        world.put(key, secret)
    world.enable()
    world.identity = world.identity_of("user")
    can_read, can_write = (
        PermittedRanges(request_bounds(*key_range) for kind, key_range in grants if kind in (allowed, READWRITE))
        for allowed in (READ, WRITE)
    )
    pairs = dict(world.store.engine.scan(KV, KV_END))
    for request in requests:
        is_read = isinstance(request, V2Read)
        _, response = world.begin_v2_read(request) if is_read else world.apply_v2(request)
        for key, secret in secrets.items():
            assert secret not in response or can_read.cover(key, key + b"\0"), f"{request} shows {key!r}"
    world.apply_v2(V2Command(V2Action.EXPIRE, now_ns=NOW_NS))
    after = dict(world.store.engine.scan(KV, KV_END))
    for row_key in pairs.keys() | after.keys():
        key = row_key[1:]
        assert pairs.get(row_key) == after.get(row_key) or can_write.cover(key, key + b"\0"), f"{key!r} has changed"
