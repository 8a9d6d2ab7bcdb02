"""On the worker: the virtual environment for a call's requirements. It travels with the runner, and needs only the standard library."""

import fcntl
import hashlib
import os
import shutil
import subprocess
import sys

REQUIREMENTS = ".hodei-environment"


class Unfit(Exception):
    """This worker cannot provide the environment. The text is for the user."""


def enter() -> str:
    """Starts the runner again in the environment. If it returns, the text says why this worker cannot provide it."""
    try:
        _enter()
    except Unfit as error:
        return str(error)
    return ""


def _enter() -> None:
    """Starts this program again in the virtual environment for the requirements. It is created once for each list."""
    with open(REQUIREMENTS, "rb") as file:
        listed = file.read()
    digest = hashlib.sha256(os.fsencode(os.path.realpath(sys.executable) + sys.version) + listed)
    # A requirement may be a file or a directory that was sent.
    for word in os.fsdecode(listed).replace("[", " ").split():
        if not os.path.isabs(word) and (os.path.isfile(word) or (word.startswith(".") and os.path.isdir(word))):
            found = [os.path.join(top, name) for top, _, names in os.walk(word) for name in names] or [word]
            for path in sorted(path for path in found if ".hodei-" not in path and os.path.isfile(path)):
                with open(path, "rb") as file:
                    digest.update(os.fsencode(path) + file.read())
    venv = os.path.join(cache_directory(), digest.hexdigest()[:24])
    python, ready = os.path.join(venv, "bin", "python"), os.path.join(venv, "ready")
    with open(venv + ".lock", "w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not (os.path.exists(ready) and os.path.exists(python)):
            print(f"installing the requirements into {venv}", file=sys.stderr)
            shutil.rmtree(venv, ignore_errors=True)
            set_up([sys.executable, "-m", "venv", venv], "the worker cannot create a virtual environment (Debian needs python3-venv)")
            pip = [python, "-m", "pip", "install", "--quiet", "--no-input", "--disable-pip-version-check", "-r", REQUIREMENTS]
            set_up(pip, "the worker cannot install the requirements")
            os.sync()
            open(ready, "w").close()
    os.environ.update(VIRTUAL_ENV=venv, PATH=os.path.dirname(python) + os.pathsep + os.environ.get("PATH", os.defpath))
    os.remove(REQUIREMENTS)
    os.execv(python, [python, "-u", *sys.argv])


def cache_directory() -> str:
    """A directory that outlives the job, and that no other user can write to."""
    home = os.path.realpath(os.path.expanduser("~"))
    # Without a home, a job gets the directory above its working directory.
    places = [] if home == os.path.dirname(os.getcwd()) else [os.path.join(home, ".cache", "hodei", "venvs")]
    places.append(os.path.join(os.environ.get("TMPDIR", "/tmp"), f"hodei-venvs-{os.getuid()}"))
    for place in places:
        try:
            os.makedirs(place, 0o700, exist_ok=True)
            found = os.lstat(place)
        except OSError:
            continue
        if found.st_uid == os.getuid() and not found.st_mode & 0o022 and os.access(place, os.W_OK):
            return place
    raise Unfit(f"the job's user has no directory of its own for virtual environments: tried {' and '.join(places)}")


def set_up(command: "list[str]", failure: str) -> None:
    done = subprocess.run(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, check=False)
    output = done.stdout.decode(errors="replace")
    print(output, end="", file=sys.stderr)
    if done.returncode:
        lines = output.strip().splitlines()
        raise Unfit(f"{failure}: {' '.join(([line for line in lines if line.lower().startswith('error')] or lines)[-2:])}")
