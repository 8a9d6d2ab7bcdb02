"""Reads a page of the manual, and compares the output that it shows with real output.

- In a `console` block, a command starts with `$ `, and continues on further lines while bash finds it incomplete. The lines up to
  the next command are its output: stdout and stderr together, as a terminal shows them.
- A command must succeed, unless it ends with `# exits N`.
- Ids, times, durations, sizes, hosts, versions, blank lines and the widths of columns may differ. So may the order in which jobs
  print their lines, if these start with the job's name and ` |`.
- A line `…` stands for any number of lines, and `…` within a line for any text.
- A block whose first line is a comment with only a file name, such as `# train.py`, is written to that file.
- A block after `<!-- not run: REASON -->` is skipped.
"""

import itertools
import re
import subprocess
from collections.abc import Iterator
from dataclasses import dataclass

BLOCK = re.compile(r"^(?:<!-- not run: ([^\n]+) -->\n+)?```(\w*)\n(.*?)^```$", re.MULTILINE | re.DOTALL)
FILE_NAME = re.compile(r"# ([\w./-]*\.\w+|Makefile)")
JOB_PREFIX = re.compile(r"\S+(?= +\|)")
TIME_UNIT = r"(?:ms|s|min|m|h|d)"
VARIABLE_PARTS = {
    "<home>": r"/\S*/hodei\.\w+/ana|/home/ana",
    "<id>": r"\b(?:[0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{12}|[0-9a-f]{8}|[0-9a-f]{12,64})\b",
    "<time>": r"\b(?:\d{4}-\d\d-\d\d[T ])?\d\d:\d\d(?::\d\d)?(?:\.\d+)?(?:Z| ?[+-]\d\d:\d\d)?|\b\d{4}-\d\d-\d\d\b",
    "<duration>": rf"\b\d+(?:\.\d+)? ?{TIME_UNIT}\b(?: \d+ ?{TIME_UNIT}\b)*",
    "<size>": r"\b\d+(?:\.\d+)? ?(?:[KMGT]iB|B|bytes)\b|\b\d+\.\d+ cores\b",
    "<host>": r"\bgpu[12]\b|\b\d+\.\d+\.\d+\.\d+(?::\d+)?",
    "<version>": r"\b\d+\.\d+\.\d+\b",
}


@dataclass
class Command:
    line: int
    text: str
    output: list[str]

    @property
    def exit_code(self) -> int:
        named = re.search(r"# exits (\d+)$", self.text)
        return int(named[1]) if named else 0


@dataclass
class File:
    name: str
    content: str


@dataclass
class Skipped:
    line: int
    reason: str


def steps(page: str) -> Iterator[Command | File | Skipped]:
    for block in BLOCK.finditer(page):
        reason, language, content = block.groups()
        line = page.count("\n", 0, block.start(3)) + 1
        name = FILE_NAME.fullmatch(content.partition("\n")[0])
        if reason:
            yield Skipped(line, reason)
        elif name:
            yield File(name[1], content)
        elif language == "console":
            yield from commands(content, line)


def commands(block: str, first_line: int) -> list[Command]:
    found: list[Command] = []
    is_open = False
    for number, line in enumerate(block.splitlines(), first_line):
        if is_open:
            found[-1].text += "\n" + line
        elif line.startswith("$ "):
            found.append(Command(number, line[2:], []))
        elif found:
            found[-1].output.append(line)
            continue
        else:
            raise SystemExit(f"line {number}: a console block must start with a command")
        is_open = is_incomplete(found[-1].text)
    return found


def is_incomplete(command: str) -> bool:
    # An open here-document is only a warning.
    check = subprocess.run(["bash", "-n"], input=command, capture_output=True, text=True, check=False)
    return command.endswith("\\") or bool(check.stderr)


def job_of(line: str) -> str:
    prefix = JOB_PREFIX.match(line)
    return prefix[0] if prefix else ""


def normalized(output: list[str]) -> list[str]:
    lines = []
    for line in filter(str.strip, output):
        for name, pattern in VARIABLE_PARTS.items():
            line = re.sub(pattern, name, line)
        lines.append(" ".join(line.split()))
    groups = itertools.groupby(lines, key=lambda line: bool(job_of(line)))
    return [line for _, group in groups for line in sorted(group, key=job_of)]


def matches(shown: list[str], real: list[str]) -> bool:
    pattern = ""
    for line in normalized(shown):
        pattern += r"(?:.*\n)*" if line == "…" else re.escape(line).replace("…", ".*") + "\n"
    return re.fullmatch(pattern, "".join(line + "\n" for line in normalized(real))) is not None
