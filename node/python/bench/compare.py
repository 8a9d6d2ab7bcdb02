"""Measures the Python package beside multiprocessing, Dask and Ray, in turns, and prints tables. Needs root."""

import argparse
import json
import os
import platform
import subprocess
import sys
import tempfile
from collections import defaultdict
from importlib.metadata import version
from pathlib import Path
from statistics import median

from measure import CALL_SECONDS, SLOTS, Samples

HERE = Path(__file__).resolve().parent
# A turn has no network but loopback. Its processes and its shared memory end with the namespaces. The shell stays, to reap orphans.
ISOLATED = [
    *("unshare", "--net", "--pid", "--mount-proc", "--kill-child"),
    *("sh", "-c", 'ip link set lo up && mount -t tmpfs tmpfs /dev/shm && "$@"; exit', "sh"),
]


def run_turn(*arguments: str) -> Samples:
    with tempfile.TemporaryDirectory(prefix="python-") as home:
        # Without this file, Ray asks the metadata services of three clouds where it runs, even with usage statistics off.
        Path(home, "ray_bootstrap_config.yaml").write_text("{}")
        environment = {
            "PATH": os.environ["PATH"],
            "PYTHONPATH": str(HERE.parent),
            "HOME": home,
            "TMPDIR": home,
            # Hodei would create a pool on the machine's Docker engine.
            "DOCKER_HOST": f"unix://{home}/no-engine",
        }
        turn = subprocess.run([*ISOLATED, sys.executable, HERE / "measure.py", *arguments], env=environment, stdout=subprocess.PIPE)
    if turn.returncode:
        sys.exit(f"the measurement of {arguments[0]} failed")
    samples: Samples = json.loads(turn.stdout)
    return samples


def run_rounds(rounds: int, systems: list[str], *arguments: str) -> dict[str, Samples]:
    """Each round starts with another system."""
    results: dict[str, Samples] = {system: defaultdict(list) for system in systems}
    for number in range(rounds):
        first = number % len(systems)
        for system in systems[first:] + systems[:first]:
            print(f"round {number + 1} of {rounds}: {system}", file=sys.stderr)
            for figure, seconds in run_turn(system, *arguments).items():
                results[system][figure] += seconds
    return results


def print_table(title: str, header: list[str], rows: list[list[str]]) -> None:
    widths = [max(map(len, column)) for column in zip(header, *rows, strict=True)]
    print(f"\n{title}\n")
    for row in (header, ["-" * (width - 1) + ":" for width in widths], *rows):
        print("|", " | ".join(map(str.rjust, row, widths)), "|", flush=True)


def print_seconds(title: str, results: dict[str, Samples], figure: str, base: str) -> None:
    rows = []
    for system, samples in results.items():
        seconds = samples[figure]
        ratio = median(seconds) / median(results[base][figure])
        rows.append([system, f"{median(seconds):.2f}", f"{min(seconds):.2f} to {max(seconds):.2f}", f"{ratio:.2f}"])
    print_table(title, ["", "median s", "range s", f"to {base}"], rows)


def print_single_calls(results: dict[str, Samples], python: list[float]) -> None:
    figures = ["submit abs", "submit lambda", "map abs", "map lambda"]
    base = median(python)
    rows = []
    for system, samples in results.items():
        medians = [median(samples[figure]) for figure in figures]
        rows.append([system, *(f"{seconds * 1000:.1f} ({seconds / base:.2f})" for seconds in medians)])
    title = f"One call on an idle cluster: median ms of {len(python)}, and the ratio to `python -c pass`, which takes {base * 1000:.1f} ms"
    print_table(title, ["", *figures], rows)


def positive(text: str) -> int:
    if int(text) < 1:
        raise ValueError(text)
    return int(text)


def main() -> None:
    parser = argparse.ArgumentParser("scripts/bench.sh python", description=__doc__, formatter_class=argparse.ArgumentDefaultsHelpFormatter)
    parser.add_argument("--calls", type=positive, default=10_000, help="calls in a map")
    parser.add_argument("--rounds", type=positive, default=3, help="maps on each system")
    parser.add_argument("--starts", type=positive, default=5, help="starts of each system; single calls are timed after each")
    options = parser.parse_args()
    print(f"{len(os.sched_getaffinity(0))} cores, Python {platform.python_version()}, Dask {version('distributed')}, Ray {version('ray')}")

    maps = run_rounds(options.rounds, ["multiprocessing", "Hodei, 3 nodes", "Dask", "Ray"], str(options.calls))
    print_seconds(f"{options.calls:,} calls of {CALL_SECONDS * 1000:.0f} ms on {SLOTS} slots", maps, "map", "multiprocessing")

    latencies = run_rounds(options.starts, ["Hodei, 1 node", "Hodei, 3 nodes", "Dask", "Ray", "Python"])
    python = latencies.pop("Python")["start"]
    print_seconds("From before the import to the first result", latencies, "start", "Hodei, 1 node")
    print_single_calls(latencies, python)


if __name__ == "__main__":
    main()
