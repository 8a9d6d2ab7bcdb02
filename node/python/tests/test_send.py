"""Which files `send` and `--send` choose from random directories."""

import os
import random
import subprocess
from pathlib import Path

import pytest
from harness import write

from hodei.send import _ignore, _selection

NAMES = ["a", "b", "ab", "a.o", "b.o", ".a", "a b", "é", "#a", "!a", "[a]", "*"]
PATTERNS = [*NAMES, "*", "**", "*.o", "a*", "a**", "**b", "?", "??", "[ab]", "[!a]", "[^a]*", "[a-c].o", r"\#a", r"\!a", r"\*", "{a,b}"]


def random_rule(rng, patterns):
    pattern = "/".join(rng.choices(patterns, k=rng.choice([1, 1, 1, 2, 2, 3])))
    return rng.choice(["", "", "!"]) + rng.choice(["", "", "", "/"]) + pattern + rng.choice(["", "", "", "/", " "])


def write_rules(rng, path):
    # Against its manual, Git lets `**` after a literal start match slashes.
    patterns = [pattern for pattern in PATTERNS if pattern != "a**" or path.name == ".hodeiignore"]
    path.write_text(rng.choice(["\n", "\r\n"]).join(random_rule(rng, patterns) for _ in range(rng.randint(1, 4))))


def grow(rng, directory, depth, rule_files=(".gitignore", ".hodeiignore"), names=(*NAMES, ".git")):
    directory.mkdir()
    for name in rule_files:
        if rng.random() < 0.5:
            write_rules(rng, directory / name)
    for path in (directory / name for name in rng.sample(names, rng.randint(0, 7))):
        kind = rng.choice(["file", "file", "link", *["directory"] * depth])
        if kind == "directory":
            grow(rng, path, depth - 1, rule_files, names)
        elif kind == "link":
            path.symlink_to(rng.choice([".", *NAMES]))
        else:
            path.touch(rng.choice([0o600, 0o644, 0o755]))


def test_send_selects_the_files_that_the_command_line_does(cluster, fleet, tmp_path, seed):
    rng, sent = random.Random(seed), tmp_path / "sent"
    sent.mkdir()
    for number in range(25):
        grow(rng, sent / f"tree{number}", 3)
    # The rules of a parent count only within a repository.
    Path(".gitignore").write_text("/sent/tree0\nb.o\n")
    if seed % 2:
        Path(".git").mkdir()
    listing = ["find", ".", "-mindepth", "1", "-printf", r"%p %y %m %l\n"]
    ours, theirs = cluster.run(listing, send=sent), cluster.job(fleet.cli("job", "submit", "--send", sent, "--", *listing))
    assert set(ours.check().logs()) == set(theirs.check().logs()) != set()


def test_a_directory_is_refused_if_all_its_files_are_ignored(tmp_path: Path) -> None:
    assert _selection.bundles([tmp_path])

    (tmp_path / ".hodeiignore").write_text("*\n!app")
    with pytest.raises(ValueError, match="are ignored"):
        _selection.bundles([tmp_path])

    (tmp_path / "app").touch()
    assert _selection.bundles([tmp_path])


def test_gitignore_counts_only_in_a_checkout(tmp_path: Path) -> None:
    write({".gitignore": "data", "data": "", "inner/.git/HEAD": "", "inner/.gitignore": "cache", "inner/cache": "", "inner/data": ""})
    sent = [path.relative_to(tmp_path).as_posix() for path in _ignore.contents(tmp_path, {})]
    assert sent == [".gitignore", "data", "inner", "inner/.gitignore", "inner/data"]


def git(directory, *arguments):
    command = ["git", "-C", directory, "-c", "user.name=a", "-c", "user.email=a@example.com", "--literal-pathspecs", *arguments]
    return subprocess.run(command, check=True, capture_output=True).stdout


def make_checkout(rng, root, depth):
    """Some files are tracked although they are ignored, and some tracked ones are deleted. Returns what Git would list."""
    grow(rng, root, 3, [".gitignore"], NAMES)
    (root / "README").touch()
    files = sorted(Path(parent, name) for parent, _, names in os.walk(root) for name in names)
    # A submodule has a file `.git` that names its repository.
    apart = [f"--separate-git-dir={Path.cwd()}/git{rng.random()}"] if rng.random() < 0.5 else []
    git(root, "init", *apart)
    repository = Path(os.fsdecode(git(root, "rev-parse", "--absolute-git-dir")).strip())
    write_rules(rng, repository / "info/exclude")
    if rng.random() < 0.3:
        write_rules(rng, repository / "own-excludes")
        git(root, "config", "core.excludesFile", repository / "own-excludes")
    tracked = rng.sample(files, len(files) // 3)
    git(root, "add", "--force", "README", *tracked)
    git(root, "commit", "--message=first")
    git(root, "update-index", f"--index-version={rng.choice([2, 3, 4])}", *(["--split-index"] if rng.random() < 0.2 else []))
    for path in tracked[: len(tracked) // 8]:
        path.unlink()
    inner = {root / f"module{number}": set() for number in range(rng.randint(0, depth))}
    for module in inner:
        inner[module] = make_checkout(rng, module, depth - 1)
        git(root, "add", "--force", module)
    listed = [root / os.fsdecode(name) for name in git(root, "ls-files", "-coz", "--exclude-standard").split(b"\0") if name]
    return {file for path in listed if os.path.lexists(path) for file in inner.get(path, [path])}


def test_send_selects_the_files_that_git_lists(cluster, fleet, tmp_path, seed, monkeypatch):
    rng, sent = random.Random(seed), tmp_path / "sent"
    sent.mkdir()
    monkeypatch.setitem(fleet.env, "GIT_CONFIG_GLOBAL", str(tmp_path / ".gitconfig"))
    Path(".gitconfig").write_text(f"[core]\n\texcludesFile = {tmp_path}/ignore\n")
    write_rules(rng, Path("ignore"))
    files = {file for number in range(8) for file in make_checkout(rng, sent / f"checkout{number}", 2)}
    expected = {str(file.relative_to(sent)) for file in files}
    listing = ["find", ".", "-not", "-type", "d", "-printf", r"%P\n"]
    assert set(cluster.run(listing, send=sent).check().logs()) == expected != set()
    assert set(cluster.job(fleet.cli("job", "submit", "--send", sent, "--", *listing)).check().logs()) == expected
