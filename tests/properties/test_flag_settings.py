"""Any flags, environment variables and configuration files lead to a plan or to an error with a text."""

from hypothesis import assume, example, given, settings
from hypothesis import strategies as st

from config.flags import values
from config.flags.sources import CommandLineError, HelpRequested, read_settings
from config.flags.table import FLAGS
from config.flags.translation import plan
from protocol.errors import ConfigError

NAMES = st.sampled_from(sorted(FLAGS))
SCRAPS = st.sampled_from(
    ["true", "false", "0", "-1", "1h", "7s", "9" * 400, "http://127.0.0.1:1", "unix://x", "a=http://127.0.0.1:2", ","]
)
VALUES = st.one_of(SCRAPS, st.text(max_size=20), st.lists(SCRAPS, max_size=3).map(",".join))
WORDS = st.one_of(
    st.text(max_size=12),
    NAMES.map(lambda name: f"--{name}"),
    st.tuples(st.sampled_from(["-", "--", "---"]), NAMES, VALUES).map(lambda parts: f"{parts[0]}{parts[1]}={parts[2]}"),
)
YAML_VALUES = st.one_of(
    VALUES, st.sampled_from(["[a, b]", "{a: b}", "*x", "&x [*x]", "2001-99-99", "!!int x", "0x" * 9, "~", "1e999"])
)


def planned_or_refused(words: list[str], environment: dict[str, str], text: str) -> str:
    """Return the name of the planned node, or the text of the error."""
    try:
        made = plan(read_settings(words, environment, lambda _path: text), lambda _name: frozenset(), has_data=False)
    except (ConfigError, CommandLineError) as refused:
        return str(refused)
    except HelpRequested:
        return "help"
    return made.node.name or "a node"


@settings(max_examples=60, deadline=None)
@given(
    st.lists(WORDS, max_size=4), st.dictionaries(NAMES.map(lambda name: FLAGS[name].environment), VALUES, max_size=3)
)
def test_any_flags_and_variables_give_a_plan_or_an_error(words: list[str], environment: dict[str, str]) -> None:
    assert planned_or_refused(
        words, {key: value for key, value in environment.items() if key != "ETCD_CONFIG_FILE"}, ""
    )


@settings(max_examples=60, deadline=None)
@given(
    st.dictionaries(st.one_of(NAMES, st.text(max_size=8)), YAML_VALUES, max_size=4).map(
        lambda table: "\n".join(f"{key}: {value}" for key, value in table.items())
    )
)
@example("a: " + "[" * 1200)
@example("? {a: b}\n: c")
def test_any_file_gives_a_plan_or_an_error(text: str) -> None:
    """The files have invalid YAML, invalid dates, and tables instead of values."""
    assert planned_or_refused(["--config-file=f"], {}, text)


@given(st.integers(min_value=0, max_value=10**15), st.sampled_from(["ns", "us", "ms", "s"]))
def test_duration_equals_amount_times_unit(amount: int, unit: str) -> None:
    """The value is exact if it fits into an integer; several parts are added."""
    factor = {"ns": 1, "us": 10**3, "ms": 10**6, "s": 10**9}[unit]
    assume(amount * factor <= values.INT64_MAX // 2)
    tolerance = (amount * factor) >> 50
    assert abs(values.nanoseconds(f"{amount}{unit}") - amount * factor) <= tolerance
    assert values.nanoseconds(f"{amount % 1000}{unit}1h") == amount % 1000 * factor + 3600 * 10**9
