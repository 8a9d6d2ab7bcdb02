"""Packages for the real pip and uv, without an index."""

import sys
import zipfile
from pathlib import Path

from harness import write

UV = Path(sys.executable).with_name("uv")
BACKEND = """import os, time, zipfile
def build_wheel(directory, config_settings=None, metadata_directory=None):
    with open({gate!r} + ".builds", "a") as builds:
        builds.write("x")
    while not os.path.exists({gate!r}):
        time.sleep(0.02)
    with zipfile.ZipFile(directory + "/slow-1-py3-none-any.whl", "w") as wheel:
        for name, content in {files!r}.items():
            wheel.writestr(name, content)
    return "slow-1-py3-none-any.whl"
"""


def _contents(name, version, needs=(), code=""):
    info, required = f"{name}-{version}.dist-info", "".join(f"Requires-Dist: {other}\n" for other in needs)
    return {
        f"{name}.py": f"VERSION = {version}\n{code}",
        f"{info}/METADATA": f"Metadata-Version: 2.1\nName: {name}\nVersion: {version}\n{required}",
        f"{info}/WHEEL": "Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n",
        f"{info}/RECORD": "",
    }


def wheel(directory, name, version, needs=(), code=""):
    """Its module has `VERSION`."""
    path = Path(directory, f"{name}-{version}-py3-none-any.whl")
    path.parent.mkdir(parents=True, exist_ok=True)
    with zipfile.ZipFile(path, "w") as archive:
        for member, content in _contents(name, version, needs, code).items():
            archive.writestr(zipfile.ZipInfo(member), content)
    return path


class SlowProject:
    """The package `slow`. Its build waits for `finish`."""

    def __init__(self, directory):
        self.path, self._gate = Path(directory).absolute(), Path(f"{directory}.gate").absolute()
        system = '[build-system]\nrequires = []\nbuild-backend = "backend"\nbackend-path = ["."]\n'
        backend = BACKEND.format(gate=str(self._gate), files=_contents("slow", 1))
        write({self.path / "pyproject.toml": f'[project]\nname = "slow"\nversion = "1"\n{system}', self.path / "backend.py": backend})

    def set_version(self, version):
        """Changes the module's `VERSION`, and not the package's."""
        files = {**_contents("slow", 1), "slow.py": f"VERSION = {version}"}
        write({self.path / "backend.py": BACKEND.format(gate=str(self._gate), files=files)})

    def builds(self):
        counter = Path(f"{self._gate}.builds")
        return len(counter.read_text()) if counter.exists() else 0

    def finish(self):
        self._gate.touch()


def path_with_uv(directory, path):
    """A value for PATH. The directory of uv also has the Python of the tests."""
    Path(directory).mkdir()
    Path(directory, "uv").symlink_to(UV)
    return f"{Path(directory).absolute()}:{path}"
