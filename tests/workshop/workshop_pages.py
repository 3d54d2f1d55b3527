"""The commands of a page, and the comparison of their output with the page.

A block `console` contains commands after `$ ` and their output. A second word names another terminal. The last command
of a block in another terminal keeps running until `^C`; blocks without a command show its further output. Other blocks
with a second word are the content of the file with this name.

The output must be equal, except:

- `...` stands for any text in a line, and a line `...` for any lines.
- `VARYING`: each reader has other ids, tokens, revisions, times and sizes. The same id or revision in the page must
  always be the same in the output, and commands use the reader's own ones.
- Any member can be the leader: `true`, `false`, `leader` and `follower` can be in another order.
"""

import re
from collections.abc import Iterator
from dataclasses import dataclass, field

BLOCK = re.compile(r"^```(\w+)(?: (\S+))?\n(.*?)^```", re.MULTILINE | re.DOTALL)
COMMAND = re.compile(
    # with the following lines after a backslash, or of a document that ends with EOF
    r"^(?:\$ ((?:.*\\\n)*.*<<'?EOF'?.*\n(?:.*\n)*?EOF|(?:.*\\\n)*.*)|(\^C))\n",
    re.MULTILINE,
)
TOKEN = r"[0-9a-f]{32}\.\d+\.[0-9a-f]{32}"
VARYING = {
    "id": r"\b(?:" + TOKEN + r"|[0-9a-f]{16}|[0-9a-f]{8}|\d{17,20})\b",
    "revision": r"(?<=evision\" : )\d+|(?<=evision\":\")\d+|(?<=revision )\d+|(?<=Index\":)\d+|^\d{10}(?=\t)",
    "term": r"(?<=Term\" : )\d+|(?<=term\":\")\d+",
    "time": r"\d{4}-\d\d-\d\d(?:T[\d:.]+(?:Z|[+-]\d\d:\d\d))?",
    "duration": r"\b\d+\.\d+ ?(?:µs|ms|s)\b",
    "rate": r"\b[\d,]+(?= per second)",
    "size": r"\b\d+(?:\.\d+)? [kM]?B\b",
    "role": r"\b(?:true|false|leader|follower)\b",
    # Each build of etcdctl has one or two spaces in protobuf's text format, and it pads an id with leading zeros.
    "gap": r" {2,}|-{3,}| (?=alarm:)|(?<=Member) (?=[0-9a-f]{16})",
    "lines": r"^\.\.\.\n",
    "text": r"\.\.\.",
}
ACCEPTED = VARYING | {
    "id": r"\b(?:" + TOKEN + r"|[0-9a-f]{12,16}|[0-9a-f]{8}|\d{16,20})\b",  # leading zeros are not printed
    "revision": r"\d+",
    "term": r"\d+",
    "duration": r"\d+(?:\.\d+)? ?(?:µs|ms|s)",
    "rate": r"[\d,]+",
    "gap": r"[ -]+",
    "lines": r"(?:.*\n)*?",
    "text": r".*?",
}
"""What the output may have in place of such a text in the page."""
IN_PAGE = re.compile("|".join(f"(?P<{kind}>{pattern})" for kind, pattern in VARYING.items()), re.MULTILINE)
REVISION_ARGUMENT = re.compile(r"(?<=--rev=)\d+|(?<=--revision )\d+|(?<=compaction )\d+")


@dataclass(frozen=True)
class Step:
    """One command of a page with its output; or `^C`, or further output of a running command."""

    terminal: str
    command: str
    output: str
    line: int
    """The line of the page on which the output begins."""
    keeps_running: bool


@dataclass(frozen=True)
class File:
    """A file that the reader writes."""

    name: str
    content: str


def steps_of(page: str) -> Iterator[Step | File]:
    """Yield what the reader of a page does, in this order."""
    for block in BLOCK.finditer(page):
        language, word, text = block.groups()
        if language != "console":
            if word:
                yield File(word, text)
            continue
        commands = list(COMMAND.finditer(text))
        starts = [0, *(command.end() for command in commands)]
        ends = [*(command.start() for command in commands), len(text)]
        for number, (start, end) in enumerate(zip(starts, ends, strict=True)):
            command = "" if number == 0 else commands[number - 1][1] or commands[number - 1][2]
            line = page.count("\n", 0, block.start(3) + start) + 1
            if command or text[start:end]:
                runs = bool(word) and command != "^C" and (not command or number == len(commands))
                yield Step(word or "", command, text[start:end], line, runs)


@dataclass
class ReadersValues:
    """The ids and revisions in the page, and what the commands have printed in their place."""

    known: dict[tuple[str, str], str] = field(default_factory=dict)

    def command(self, text: str) -> str:
        """Return a command with the printed ids and revisions."""
        text = re.sub(VARYING["id"], lambda found: self.known.get(("id", found[0]), found[0]), text)
        return REVISION_ARGUMENT.sub(lambda found: self.known.get(("revision", found[0]), found[0]), text)

    def in_page(self, output: str) -> str:
        """Return an output for the page: with the ids of the page, and without spaces at the end of lines."""
        for (kind, text), printed in self.known.items():
            if kind == "id":
                output = output.replace(printed, text)
        return re.sub(" +$", "", output, flags=re.MULTILINE)

    def matched(self, expected: str, output: str, *, complete: bool = True) -> int | None:
        """Compare an output with the page, and remember its ids and revisions.

        Return the length of the matching text; None if the output differs. If it is not `complete`, more can follow.
        """
        groups: dict[tuple[str, str], str] = {}
        pattern, end = "", 0
        for found in IN_PAGE.finditer(expected):
            kind = found.lastgroup or ""
            pattern += re.escape(expected[end : found.start()])
            end = found.end()
            key = (kind, found[0])
            if kind not in ("id", "revision"):
                pattern += f"(?:{ACCEPTED[kind]})"
            elif key in self.known:
                pattern += re.escape(self.known[key])
            elif key in groups:
                pattern += f"(?P={groups[key]})"
            else:
                groups[key] = f"value{len(groups)}"
                pattern += f"(?P<{groups[key]}>{ACCEPTED[kind]})"
        pattern = (pattern + re.escape(expected[end:])).replace(
            "\\\n", " *\n"
        )  # spaces at the end of a line do not matter
        match = (re.fullmatch if complete else re.match)(pattern, output)
        if match is None or ("..." not in expected and roles(expected) != roles(match[0])):
            return None
        self.known |= {key: match[name] for key, name in groups.items()}
        return match.end()


def roles(text: str) -> list[str]:
    """Return the words that depend on which member is the leader, in alphabetical order."""
    return sorted(re.findall(VARYING["role"], text))
