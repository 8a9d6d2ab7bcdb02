"""Selects the files that `send` takes from a directory.

As on the command line, Git's ignore rules apply in a checkout, and the rules in `.hodeiignore` override them.
"""

import os
import re
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

from . import _git

OWN_FILE = ".hodeiignore"
GIT_TOKEN = re.compile(r"(?:^|(?<=/))\*\*(?:/|$)|\*|\?|\[[!^]?.[^\]]*\]|\\?.", re.DOTALL)
# The patterns of `.hodeiignore` also support alternatives in braces.
TOKEN = re.compile(r"\{[^{}]*\}|" + GIT_TOKEN.pattern, re.DOTALL)
CLASSES = {"alnum": "a-zA-Z0-9", "alpha": "a-zA-Z", "digit": "0-9", "lower": "a-z", "upper": "A-Z", "xdigit": "0-9a-fA-F", "space": " \t"}


class Rule(NamedTuple):
    directory: Path
    pattern: re.Pattern[bytes]
    only_directories: bool
    ignores: bool


class Rules(NamedTuple):
    """The ignore rules that apply in one directory.

    `own` has the rules from `.hodeiignore` files, and `git` has Git's rules. Within each list, a later rule overrides an earlier one.
    """

    own: list[Rule]
    git: list[Rule]
    repository: _git.Repository | None = None
    # Whether Git ignores this directory. The walk enters an ignored directory only if it contains tracked files.
    is_ignored: bool = False

    def enter(self, directory: Path, *, is_ignored: bool = False) -> "Rules":
        """Returns the rules for a subdirectory. A nested repository replaces the Git rules of the outer one."""
        git = self.git
        repository = self.repository
        if inner := _git.repository(directory):
            git = [rule for file in inner.exclude_files for rule in _read(file, directory)]
            repository = inner
            is_ignored = False

        file = directory / ".gitignore"
        if repository and not file.is_symlink():
            git = [*git, *_read(file, directory)]
        return Rules([*self.own, *_read(directory / OWN_FILE, directory)], git, repository, is_ignored)

    def excludes(self, path: Path, is_directory: bool) -> bool | None:
        """Returns whether `.hodeiignore` excludes the path, or None if none of its rules matches."""
        return _ignores(self.own, path, is_directory)

    def git_ignores(self, path: Path, is_directory: bool) -> bool:
        return self.is_ignored or bool(_ignores(self.git, path, is_directory))

    def tracks(self, path: Path, is_directory: bool) -> bool:
        return self.repository is not None and (path in self.repository.files or (is_directory and path in self.repository.directories))


def contents(directory: Path, entered: dict[str, Rules]) -> Iterator[Path]:
    """Yields the paths below a directory that are not ignored. `directory` must be a resolved path.

    The rules of parent directories apply too, up to the top level of the repository. The rules of each visited directory are stored in
    `entered`.
    """
    way = [directory, *directory.parents]
    levels = next((level for level, path in enumerate(way) if (path / ".git").exists()), 0)
    rules = Rules([], [])
    for path in way[levels::-1]:
        rules = rules.enter(path)
    return _walk(directory, rules, entered)


def _walk(directory: Path, rules: Rules, entered: dict[str, Rules]) -> Iterator[Path]:
    entered[str(directory)] = rules
    for path in sorted(directory.iterdir()):
        is_directory = path.is_dir() and not path.is_symlink()
        own = rules.excludes(path, is_directory)
        by_git = own is None and rules.git_ignores(path, is_directory)
        if path.name != ".git" and not own and (not by_git or rules.tracks(path, is_directory)):
            yield path
            if is_directory:
                yield from _walk(path, rules.enter(path, is_ignored=by_git), entered)


def _ignores(rules: list[Rule], path: Path, is_directory: bool) -> bool | None:
    text = path.as_posix()
    for rule in reversed(rules):
        relative = text[len(rule.directory.as_posix().rstrip("/")) + 1 :]
        if (is_directory or not rule.only_directories) and rule.pattern.fullmatch(os.fsencode(relative)):
            return rule.ignores
    return None


def _read(path: Path, directory: Path) -> Iterator[Rule]:
    """Yields the rules of an ignore file. Their patterns are relative to `directory`."""
    lines = path.read_text("utf-8-sig", "replace").split("\n") if os.path.isfile(path) else []
    is_own = path.name == OWN_FILE
    for number, line in enumerate(lines, 1):
        rule = line if line.endswith("\\ ") else line.rstrip()
        pattern = rule.removeprefix("!").removesuffix("/")
        if not pattern or rule.startswith("#"):
            continue

        if not is_own:
            pattern = re.sub(r"\[:(\w+):\]", lambda found: CLASSES.get(found[1], found[0]), pattern)
        tokens = (TOKEN if is_own else GIT_TOKEN).findall(pattern.removeprefix("/"))
        # A pattern without a slash matches at any depth.
        anywhere = "" if "/" in pattern else "(?:.*/)?"

        try:
            regex = re.compile((anywhere + "".join(map(_translated, tokens))).encode(), re.DOTALL)
        except re.error as error:
            # Git skips an invalid pattern. In `.hodeiignore` it is an error, because skipping it could send files that should be excluded.
            if is_own:
                raise ValueError(f"{path}, line {number}: {error.msg}") from None
            continue
        yield Rule(directory, regex, rule.endswith("/"), not rule.startswith("!"))


def _translated(token: str) -> str:
    """Translates one token of a glob pattern into a regular expression."""
    if token.startswith("[") and len(token) > 2:
        is_negated = token[1] in "!^"
        members = "".join(char if char == "-" else re.escape(char) for char in token[1 + is_negated : -1])
        return f"[^/{members}]" if is_negated else f"[{members}]"
    if token.startswith("{") and len(token) > 1:
        choices = ("".join(map(_translated, TOKEN.findall(choice))) for choice in token[1:-1].split(","))
        return f"(?:{'|'.join(choices)})"
    wildcards = {"**/": "(?:.*/)?", "**": ".+", "*": "[^/]*", "?": "[^/]"}
    return wildcards.get(token) or re.escape(token[-1])
