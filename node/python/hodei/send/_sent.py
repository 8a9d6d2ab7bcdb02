"""Maps the client's files to their paths on workers, and explains why a file is missing there.

A *root* is a file or directory that the option `send` names. A *place* is a path relative to the job's working directory. For example, with
`send="project"`, the file `project/data/a.csv` has the place `data/a.csv`.
"""

import os
import posixpath
import re
import sys
from collections.abc import Mapping
from contextlib import suppress
from enum import Enum
from pathlib import Path
from types import ModuleType

from ..api._bundles import Bundle, Content
from ..api._options import Sendable
from ..worker._table import file_of
from . import _ignore, _links, _selection

NOTEBOOK = re.compile(r"\.ipynb$|(^|/)\.ipynb_checkpoints(/|$)")


class Reason(Enum):
    """Why an entry of a sent directory is missing on workers. The value is the template of the advice for the user."""

    EXCLUDED = ".hodeiignore excludes {name}: to send it, remove that rule, and start a new map or executor"
    IGNORED = "Git ignores {name}: to send it, add the line `!/{name}` to {rules}, and start a new map or executor"
    NEW = "{name} is newer than what was sent: start a new map or executor"


class Sent:
    """The files that the option `send` selects."""

    def __init__(self, sources: list[Sendable]) -> None:
        roots = [root for source in sources for root in _selection.roots(source, keep_packages=True)]
        self.roots = list(dict.fromkeys((name, spell(path)) for name, path in roots for spell in (os.path.abspath, os.path.realpath)))
        # The ignore rules of each sent directory, by its resolved path.
        self.rules: dict[str, _ignore.Rules] = {}
        # The client's path of each sent file, by place.
        self.files = dict(_selection.chosen(sources, True, self.rules))
        self._add_imported({source.__name__.partition(".")[0] for source in sources if isinstance(source, ModuleType)})

    def _add_imported(self, packages: set[str]) -> None:
        """Adds the imported modules of the sent packages, even if Git ignores them. Git often ignores modules that a build generates."""
        files = [file_of(name) for name in list(sys.modules) if name.partition(".")[0] in packages]
        places = [place for file in files if file.endswith(".py") for place in self.places(file)]
        for place in places:
            found = self._outermost_unsent(place)
            if found and found[1] == Reason.IGNORED and (path := self.origin(place)) and not self._is_excluded_below(found[0], path):
                self.files[place] = path

    def _is_excluded_below(self, top: Path, file: Path) -> bool:
        """Returns whether `.hodeiignore` excludes `file`.

        `top` is the outermost unsent entry on the path to the file. The ignore files below `top` have not been read yet.
        """
        rules = self.rules[str(top.parent)]
        for directory in (it for it in reversed(file.parents) if it.is_relative_to(top)):
            if rules.excludes(directory, True):
                return True
            rules = rules.enter(directory)
        return bool(rules.excludes(file, False))

    @property
    def is_partial(self) -> bool:
        """True unless the job's directory is a copy of the client's working directory. If true, relative paths may mean other files."""
        with suppress(OSError):
            return "." not in self.places(os.getcwd())
        return True

    def bundles(self, replaced: Mapping[str, Content]) -> list[Bundle]:
        """Packs the sent files into bundles. For a place in `replaced`, that content is used instead of the file.

        Notebooks and their directories go into a second bundle. They are saved automatically, and any change to the first bundle would stop
        the warm processes.
        """
        files: dict[str, Content | Path] = {**self.files, **replaced}
        notebooks = set(filter(NOTEBOOK.search, files))
        notebooks.update([posixpath.dirname(place) for place in notebooks])
        first = [(place, it) for place, it in files.items() if place not in notebooks]
        second = [(place, it) for place, it in files.items() if place in notebooks]

        if not self.roots:
            return []
        return [Bundle(first), Bundle(second)] if second else [Bundle(first)]

    def places(self, path: str) -> list[str]:
        """Returns the places that correspond to a path on the client. A place is returned even if an ignore rule excludes the file."""
        for spell in (os.path.abspath, os.path.realpath) if self.roots else ():
            full = spell(path)
            within = [(name, full[len(root) + 1 :]) for name, root in self.roots if (full + os.sep).startswith(root + os.sep)]
            if within:
                return list(dict.fromkeys(Path(name, rest).as_posix() for name, rest in within))
        return []

    def _origins(self, place: str) -> list[Path]:
        return [Path(root, os.path.relpath(place, name or ".")) for name, root in self.roots if Path(place).is_relative_to(name)]

    def origin(self, place: str) -> Path | None:
        """Returns the client's file that corresponds to a place, if it exists."""
        return next((path for path in self._origins(place) if path.is_file()), None)

    def would_send(self, place: str) -> bool:
        """Returns whether a new file at this place would be sent. It would if its directory is sent and no rule ignores the file."""
        for path in self._origins(place):
            if rules := self.rules.get(str(path.parent)):
                if (is_excluded := rules.excludes(path, False)) is not None:
                    return not is_excluded
                return rules.tracks(path, False) or not rules.git_ignores(path, False)
        return False

    def why_unsent(self, place: str) -> Reason | None:
        found = self._outermost_unsent(place)
        return found[1] if found else None

    def _outermost_unsent(self, place: str) -> tuple[Path, Reason] | None:
        """Finds the first entry on the path to `place` that the client has but did not send. Returns that entry and the reason."""
        if place in self.files or place.startswith("../"):
            return None

        for path in self._origins(place):
            # `top` is the first entry on this path below the last directory that was sent.
            top = next((it for it in (path, *path.parents) if str(it.parent) in self.rules or str(it) in self.rules), None)
            if not top or str(top) in self.rules or not os.path.lexists(top) or self.files.keys() & self.places(str(top)):
                continue

            rules = self.rules[str(top.parent)]
            is_directory = top.is_dir() and not top.is_symlink()
            is_excluded = rules.excludes(top, is_directory)
            if is_excluded:
                return top, Reason.EXCLUDED
            return top, Reason.IGNORED if is_excluded is None and rules.git_ignores(top, is_directory) else Reason.NEW
        return None

    def remedy(self, place: str) -> str | None:
        """Returns advice on how to send a place that lies in a sent directory but is missing on workers."""
        found = self._outermost_unsent(place)
        return found[1].value.format(name=found[0].name, rules=found[0].with_name(_ignore.OWN_FILE)) if found else None

    def _sent_link(self, place: str) -> str | None:
        """Returns the sent symbolic link through which the client reaches a place, if there is one."""
        for link in (Path(place), *Path(place).parents):
            path = self.files.get(link.as_posix())
            if path and path.is_symlink() and os.path.exists(path / Path(place).relative_to(link)):
                return link.as_posix()
        return None

    def advice(self, missing: str) -> str | None:
        """Returns advice on how to send a file that a call did not find, or None if the client lacks it too."""
        if os.path.isabs(missing):
            return (
                f"workers do not have your file {missing}: pass it in send=, and use a relative path" if os.path.isfile(missing) else None
            )

        if remedy := self.remedy(missing):
            return remedy
        if link := self._sent_link(missing):
            return f"{link} is a link that leads nowhere on workers: {_links.ADVICE}; or use a path that workers have"

        if missing in self.files or not os.path.exists(missing):
            return None
        if (places := self.places(missing)) and missing not in places:
            return f"calls start in the root of what is sent, so the path of this file is {places[0]}"
        if missing.startswith("../"):
            return f"{missing} is outside of what is sent: run in a directory above both, and send that"
        return (
            f'{missing} was not sent: pass send="." to a new map, executor or retry. If Git ignores it, list it in .hodeiignore after a `!`'
        )
