"""Measures the Python package on three nodes beside Ray, Dask, loky and multiprocessing, in turns, and prints tables. Needs root."""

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

import embedding
import large_data
from measure import BARE_TASK, CALL_SECONDS, IMPORTING_CALL_SECONDS, IMPORTING_CALLS, SLOTS, Samples

HERE = Path(__file__).resolve().parent
# A turn has no network but loopback. Its processes and its shared memory end with the namespaces. The shell stays, to reap orphans.
ISOLATED = [
    *("unshare", "--net", "--pid", "--mount-proc", "--kill-child"),
    *("sh", "-c", 'ip link set lo up && mount -t tmpfs tmpfs /dev/shm && "$@"; exit', "sh"),
]
# The peers of each part. The first is the base of the ratio.
PEERS = {
    "call": ["Ray", "Dask", BARE_TASK],
    "imports": ["Ray"],
    "empty": ["Dask", BARE_TASK],
    "batch": ["Ray"],
    "grid": ["loky"],
    "embed": ["Ray"],
    "bytes": [],
    "submit": [],
    "map": ["multiprocessing", "Dask", "Ray"],
}
# The map alone takes ten minutes.
DEFAULT_PARTS = ["call", "imports", "empty", "batch", "grid", "embed", "bytes", "submit"]


def run_turn(*arguments: str) -> Samples:
    with tempfile.TemporaryDirectory(prefix="python-") as home:
        # Without this file, Ray asks the metadata services of three clouds where it runs, even with usage statistics off.
        Path(home, "ray_bootstrap_config.yaml").write_text("{}")
        environment = {
            "PATH": os.environ["PATH"],
            "PYTHONPATH": str(HERE.parent),
            "HOME": home,
            "TMPDIR": home,
            embedding.MODEL_VARIABLE: os.environ.get(embedding.MODEL_VARIABLE, ""),
            # Hodei would create a pool on the machine's Docker engine.
            "DOCKER_HOST": f"unix://{home}/no-engine",
        }
        turn = subprocess.run([*ISOLATED, sys.executable, HERE / "measure.py", *arguments], env=environment, stdout=subprocess.PIPE)
    if turn.returncode:
        sys.exit(f"the measurement of {arguments[0]} failed")
    samples: Samples = json.loads(turn.stdout)
    return samples


def run_rounds(rounds: int, calls: int, parts: list[str]) -> dict[str, Samples]:
    """A turn has all parts of its system. Each round starts with another system."""
    systems = list(dict.fromkeys(["Hodei", *(peer for part in parts for peer in PEERS[part])]))
    results: dict[str, Samples] = {system: defaultdict(list) for system in systems}
    for number in range(rounds):
        first = number % len(systems)
        for system in systems[first:] + systems[:first]:
            print(f"round {number + 1} of {rounds}: {system}", file=sys.stderr)
            own = [part for part in parts if system in ("Hodei", *PEERS[part])]
            for figure, seconds in run_turn(system, str(calls), *own).items():
                results[system][figure] += seconds
    return results


def print_table(title: str, header: list[str], rows: list[list[str]]) -> None:
    widths = [max(map(len, column)) for column in zip(header, *rows, strict=True)]
    print(f"\n{title}\n")
    for row in (header, ["-" * (width - 1) + ":" for width in widths], *rows):
        print("|", " | ".join(map(str.rjust, row, widths)), "|", flush=True)


def print_times(title: str, results: dict[str, Samples], figure: str, base: str, unit: str = "s") -> None:
    rows = []
    for system, samples in results.items():
        if times := [seconds * (1000 if unit == "ms" else 1) for seconds in samples[figure]]:
            ratio = median(samples[figure]) / median(results[base][figure])
            rows.append([system, f"{median(times):.2f}", f"{min(times):.2f} to {max(times):.2f}", f"{ratio:.2f}"])
    print_table(title, ["", f"median {unit}", f"range {unit}", f"to {base}"], rows)


def compare_embedding(rounds: int, sentences: int) -> None:
    os.environ[embedding.MODEL_VARIABLE] = embedding.download()
    results = run_rounds(rounds, sentences, ["embed"])
    print_times(f"Embedding {sentences:,} sentences with {embedding.MODEL}, with the load of the model", results, "embed", "Ray")
    print_times("The same sentences again, warm", results, "embed again", "Ray")


def report_bytes(rounds: int) -> None:
    written = max(run_rounds(rounds, 0, ["bytes"])["Hodei"]["bytes"])
    what = f"a warm map of {large_data.MAP_ITEMS} items with a global of {large_data.MAP_MEGABYTES} MB"
    print(f"\nFor {what}, the agent has written at most {written:.0f} MB.")


def report_submit(rounds: int) -> None:
    rows = [[figure, f"{median(samples) * 1000:.2f}"] for figure, samples in run_rounds(rounds, 0, ["submit"])["Hodei"].items()]
    print_table(f"One `submit` with `batch=True` of a function that uses {large_data.SUBMIT_MEGABYTES} MB", ["", "median ms"], rows)


def positive(text: str) -> int:
    if int(text) < 1:
        raise ValueError(text)
    return int(text)


def main() -> None:
    parser = argparse.ArgumentParser("scripts/bench.sh python", description=__doc__, formatter_class=argparse.ArgumentDefaultsHelpFormatter)
    parser.add_argument("parts", nargs="*", default=DEFAULT_PARTS, metavar="PART", help=f"of {', '.join(PEERS)}")
    parser.add_argument("--calls", type=positive, default=10_000, help="calls of the parts empty, batch and map")
    parser.add_argument("--sentences", type=positive, default=2000, help="sentences of the part embed, which downloads a model")
    parser.add_argument("--rounds", type=positive, default=3, help="turns of each system")
    options = parser.parse_args()
    if unknown := set(options.parts) - PEERS.keys():
        parser.error(f"unknown part {min(unknown)!r}")
    versions = ", ".join(f"{name} {version(name)}" for name in ("dask", "ray", "joblib", "scikit-learn"))
    print(f"{len(os.sched_getaffinity(0))} cores, {SLOTS} slots, Python {platform.python_version()}, {versions}")

    titles = {
        "call": "One call of a lambda on an idle cluster",
        "imports": f"{IMPORTING_CALLS} calls by `submit` that import scikit-learn and compute for {IMPORTING_CALL_SECONDS * 1000:.0f} ms",
        "empty": f"{options.calls:,} empty calls by `submit`",
        "batch": f"{options.calls:,} empty calls by `submit`, with `batch=True`",
        "map": f"A map of {options.calls:,} calls of {CALL_SECONDS * 1000:.0f} ms",
    }
    if parts := [part for part in titles if part in options.parts]:
        results = run_rounds(options.rounds, options.calls, parts)
        print(f"Load average: {os.getloadavg()[0]:.1f}")
        print_times("From before the import to the first result", results, "start", "Hodei")
        for part in parts:
            print_times(titles[part], results, part, PEERS[part][0], "ms" if part == "call" else "s")
    if "grid" in options.parts:
        results = run_rounds(options.rounds, options.calls, ["grid"])
        print_times("`GridSearchCV`, 20 fits on 10 MB, with the start of the workers' processes", results, "grid", "loky")
        print_times("The same search again", results, "grid again", "loky")
        print(f"\nA node has stored at most {max(results['Hodei']['stored']):.1f} MiB of files.")

    if "embed" in options.parts:
        compare_embedding(options.rounds, options.sentences)
    if "bytes" in options.parts:
        report_bytes(options.rounds)
    if "submit" in options.parts:
        report_submit(options.rounds)


if __name__ == "__main__":
    main()
