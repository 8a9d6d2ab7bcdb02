#!/usr/bin/env bash
# Sums the counts that tests print, and compares them with the minimum for a release.
#
#   cluster-tests/system/reliability/counts.sh [--release[=PART]] [LOG…]    logs of scripts/test.sh, soak.sh and mutants.sh, or standard input
#
# A test counts by printing a line: `count: WHAT: NUMBER` adds, and `count: WHAT: NAME` counts each name once. A single run of the
# tests is a sample; the whole counts take soaks. Exits non-zero where something was counted of which there must be none, and
# with --release also where there is less of something than there has to be, or a run was too slow to be valid.
# With a PART of `scripts/test.sh --release`, only that part's share of the counts is required.
set -euo pipefail
cd "$(dirname "$0")/../../.."
. scripts/lib.sh

release=0
part=
case ${1-} in
  --release) release=1; shift ;;
  --release=?*) release=1; part=${1#*=}; shift ;;
  -*) die "unknown argument $1; usage: cluster-tests/system/reliability/counts.sh [--release[=PART]] [LOG…]" ;;
esac

# The columns:
# 1. What is counted.
# 2. The minimum, or `none` if there must not be a single one.
# 3. The parts of the release check that must reach the minimum, in equal shares. `none` applies to all parts.
# 4. `longest`: the largest number counts, not the sum. `timed`: a slow machine can cause it.
required='
kinds of fault | 48 | soak
failpoints | 30 | soak
tokens raced across a cut | 20 | simulation-1 simulation-2
power cuts | 200 | mutants
acknowledged writes lost | none | all
damages of files | 3000 | mutants
silent damages | none | all
simulated seeds | 100 | simulation-1
simulated steps | 2000000 | simulation-1
simulated clusters | 1000 | simulation-1 simulation-2
jobs under faults | 5000 | soak
further attempts witnessed | 50 | soak
attempts in reused processes | 50 | soak
runs under faults | 50 | soak
valid runs in a row | 50 | soak | longest
promises judged | 26 | soak
runs that were not valid | none | all | timed
violations of S1-S20 | none | all
known-bad histories | 54 | mutants
deliberate bugs caught | 24 | mutants
deliberate bugs caught in runs | 25 | mutants-in-runs
'

sed 's/\x1b\[[0-9;]*m//g' "$@" | awk -v required="$required" -v release="$release" -v part="$part" '
  # The minimum for this part, rounded up.
  function share(minimum, parts,    count, names) {
    if (!index(" " parts " ", " " part " ")) return 0
    has_share = 1
    count = split(parts, names, " ")
    return int((minimum + count - 1) / count)
  }
  BEGIN {
    rows = split(required, lines, "\n")
    for (row = 1; row <= rows; row++) if (split(lines[row], cells, / \| /) == 4 && cells[4] == "longest") longest[cells[1]] = 1
  }
  match($0, /^ *count: [^:]*: /) {
    what = substr($0, RSTART, RLENGTH); sub(/^ *count: /, "", what); sub(/: $/, "", what)
    value = substr($0, RSTART + RLENGTH)
    if (value ~ /^[0-9]+$/ && what in longest) counts[what] = value + 0 > counts[what] + 0 ? value + 0 : counts[what] + 0
    else if (value ~ /^[0-9]+$/) counts[what] += value
    else if (!((what, value) in seen)) { seen[what, value] = 1; counts[what]++ }
    known[what] = 1
  }
  END {
    printf "%-32s %10s %14s\n", "count", "this run", part ? "part needs" : "release needs"
    for (row = 1; row <= rows; row++) {
      if (split(lines[row], cells, / \| /) < 2) continue
      what = cells[1]; wanted = cells[2]; listed[what] = 1
      if (part && wanted != "none") wanted = share(wanted, cells[3])
      if (!wanted) continue
      printf "%-32s %10s %14s\n", what, (what in known) ? counts[what] : "-", wanted
      if (wanted == "none" && counts[what] > 0 && (release || cells[4] != "timed")) bad = bad " " what ";"
      if (wanted != "none" && counts[what] + 0 < wanted + 0) few = few " " what ";"
    }
    for (what in known) if (!(what in listed)) { print "unknown count: " what; bad = bad " " what ";" }
    if (bad) print "must be zero:" bad
    if (release && few) print "below the required count:" few
    if (part && !has_share) { print "no counts are required of the part " part; exit 1 }
    exit (bad || release && few) ? 1 : 0
  }'
