#!/usr/bin/env bash
# Cross-compiles both programs for 64-bit Arm, and runs them under QEMU's user-mode emulation, on this machine's kernel. An Arm node and
# an Arm agent run a job. Then the quickstart runs with Arm agents. Its nodes are native, because three unoptimized ones under QEMU need
# more than two cores.
#
# Needs root, micromamba, and Linux 6.7 or newer, where a user namespace can have binary formats of its own.
. "$(dirname "$0")/../harness.sh"

readonly triple=aarch64-unknown-linux-gnu arm=$target/arm

# Without rustup's standard library for Arm, Cargo builds one from conda-forge's copy of its source.
build_for_arm() (
  local flags=() version
  if [[ ! -d $(rustc --print target-libdir --target "$triple") ]]; then
    version=$(rustc --version | cut -d ' ' -f 2)
    [[ -d $arm/rust-$version ]] || need_conda rust-src "$arm/rust-$version" "rust-src=$version"
    export RUSTC_BOOTSTRAP=1 __CARGO_TESTS_ONLY_SRC_ROOT=$arm/rust-$version/lib/rustlib/src/rust/library
    flags=(-Z build-std)
  fi

  # The agent is static and the node is not, as in a release. An unoptimized node is too large for Arm's static C library.
  cat > "$work/rustc" << 'END'
#!/usr/bin/env bash
[[ " $* " != *" --crate-name hodei_node "* ]] || exec "${@/+crt-static/-crt-static}"
exec "$@"
END
  chmod +x "$work/rustc"
  export RUSTC_WRAPPER=$work/rustc
  export CARGO_TARGET_DIR=$arm CARGO_TARGET_AARCH64_UNKNOWN_LINUX_GNU_LINKER=aarch64-linux-gnu-gcc
  export CARGO_TARGET_AARCH64_UNKNOWN_LINUX_GNU_RUSTFLAGS='-C target-feature=+crt-static'
  cargo build --locked --target "$triple" "${flags[@]}" --bin hodei-node --bin hodei-agent
)

# emulated COMMAND…: the kernel hands each Arm program that the command starts to QEMU, and keeps its argv[0].
emulated() {
  local magic='\x7fELF\x02\x01\x01\x00\x00\x00\x00\x00\x00\x00\x00\x00\x02\x00\xb7\x00'
  local mask='\xff\xff\xff\xff\xff\xff\xff\x00\xff\xff\xff\xff\xff\xff\xff\xff\xfe\xff\xff\xff'
  mkdir -p "$work/formats"

  # shellcheck disable=SC2016
  unshare --map-root-user --mount bash -ec 'mount -t binfmt_misc none "$0"; printf %s "$1" > "$0/register"; exec "${@:2}"' \
    "$work/formats" ":aarch64:M::$magic:$mask:$(command -v qemu-execve-aarch64):PF" "$@"
}

need_rust
need_programs
need_all aarch64-linux-gnu-gcc:gcc-aarch64-linux-gnu :libc6-dev-arm64-cross readelf:binutils unshare:util-linux

# QEMU 7.2, which Debian 12 has, refuses to make a process a subreaper.
need_conda qemu-execve-aarch64 "$arm/qemu" qemu-execve-aarch64=10

build_for_arm
programs=$arm/$triple/debug
for program in hodei-node hodei-agent; do
  expect_in "the architecture of $program" AArch64 "$(readelf --file-header "$programs/$program")"
done
expect "the agent's version" "hodei-agent $(workspace_version)" "$(emulated "$programs/hodei-agent" --version)"

# Only a worker with an Arm agent meets the job's constraint.
export QEMU_LD_PREFIX=/usr/aarch64-linux-gnu
cat > "$work/one-node.sh" << 'END'
"$1/hodei-node" init --data-dir "$HOME/node" --listen "$2" --http off > "$HOME/node.log" 2>&1 &
trap 'kill $(jobs -p); wait' EXIT
until grep -qx ready "$HOME/node.log"; do sleep 0.2; done

hodei() { "$1/hodei-node" --server "$2" --request-timeout 60s "${@:3}"; }
"$1/hodei-agent" --server "$2" --token "$(hodei "$@" token create --role agent -o quiet)" --data-dir "$HOME/agent" > "$HOME/agent.log" 2>&1 &
hodei "$@" job run --constraint architecture=aarch64 -- echo hello from Arm
END
use_home
expect "a job of an Arm node" "hello from Arm" "$(emulated timeout "$wait_timeout" bash "$work/one-node.sh" "$programs" "127.0.0.1:$port")"

mkdir "$work/mixed"
ln -s "$bin/hodei-node" "$programs/hodei-agent" "$work/mixed"
emulated env HODEI_BIN_DIR="$work/mixed" scripts/quickstart.sh | tee "$work/quickstart"
expect_in "the quickstart's job" "Succeeded in attempt 1" "$(< "$work/quickstart")"
