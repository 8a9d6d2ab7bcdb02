"""What the providers in this directory share. docs/workers/custom-providers.md is the contract.

A provider is installed by copying its one file, so it cannot import this module. It has a copy of each section that it needs, from the
line `# BEGIN` to the line `# END`. Edit the sections here, and run scripts/sync-providers.py.

A provider derives a class from `Provider`, and ends with `serve(TheClass)`.
"""

from __future__ import annotations

import json
import signal
import sys
import time
from collections.abc import Iterator
from typing import Any

# BEGIN contract: scripts/sync-providers.py copies this section from common.py
Json = dict[str, Any]

# In seconds. They end before those of the contract, so that the provider can say what hangs.
TIMEOUTS = {"describe": 7, "create": 240, "status": 27, "list": 27, "stop": 57, "destroy": 57}
STARTED_AT = time.monotonic()
# The contract's exit code for a worker that was taken away.
TAKEN_AWAY = 143


class Failure(Exception):
    """`kind` is a kind of failure of the contract, such as refused, unreachable or throttled."""

    def __init__(self, kind: str, message: str) -> None:
        super().__init__(f"{kind}: {message}")
        self.kind = kind


class Provider:
    """One call. A subclass has a method for each verb, and a constructor that takes the request."""

    platform: str
    runs_images = False
    can_list = True

    @staticmethod
    def failure_of(error: Exception) -> Failure | None:
        """Translates the errors of the platform's SDK."""
        return None


def time_left() -> float:
    return STARTED_AT + TIMEOUTS[sys.argv[1]] - time.monotonic()


def poll(timeout: float, interval: float = 0.25) -> Iterator[None]:
    """Yields at once, and then at growing intervals until the timeout, or until the call has too little time left."""
    end = time.monotonic() + timeout
    yield
    while time.monotonic() < end and time_left() > 2 * interval:
        time.sleep(interval)
        yield
        interval = max(interval, min(interval * 2, 4))


def parse_settings(words: list[str], required: tuple[str, ...], optional: tuple[str, ...]) -> dict[str, str]:
    """Reads words of the form KEY=VALUE. A value may be a comma-separated list."""
    settings: dict[str, str] = {}
    for word in words:
        key, _, value = word.partition("=")
        if key not in required + optional or key in settings or not all(value.split(",")):
            raise Failure("refused", f"config: {word}: expected KEY=VALUE, at most once for each of {', '.join(required + optional)}")
        settings[key] = value
    for key in required:
        if key not in settings:
            raise Failure("refused", f"config: {key}= is missing")
    return settings


def dispatch(provider: Any, verb: str, request: Json) -> Any:
    if verb == "describe":
        return {"images": provider.runs_images, "list": provider.can_list}
    if verb == "create":
        if request["image"] and not provider.runs_images:
            raise Failure("image_denied", f"{provider.platform} workers have no container images, and this one needs {request['image']}")
        if not request.get("bootstrap"):
            raise Failure("wrong_architecture", "no bootstrap script")
        return provider(request).create(request)
    if verb in ("stop", "destroy"):
        return getattr(provider(request), verb)(request["id"])
    if not provider.can_list:
        raise Failure("refused", f"{provider.platform} cannot list its workers")
    return provider(request).entries() if verb == "list" else provider(request).status(request["worker"])


def serve(provider: type[Provider]) -> None:
    if len(sys.argv) != 2 or sys.argv[1] not in TIMEOUTS:
        sys.exit(f"usage: {sys.argv[0]} {'|'.join(TIMEOUTS)} < REQUEST")
    # SystemExit passes through the handlers with which an SDK retries.
    signal.signal(signal.SIGALRM, lambda *_: sys.exit(f"unreachable: {provider.platform} did not answer in time"))
    signal.alarm(max(1, int(time_left()) + 2))
    try:
        json.dump(dispatch(provider, sys.argv[1], json.load(sys.stdin)), sys.stdout)
    except Exception as error:
        failure = error if isinstance(error, Failure) else provider.failure_of(error)
        if failure is None:
            raise
        # Users see only the last line.
        sys.exit(" ".join(str(failure).split()))


# END contract

# BEGIN cloud-init: scripts/sync-providers.py copies this section from common.py
CONSOLE_PREFIX = "hodei-worker: "
SETUP_FAILED = "the machine's user data has failed"
EXIT_PREFIX, START_FAILED = "exit status ", " before enrollment"
OUTPUT_LINES = 20
CLOUD_INIT = r"""#!/bin/sh
set -e
trap 'sh /var/lib/hodei-worker/finish || poweroff' EXIT
# After a job's `apt-get install`, needrestart would restart the agent's unit, which ends the machine, and cloud-final, whose cgroup
# has the background processes below. /etc may be read-only.
mkdir -p /etc/needrestart/conf.d &&
  echo '$nrconf{{override_rc}}{{qr(^(hodei-worker|cloud-final)[.]service$)}} = 0;' > /etc/needrestart/conf.d/hodei-worker.conf || true
mkdir -p -m 711 /var/lib/hodei-worker
cd /var/lib/hodei-worker
umask 077
cat > hooks << 'END_OF_HOOKS'
fetch() {{
  if command -v curl > /dev/null; then curl -q --fail --silent --show-error --noproxy '*' --max-time 10 --request "$1" --header "$3" "$2"
  else wget --quiet --no-proxy --tries=1 --timeout=10 --output-document=- --method="$1" --header="$3" "$2"; fi
}}
is_evicted() (
{is_evicted}
)
after_exit() (
{after_exit}
)
END_OF_HOOKS
cat > finish << 'END'
cd /var/lib/hodei-worker && . ./hooks
is_stopping() {{ [ "$(systemctl is-system-running)" = stopping ]; }}
case $EXIT_STATUS in 0 | 143 | TERM) ;; *) [ -e data/pki/cert.pem ] || is_stopping || : > start-failed ;; esac
if [ -e start-failed ]; then
  echo "{exit_prefix}${{EXIT_STATUS:-1}}{start_failed}" >> output
  # The console may vanish with the machine. The node reads the cause there, and then deletes the machine.
  for _ in $(seq 60); do is_stopping || sleep 1; done
else
  echo "{exit_prefix}$EXIT_STATUS" >> output
fi
sleep 2
after_exit >> output 2>&1
poweroff
END
cat > bootstrap << 'END_OF_BOOTSTRAP'
{bootstrap}
END_OF_BOOTSTRAP
cat > start << 'END'
cd /var/lib/hodei-worker && exec >> output 2>&1
# Status 2 means warnings.
{check_setup} && {{ cloud-init status --wait > /dev/null; [ $? = 1 ]; }} && echo "{setup_failed}: see cloud-init-output.log" && exit 1
: > started
HODEI_BOOTSTRAP_DIR=$PWD exec sh bootstrap
END
cat > watch << 'END'
. ./hooks
for _ in $(seq 1800); do [ -e started ] && break; sleep 1; done
[ -e started ] || {{ echo "the machine has not finished booting" >> output; EXIT_STATUS=1 exec sh finish; }}
{has_notice} || exit
until is_evicted; do sleep 2; done
echo "the machine is being evicted" >> output
# The shutdown that follows sends a stopping unit no second SIGTERM, which would cut the drain short.
systemctl stop --no-block hodei-worker
END
: >> output
# The console is slow, and only `tail` waits for it. The unit's cgroup is the agent's alone.
setsid sh -c 'tail -n +1 -f output | sed -u "s/^/{prefix}/"' > /dev/console 2>&1 < /dev/null &
setsid sh watch > /dev/null 2>&1 < /dev/null &
# Units stop in reverse order, so the network and services such as Docker outlast the drain.
systemd-run --quiet --no-block --unit=hodei-worker \
  --property="After=network-online.target multi-user.target docker.service cloud-final.service" \
  --property=Delegate=yes --property=KillMode=mixed --property=OOMPolicy=continue --property=TimeoutStopSec=900 \
  --property=TasksMax=infinity --property=LimitNOFILE=1048576 --property="ExecStopPost=/bin/sh $PWD/finish" \
  /bin/sh "$PWD/start" 2>> output
trap - EXIT
"""


def cloud_init(bootstrap: str, *, is_evicted: str = "", after_exit: str = "", check_setup: bool = False) -> bytes:
    """User data that runs the agent as a systemd unit, copies its output to the serial console, and powers off when it exits.

    The hooks are shell commands, which may call `fetch METHOD URL HEADER`. The agent drains once `is_evicted` succeeds. `after_exit` has
    four minutes before the power-off, also if no agent could start. With `check_setup`, none starts if other user data has failed.
    After a failed start, the machine first waits for a minute.
    """
    return CLOUD_INIT.format(
        bootstrap=bootstrap,
        is_evicted=is_evicted or "false",
        has_notice="true" if is_evicted else "false",
        after_exit=after_exit or "true",
        check_setup="true" if check_setup else "false",
        setup_failed=SETUP_FAILED,
        prefix=CONSOLE_PREFIX,
        exit_prefix=EXIT_PREFIX,
        start_failed=START_FAILED,
    ).encode()


def with_console(state: Json, console: str) -> Json:
    """Adds what the script of `cloud_init` has printed to a worker's state."""
    lines = [line.partition(CONSOLE_PREFIX)[2] for line in console.splitlines() if CONSOLE_PREFIX in line]
    ends = [index for index, line in enumerate(lines) if line.startswith(EXIT_PREFIX)]
    if not ends:
        return state | {"output": lines[-OUTPUT_LINES:]}
    # What follows is from `after_exit`, and would hide the agent's last line.
    state = state | {"output": lines[: ends[-1]][-OUTPUT_LINES:]}
    end = lines[ends[-1]].removeprefix(EXIT_PREFIX)
    code = end.removesuffix(START_FAILED)
    # The machine may still run, but no job has ever had a process on it.
    if end.endswith(START_FAILED) and "exit_code" not in state:
        state |= {"phase": "exited", "exit_code": 1, "failure": "agent_failed"}
    if code.isdigit() and "exit_code" in state:
        state["exit_code"] = int(code)
    # An eviction before the enrollment is not the agent's fault.
    if code in ("0", "TERM") and state.get("failure") == "agent_failed":
        state["failure"] = "start_timeout"
    return state


# END cloud-init
