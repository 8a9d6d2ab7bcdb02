"""Runs a page of the manual in the current directory. usage: run.py PAGE"""

import os
import re
import sys
import time
from pathlib import Path

from page import Command, File, Skipped, matches, steps
from terminal import Terminal

# A reader types more slowly than jobs start, so a command that only reads is repeated until the cluster has caught up.
ONLY_READS = re.compile(r"hodei-node (\w+ (list|get|logs|explain|tasks|files)|queue|usage)\b(?!.*\| *hodei-node)")
IS_UPDATING = os.environ.get("UPDATE_GOLDENFILES") == "1"
CATCH_UP_TIMEOUT = 4 if IS_UPDATING else 20
POLL_INTERVAL = 0.3


def run(terminal: Terminal, command: Command) -> tuple[int | None, list[str]]:
    deadline = time.monotonic() + (CATCH_UP_TIMEOUT if ONLY_READS.match(command.text) else 0)
    while True:
        code, output = terminal.run(command.text)
        if time.monotonic() >= deadline or (code == command.exit_code and matches(command.output, output)):
            return code, output
        time.sleep(POLL_INTERVAL)


def update(page: Path, outputs: list[tuple[Command, list[str]]]) -> None:
    lines = page.read_text().split("\n")
    for command, output in reversed(outputs):
        start = command.line + command.text.count("\n")
        lines[start : start + len(command.output)] = [line.replace(str(Path.home()), "/home/ana") for line in output]
    page.write_text("\n".join(lines))


def run_page(page: Path, terminal: Terminal) -> bool:
    updates = []
    count = 0
    has_passed = True
    for step in steps(page.read_text()):
        if isinstance(step, Skipped):
            print(f"line {step.line} is not run: {step.reason}")
            continue
        if isinstance(step, File):
            terminal.write_file(step.name, step.content)
            continue
        count += 1
        code, output = run(terminal, step)
        if code != step.exit_code:
            ending = "timed out" if code is None else f"exited with {code}, not {step.exit_code}"
            print(f"{page}:{step.line}: the command {ending}", f"$ {step.text}", *output, sep="\n")
            has_passed = False
            # The later commands depend on this one.
            break
        if matches(step.output, output):
            continue
        if IS_UPDATING:
            updates.append((step, output))
        else:
            print(f"{page}:{step.line}: the output differs", f"$ {step.text}", sep="\n")
            print("--- the page shows", *step.output, "--- the command printed", *output, sep="\n")
            has_passed = False
    if updates:
        update(page, updates)
    print(f"{count} commands run, {len(updates)} outputs updated" if IS_UPDATING else f"{count} commands run")
    return has_passed


def main() -> int:
    terminal = Terminal()
    try:
        return 0 if run_page(Path(sys.argv[1]), terminal) else 1
    finally:
        terminal.close()


if __name__ == "__main__":
    sys.exit(main())
