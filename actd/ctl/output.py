"""What commands print. Keys, values and names are written by others, so no control character reaches a terminal.

Results go to standard output; questions, progress and remarks go to standard error. rich takes long to import, so only
tables and progress bars load it.
"""

import base64
import contextlib
import json
import sys
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import TYPE_CHECKING, Annotated, Any, Final

import typer

from actd.ctl.failure import Exit, Failure

if TYPE_CHECKING:
    from rich.table import Table

Json = Annotated[bool, typer.Option("--json", help="print JSON, for scripts")]
Yes = Annotated[bool, typer.Option("--yes", "-y", help="do not ask for confirmation")]
UNLIMITED_WIDTH: Final = 1_000_000
"""Of a table in a pipe, where a row must stay on one line."""


def escaped(data: object, keep: str = "") -> str:
    """Return bytes or text with escapes for all that is not printable, except the characters in `keep`."""
    text = data.decode(errors="backslashreplace") if isinstance(data, bytes) else str(data)
    if text.isprintable():
        return text
    return "".join(each if each.isprintable() or each in keep else ascii(each)[1:-1] for each in text)


def print_line(*fields: object) -> None:
    """Print the fields, separated by tabs."""
    line = "\t".join(map(escaped, fields))
    sys.stdout.write(line.encode(sys.stdout.encoding, "backslashreplace").decode(sys.stdout.encoding) + "\n")


def note(text: str) -> None:
    sys.stderr.write(f"actdctl: {escaped(text)}\n")


def print_json(document: object) -> None:
    """Print a document as one line of ASCII."""
    sys.stdout.write(json.dumps(document) + "\n")


def json_field(name: str, data: bytes) -> dict[str, str]:
    """Return bytes for a JSON object: as text under `name` if they are UTF-8, otherwise under `name`_base64."""
    try:
        return {name: data.decode()}
    except UnicodeDecodeError:
        return {f"{name}_base64": base64.b64encode(data).decode()}


def table(headers: Sequence[str], rows: Iterable[Sequence[object]]) -> Table:
    """Return a table. A header that begins with `>` aligns its column to the right."""
    from rich.table import Table
    from rich.text import Text

    made = Table(box=None, pad_edge=False, header_style="bold")
    for header in headers:
        made.add_column(header.lstrip(">"), justify="right" if header.startswith(">") else "left", overflow="fold")
    for row in rows:
        made.add_row(*(Text(escaped(cell)) for cell in row))  # a plain string would be read as markup
    return made


def print_table(headers: Sequence[str], rows: Iterable[Sequence[object]]) -> None:
    """Print a `table`."""
    from rich.console import Console

    console = Console(width=None if sys.stdout.isatty() else UNLIMITED_WIDTH)
    with console.capture() as captured:  # rich would end the process by itself at a closed pipe
        console.print(table(headers, rows))
    sys.stdout.writelines(line.rstrip() + "\n" for line in captured.get().splitlines())


@contextlib.contextmanager
def progress(what: str, total: int | None = None, *, is_wanted: bool = True) -> Iterator[Callable[..., Any]]:
    """Return a context with a function that takes the amount done, and maybe a new total. Only a terminal shows it."""
    if not (is_wanted and sys.stderr.isatty()):
        yield lambda *_: None
        return
    from rich.console import Console
    from rich.progress import BarColumn, MofNCompleteColumn, Progress

    columns = (what, BarColumn(), MofNCompleteColumn())
    with Progress(*columns, console=Console(stderr=True), transient=True, redirect_stdout=False) as bar:
        task = bar.add_task(what, total=total)
        yield lambda done, of=total: bar.update(task, completed=done, total=of)


def confirm(question: str, yes: bool) -> None:
    """Return if the user agrees, or has given `--yes`. Print the plan before.

    Raises:
        Failure: the user does not agree, or there is no terminal to ask.
    """
    if yes:
        return
    sys.stdout.flush()
    if not sys.stdin.isatty():
        raise Failure(f"{question} Nothing is changed: confirm with --yes", Exit.USAGE)
    if not typer.confirm(escaped(question), err=True):
        raise Failure("nothing is changed", Exit.NO)
