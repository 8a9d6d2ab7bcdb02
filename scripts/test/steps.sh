# shellcheck shell=bash disable=SC2154
# The steps of scripts/test.sh. A step is a function run_STEP, or else the suite cluster-tests/system/TOPIC/STEP.sh.

suite_path() { say cluster-tests/system/*/"$1.sh"; }

run_step() {
  if declare -F "run_$1" > /dev/null; then
    "run_$1"
  elif [[ " ${shipped_suites[*]} " == *" $1 "* && -z ${HODEI_BIN_DIR:-} ]]; then
    run_build-shipped
    HODEI_BIN_DIR=$target/dist "$(suite_path "$1")"
  else
    "$(suite_path "$1")"
  fi
}

# --- tier 1 -----------------------------------------------------------------------------------------------------------

readonly without_clusters=("${without_tools[@]}" --exclude cluster-tests --exclude hodei-simulation)

run_build() { cargo build "${without_clusters[@]}" --bins --tests; }

# Most tests wait for other processes, so more of them run than there are cores.
cargo_test() { RUST_TEST_THREADS=$(($(nproc) + ${extra_threads:-2})) cargo test "${without_clusters[@]}" --no-fail-fast "$@"; }

# These take 7 to 40 s each, and have no seeds to leave out. The step `seeds` runs them.
readonly long_tests=(
  a_file_that_stays_open_becomes_a_log
  a_gibibyte_of_closed_files
  a_long_chain_is_read
  a_stopping_agent_waits_for_uploads
  an_agent_that_stops_leaves_a_slow_save
  an_explanation_reads_the_timeouts_of_ten_thousand
  disks_that_are_old_are_found
  sled_has_what_the_state_has
  the_log_survives_a_crash_at_every_step
  the_model_finds_the_faults_of_level_4
  the_oldest_pipeline_is_removed_before_the_cluster_is_full
  the_same_seed_gives_the_same_trace
  too_many_optional_files_cost_no_required_one
)

sample() { HODEI_SAMPLE=1 cargo_test "$@" -- "${long_tests[@]/#/--skip=}"; }

# The tests of node/logs wait up to 15 s each for a round of repairs.
run_unit() { extra_threads=6 sample --lib --bins; }

# These wait for leases and grace periods, and compute for a thirtieth of their time.
run_agent() { extra_threads=6 sample --test agent; }

run_integration() { sample --test '*' --exclude hodei-agent; }

run_quickstart() { scripts/quickstart.sh; }

# --- the gate ---------------------------------------------------------------------------------------------------------

# What the gate and tier 2 start, as COMMAND:PACKAGE.
readonly packages=(
  mkfs.ext4:e2fsprogs mount:mount unshare:util-linux ip:iproute2 :libfaketime :busybox-static curl:curl wget:wget jq:jq pgrep:procps
  dockerd:docker.io docker-registry:docker-registry openssl:openssl prometheus:prometheus :python3-venv git:git make:make
  strip:binutils dpkg-shlibdeps:dpkg-dev systemd-analyze:systemd shellcheck:shellcheck node:nodejs npm:npm
  msmtp:msmtp aiosmtpd:python3-aiosmtpd zstd:zstd unzip:unzip tmux:tmux zsh:zsh fish:fish "${HODEI_CHROMIUM:-chromium}:chromium"
)

run_packages() {
  need_all "${packages[@]}"
  need docker docker-cli # a part of docker.io before Debian 13
  cluster-tests/system/clients/python.sh install
}

run_build-clusters() { cargo build "${without_tools[@]}" --bins --tests; }

run_format() { cargo fmt --all --check; }

# Without --target, cargo shows a crate that build scripts also use only once, with the dependencies of either side.
features() { cargo tree --locked --target "$(rustc --print host-tuple)" --prefix none --format '{p} {f}' "$@" | sed 's/ (\*)$//' | sort -u; }

run_features() {
  local twice
  twice=$({ features && features --workspace --edges no-dev; } | sort -u | comm -23 - <(features --workspace))
  [[ -z $twice ]] || die "these are compiled twice; enable the features that tests add in cluster-tests/build/Cargo.toml: $twice"
}

run_scripts() {
  need shellcheck shellcheck
  find scripts cluster-tests docs/examples/snakemake node/cli node/providers -name '*.sh' -exec \
    shellcheck --severity=warning -x .ci/run deploy/alerts/* docs/examples/post-receive {} +
  ! git grep -nE 'return e?println!|println!\("skipped' -- '*.rs' || die 'a test must not skip itself: give it #[ignore = "needs …"]'
  cluster-tests/system/repository/runner.sh
  cluster-tests/system/repository/parts.sh
}

# In a directory of its own, because cargo locks the one that it builds in. A copy saves compiling macros and C libraries again.
lint_cargo() {
  if [[ -d $target/debug && ! -d $target/lints ]]; then
    mkdir -p "$target/lints/debug"
    tar -c -C "$target/debug" --format posix --exclude 'build/hodei-*' --exclude build/cluster-tests build |
      tar -x -C "$target/lints/debug" || rm -rf "$target/lints"
  fi
  CARGO_TARGET_DIR=$target/lints cargo "$@"
}

run_clippy() { lint_cargo clippy --workspace --all-targets --locked -- -D warnings; }

# Tier 2 runs every ignored test but these, which a suite or another test starts, or which need KVM. A test fails if it lacks anything.
skips=(--skip the_compose_file_makes_a_cluster --skip the_node_image_uses_a_bucket --skip one_seed --skip firecracker_itself)

has_nextest() { command -v cargo-nextest > /dev/null; }

# nextest FILTERSET ARGUMENT…
nextest() { cargo nextest run "${without_tools[@]}" --tests --color never -E "$1" -- "${@:2}" "${skips[@]}"; }

# counted COMMAND…: also adds up what its tests have counted, and fails if they have counted a loss or a violation.
counted() {
  "$@" 2>&1 | tee "$TMPDIR/counted-$$"
  cluster-tests/system/reliability/counts.sh "$TMPDIR/counted-$$"
}

# The tests that tier 1 reports as ignored.
run_privileged() {
  run_build-clusters
  skips+=(--skip kubernetes::)
  if [[ -e /sys/fs/cgroup/cgroup.controllers ]]; then
    say "this machine has only cgroup version 2, so the test of version 1 does not apply"
    skips+=(--skip with_version_one_each_bound)
  fi
  if ! printf '%s\n' 6.15 "$(uname -r)" | sort --version-sort --check=quiet; then
    say "this kernel is older than 6.15, so the test of crashes below a launcher does not apply"
    skips+=(--skip a_launcher_hides_no_crash)
  fi
  if has_nextest; then
    counted nextest 'not package(cluster-tests)' --ignored
  else
    counted cargo test "${without_clusters[@]}" --tests --no-fail-fast -- --ignored --test-threads 1 --show-output "${skips[@]}"
  fi
}

# cluster_tests FILTER…
cluster_tests() {
  run_build-clusters
  if has_nextest; then
    counted nextest 'package(cluster-tests)' --include-ignored "$@"
  else
    counted cargo test -p cluster-tests --locked --tests --no-fail-fast -- --include-ignored --test-threads 1 --show-output "$@" "${skips[@]}"
  fi
}

mapfile -t gate_tests < <(awk '/^[a-z]/ { print $1 }' cluster-tests/gate.txt)

run_gate-clusters() { cluster_tests "${gate_tests[@]}"; }

run_gate-python() { cluster-tests/system/clients/python.sh tests/test_{connect,data,jobs,layout,sharing}.py; }

run_gate-page() { cluster-tests/system/clients/page.sh sources jobs; }

# --- tier 2 -----------------------------------------------------------------------------------------------------------

run_build-tools() { cargo build --workspace --bins --tests --locked; }

run_seeds() { cargo_test --tests; }

run_doctests() { cargo_test --doc; }

run_tools() {
  run_build-tools
  cargo test --workspace --locked --lib --test fleet -- bench:: a_fleet_keeps_its_jobs
}

# The cluster tests that no other step runs.
run_clusters() {
  local test
  for test in "${gate_tests[@]}" faults::runs::; do skips+=(--skip "$test"); done
  cluster_tests
}

# Each commit tries other faults, and the same ones each time.
use_seed_of_commit() {
  export HODEI_SEED=${HODEI_SEED:-$((16#$(git rev-parse HEAD | cut -c 1-7)))}
  say "seed: HODEI_SEED=$HODEI_SEED"
}

run_faults() {
  use_seed_of_commit
  cluster_tests faults::runs::
}

# Without optimization: for so few seeds, a second build would take longer than it saves.
run_simulated-sample() {
  run_build-clusters
  use_seed_of_commit
  "$target/debug/simulate" --seeds 20 --seed "$HODEI_SEED"
}

# --- tier 3 -----------------------------------------------------------------------------------------------------------

run_docs() { RUSTDOCFLAGS="-D warnings" lint_cargo doc --workspace --no-deps --document-private-items; }

run_licences() { cluster-tests/system/repository/deny.sh licenses sources; }

# In no tier: it downloads RustSec's database from GitHub, so its result changes without a commit. The GitHub workflow checks it.
run_advisories() { cluster-tests/system/repository/deny.sh advisories; }

# These test the programs of the tar, the packages and the wheels. The other steps need failpoints, or none of the programs.
readonly shipped_suites=(
  api futures gangs examples compose usage upgrade vault archive kubernetes ec2 cloud-run azure-vm lambda slurm sbatch slurm-tools
  slurm-queries mpi mpi-released interactive long-jobs resume forge deb lab vm
)

run_build-shipped() { build_programs dist; }

run_python-newest() {
  [[ -n ${HODEI_BIN_DIR:-} ]] || run_build-shipped
  HODEI_BIN_DIR=${HODEI_BIN_DIR:-$target/dist} cluster-tests/system/clients/python.sh newest
}

run_mpi-released() { cluster-tests/system/slurm/mpi.sh released; }

# The images have programs of their own: a static node, and the small agent.
run_images() {
  local static programs
  scripts/build-agent.sh
  scripts/release/build-node.sh
  static=$target/$(uname -m)-unknown-linux-gnu
  programs=$(mktemp -d)
  cp "$static/dist/hodei-node" "$static/agent/hodei-agent" "$programs"
  HODEI_BIN_DIR=$programs scripts/quickstart.sh
}

# The agent's tests, with the code that starts a job on every architecture but x86-64. Only cgroup v2 makes the agent use it.
run_portable-spawn() {
  grep -q ' cgroup2 ' /proc/mounts || die "needs cgroup v2"
  run_build-clusters
  [[ ! -e /sys/fs/cgroup/cgroup.controllers ]] || skips+=(--skip with_version_one_each_bound)

  export FAILPOINTS=tune::portable-spawn=return
  if has_nextest; then
    nextest 'binary(=agent)' --include-ignored
  else
    cargo test "${without_clusters[@]}" --test agent -- --include-ignored --test-threads 1 "${skips[@]}"
  fi
}

# Together these must reach the counts of a release.
readonly counting_steps=(mutants mutants-in-runs damage power-cuts simulation simulated-clusters-{1,2} failpoints soak)

# seeded SUITE ARGUMENT…: the seed is new for each state of the checkout. So resuming repeats a failure, instead of trying other faults.
seeded() {
  [[ -s $logs/seed ]] || say "${HODEI_SEED:-$((RANDOM << 15 | RANDOM))}" > "$logs/seed"
  say "seed: HODEI_SEED=$(< "$logs/seed")"
  "cluster-tests/system/reliability/$1.sh" "${@:2}" --seed "$(($(< "$logs/seed") + ${seed_offset:-0}))"
}

run_mutants-in-runs() { cluster-tests/system/reliability/mutants.sh --runs; }

# Tier 2 has run these tests, but without showing their counts.
run_damage() {
  cargo test "${without_clusters[@]}" --tests -- damage --show-output
  cargo test "${without_tools[@]}" --test clusters -- faults::checkers:: --show-output
}

run_power-cuts() { cluster-tests/system/reliability/soak.sh --power; }

run_simulation() { seeded soak --simulation; }

run_simulated-clusters-1() { seeded simulate --seeds 500; }

# The offset keeps the halves apart, even if the first one replaces seeds whose verdict is unknown.
run_simulated-clusters-2() { seed_offset=1000 seeded simulate --seeds 500; }

# The step `soak` has the same seeds, so it would overwrite the histories in a shared directory.
run_failpoints() { seeded soak --points --jobs 2 --keep "$target/failpoints"; }

# A random run takes two fifths of a core. Busier cores would make restarted nodes miss their bounds on time.
# A run witnesses about one retry, so 50 runs would often miss the 50 retries that `counts` requires.
run_soak() { seeded soak --runs 75 --jobs 3 --keep "$target/soak" --forget-valid; }

run_counts() {
  local step files=()
  for step in "${counting_steps[@]}"; do
    if [[ -z $release_part || " ${tier_3[$release_part]} " == *" $step "* ]]; then files+=("$logs/$step"); fi
  done
  cluster-tests/system/reliability/counts.sh "--release${release_part:+=$release_part}" "${files[@]}"
}
