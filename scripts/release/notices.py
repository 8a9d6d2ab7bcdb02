#!/usr/bin/env python3
"""Prints the licences of the third-party code that is linked into these programs on this architecture.

usage: scripts/release/notices.py PROGRAM…

That code is the crates with the C code and data that they bundle, Rust's standard library, and glibc.
The dashboard and the Python package contain no third-party code.
"""

import html
import json
import re
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any, NamedTuple

LICENCE_PATH = re.compile(r"(^|/)\.?((un)?licen[cs]es?|copying|copyright|notice)\b(?!.*\.rs$)", re.IGNORECASE)


class Component(NamedTuple):
    title: str
    source: str
    texts: dict[str, str]


def output(*command: str) -> str:
    return subprocess.check_output(command, encoding="utf-8").strip()


def read(path: Path) -> str:
    return path.read_text(encoding="utf-8", errors="replace")


def linked_crates(programs: list[str]) -> Iterator[Any]:
    # `cargo metadata` alone would also follow the features of tests and build scripts.
    tree = output("cargo", "tree", "--locked", "--edges=normal,no-proc-macro", "--prefix=none", *(f"--package={name}" for name in programs))
    linked = set(re.findall(r"^(\S+) v(\S+)", tree, re.MULTILINE))
    host = output("rustc", "--print=host-tuple")
    metadata = json.loads(output("cargo", "metadata", "--locked", "--format-version=1", "--filter-platform", host))
    crates = {(crate["name"], crate["version"]): crate for crate in metadata["packages"]}
    return (crates[key] for key in sorted(linked) if crates[key]["id"] not in metadata["workspace_members"])


def crate_component(crate: Any, rust_docs: Path) -> Component:
    root = Path(crate["manifest_path"]).parent
    files = sorted(str(path.relative_to(root)) for path in root.rglob("*") if path.is_file())
    texts = {name: read(root / name) for name in files if LICENCE_PATH.search(name) or name == crate["license_file"]}
    title = f"{crate['name']} {crate['version']} ({crate['license'] or crate['license_file']})"
    return Component(title, crate["repository"] or f"the crate {crate['name']}", texts or standard_text(crate, rust_docs))


def standard_text(crate: Any, rust_docs: Path) -> dict[str, str]:
    """For a crate that names its licence, but is published without the text."""
    authors = ", ".join(crate["authors"]) or f"the authors of {crate['name']}"
    for name in ("Apache-2.0", "MIT"):
        if name in re.split(r" OR | ?/ ?", crate["license"] or "") and " AND " not in crate["license"]:
            return {name: read(rust_docs / f"licenses/{name}.txt").replace("<year> <copyright holders>", authors)}
    sys.exit(f"notices.py: no licence text for {crate['name']} ({crate['license']}): extend `standard_text`")


def standard_library(rust_docs: Path) -> Component:
    page = read(rust_docs / "COPYRIGHT-library.html").partition("<body>")[2]
    texts = {"COPYRIGHT": re.sub(r"\s*\n\s*", "\n", html.unescape(re.sub(r"<[^>]*>", "", page)))}
    texts |= {name: read(rust_docs / f"licenses/{name}.txt") for name in ("Apache-2.0", "BSD-2-Clause", "Unicode-3.0")}
    return Component(f"The standard library of {output('rustc', '--version')}", "https://github.com/rust-lang/rust", texts)


def glibc() -> Component:
    patterns = ("doc/libc6/copyright", "common-licenses/LGPL-2.1", "licenses/glibc/*", "licenses/spdx/LGPL-2.1-or-later.txt")
    texts = {path.name: read(path) for pattern in patterns for path in sorted(Path("/usr/share").glob(pattern))}
    if not texts:
        sys.exit(f"notices.py: no licence text for glibc: /usr/share has none of {', '.join(patterns)}")
    title = f"{output('getconf', 'GNU_LIBC_VERSION')} (LGPL-2.1-or-later), in statically linked programs"
    return Component(title, "https://sourceware.org/glibc/", texts)


def render(components: list[Component]) -> Iterator[str]:
    """The components, and then their texts. Texts that differ only in white space appear once."""
    numbered: dict[str, tuple[int, str]] = {}
    for component in components:
        yield f"\n{component.title}\n  source code: {component.source}"
        for name, text in component.texts.items():
            number, _ = numbered.setdefault(" ".join(text.split()), (len(numbered) + 1, text))
            yield f"  {name}: text {number}"
    for number, text in numbered.values():
        yield f"\n{f' text {number} ':=^80}\n\n{text.rstrip()}"


def main(programs: list[str]) -> None:
    rust_docs = Path(output("rustc", "--print=sysroot"), "share/doc/rust")
    crates = [crate_component(crate, rust_docs) for crate in linked_crates(programs)]
    print("Third-party software in:", *programs)
    print(*render([*crates, glibc(), standard_library(rust_docs)]), sep="\n")


if __name__ == "__main__":
    main(sys.argv[1:] or sys.exit(__doc__))
