"""Warns of output patterns with syntax that a shell or Git would expand, but that Hodei takes literally."""

import re
from collections.abc import Iterable

from ._connection import log

# Matches the syntax that a shell or Git would expand, but that an output pattern takes literally.
UNEXPANDED = re.compile(r"^[!~]|(?<!\\)(\$[A-Za-z_{]\w*|\{[^}]*(,|\.\.)[^}]*\})")


def warn_of_unexpanded(patterns: Iterable[object]) -> None:
    for pattern in patterns:
        if isinstance(pattern, str) and (found := UNEXPANDED.search(pattern)):
            log.warning("hodei: in the pattern %r, %r stands for itself", pattern, found[0])
