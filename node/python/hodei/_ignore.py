"""Which files `.gitignore` and `.hodeiignore` leave out. The rules are those of `--send`."""

import os
import re
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

# A rule in the second wins over any rule in the first, whatever directories they are in.
RULE_FILES = (".gitignore", ".hodeiignore")
TOKEN = re.compile(r"(?:^|(?<=/))\*\*(?:/|$)|\*|\?|\[[!^]?.[^\]]*\]|\{[^{}]*\}|\\?.", re.DOTALL)


class Rule(NamedTuple):
    file: int
    directory: Path
    pattern: re.Pattern[bytes]
    only_directories: bool
    ignores: bool


def contents(directory: Path) -> Iterator[Path]:
    """What is below a resolved directory and not ignored. The rules of its parents count up to the top of the repository."""
    parents = list(directory.parents)
    levels = next((level for level, path in enumerate([directory, *parents]) if (path / ".git").exists()), 0)
    return _walk(directory, [rule for parent in reversed(parents[:levels]) for rule in _read(parent)])


def _walk(directory: Path, outer: list[Rule]) -> Iterator[Path]:
    rules = sorted([*outer, *_read(directory)], key=lambda rule: rule.file)
    for path in sorted(directory.iterdir()):
        is_directory = path.is_dir() and not path.is_symlink()
        if path.name != ".git" and not _is_ignored(path, is_directory, rules):
            yield path
            if is_directory:
                yield from _walk(path, rules)


def _is_ignored(path: Path, is_directory: bool, rules: list[Rule]) -> bool:
    text = path.as_posix()
    for rule in reversed(rules):
        relative = text[len(rule.directory.as_posix().rstrip("/")) + 1 :]
        if (is_directory or not rule.only_directories) and rule.pattern.fullmatch(os.fsencode(relative)):
            return rule.ignores
    return False


def _read(directory: Path) -> Iterator[Rule]:
    for file, path in enumerate(directory / name for name in RULE_FILES):
        lines = path.read_text("utf-8-sig", "replace").split("\n") if path.is_file() else []
        for number, line in enumerate(lines, 1):
            rule = line if line.endswith("\\ ") else line.rstrip()
            pattern = rule.removeprefix("!").removesuffix("/")
            if not pattern or rule.startswith("#"):
                continue
            anywhere = "" if "/" in pattern else "(?:.*/)?"
            try:
                regex = re.compile((anywhere + "".join(map(_translated, TOKEN.findall(pattern.removeprefix("/"))))).encode(), re.DOTALL)
            except re.error as error:
                # Git skips such a line. In our own file, that would send what was meant to stay here.
                if path.name == RULE_FILES[-1]:
                    raise ValueError(f"{path}, line {number}: {error.msg}") from None
                continue
            yield Rule(file, directory, regex, rule.endswith("/"), not rule.startswith("!"))


def _translated(token: str) -> str:
    if token.startswith("[") and len(token) > 2:
        is_negated = token[1] in "!^"
        members = "".join(char if char == "-" else re.escape(char) for char in token[1 + is_negated : -1])
        return f"[^/{members}]" if is_negated else f"[{members}]"
    if token.startswith("{") and len(token) > 1:
        return f"(?:{'|'.join(''.join(map(_translated, TOKEN.findall(choice))) for choice in token[1:-1].split(','))})"
    wildcards = {"**/": "(?:.*/)?", "**": ".+", "*": "[^/]*", "?": "[^/]"}
    return wildcards.get(token) or re.escape(token[-1])
