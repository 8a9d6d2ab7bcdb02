#!/usr/bin/env bash
# Fuzzes the parsers of this project (cluster-tests/fuzz). An input may take 5 s and 1 GiB. Findings are left in target/fuzz/TARGET.
#
# usage: cluster-tests/system/fuzz.sh [SECONDS [TARGET…]]    SECONDS for each target; by default ten minutes in all
set -euo pipefail
cd "$(dirname "$0")/../.."

readonly seconds=${1:-85} inputs=cluster-tests/fuzz/inputs out=${CARGO_TARGET_DIR:-target}/fuzz
targets=("${@:2}")
((${#targets[@]})) || mapfile -t targets < <(ls "$inputs")
command -v cargo-fuzz > /dev/null || cargo install --locked cargo-fuzz

failed=0
for target in "${targets[@]}"; do
  mkdir -p "$out/$target/corpus"
  # The parsers have no unsafe code, so no sanitizer and no nightly compiler is needed.
  HODEI_FUZZ=$target CARGO_PROFILE_DEV_OPT_LEVEL=1 cargo fuzz run --fuzz-dir cluster-tests/fuzz --target-dir "$out" --dev --sanitizer none \
    --features libfuzzer parsers "$out/$target/corpus" "$inputs/$target" -- -artifact_prefix="$out/$target/" \
    -max_total_time="$seconds" -timeout=5 -rss_limit_mb=1024 -max_len=4096 -verbosity=0 -print_funcs=0 -print_final_stats=1 || failed=1
done
exit "$failed"
