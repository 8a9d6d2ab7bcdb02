#!/usr/bin/env bash
# `scripts/bench.sh replay`: builds node/scheduler/examples/replay, and gives it the log, decompressed.
set -euo pipefail
root=$(cd "$(dirname "$0")/.." && pwd)
. "$root/scripts/lib.sh"

log=/dev/null
if [[ " $* " != *" --help "* ]]; then
  [[ ${1:--} != -* ]] || die "usage: scripts/bench.sh replay LOG.swf [OPTION…]; see --help"
  [[ -r $1 && ! -d $1 ]] || die "cannot read the file $1"
  # Not through a pipe: a truncated archive must give no figures.
  log=$(mktemp)
  trap 'rm -f "$log"' EXIT
  case $1 in
    *.gz) need gzip gzip >&2 && gzip -dc < "$1" ;;
    *.xz) need xz xz-utils >&2 && xz -dc < "$1" ;;
    *) cat < "$1" ;;
  esac > "$log" || die "cannot decompress $1"
  shift
fi

cd "$root"
need_rust
cargo run --release --locked -p hodei-scheduler --example replay -- "$@" < "$log"
