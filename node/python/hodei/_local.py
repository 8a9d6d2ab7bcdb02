"""A cluster on this machine: `hodei-node dev` as a child process."""

import json
import os
import shutil
import subprocess
import sys
import sysconfig
import tempfile

from ._errors import ConfigError

# Seconds to wait for `hodei-node dev` to exit. It needs up to eight seconds to stop its agent.
STOP_TIMEOUT = 20.0


class DevCluster:
    """A running `hodei-node dev`. It exits when its stdin is closed, so it never outlives this process."""

    def __init__(self, workers: int | None, nodes: int) -> None:
        scripts_directory = sysconfig.get_path("scripts")
        # Jobs inherit this PATH, so they find the client's Python first.
        search_path = os.pathsep.join([os.path.dirname(sys.executable), os.environ.get("PATH", os.defpath)])
        program = shutil.which("hodei-node", path=os.pathsep.join([scripts_directory, search_path]))
        if not program:
            raise ConfigError("hodei.local() needs hodei-node and hodei-agent: install the hodei_bin wheel, or put them in the PATH")

        command = [program, "dev", "--embedded", f"--nodes={nodes}", *([f"--capacity={workers}"] if workers else [])]
        with tempfile.TemporaryFile() as errors:
            self._process = subprocess.Popen(
                command,
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=errors,
                env={**os.environ, "PATH": search_path},
                # A separate session keeps Ctrl-C from reaching the cluster.
                start_new_session=True,
            )

            try:
                # This read needs no timeout, because `hodei-node dev` exits if its start takes too long.
                ready_line = self._process.stdout.readline() if self._process.stdout else b""
            except BaseException:
                self.stop()
                raise

            # A cluster that is ready prints one line of JSON with its addresses and identity. No line means that the cluster exited.
            if not ready_line:
                self.stop()
                errors.seek(0)
                raise ConfigError(f"{program} did not start a cluster: {errors.read().decode(errors='replace').strip()}")

        self.access: dict[str, str] = json.loads(ready_line)

    def stop(self) -> None:
        self._process.terminate()
        try:
            self._process.communicate(timeout=STOP_TIMEOUT)
        except subprocess.TimeoutExpired:
            self._process.kill()
            self._process.wait()
