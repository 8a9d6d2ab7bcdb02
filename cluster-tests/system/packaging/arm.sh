#!/usr/bin/env bash
# Cross-compiles both programs for 64-bit Arm, and runs the quickstart with them under QEMU's user-mode emulation. The nodes, the agents,
# their watchdogs and the command line are Arm programs; the job and the kernel are this machine's.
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

  # Static programs need no libraries for Arm when they run.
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
    "$work/formats" ":aarch64:M::$magic:$mask:$(command -v qemu-aarch64):PF" "$@"
}

need_rust
need_all aarch64-linux-gnu-gcc:gcc-aarch64-linux-gnu :libc6-dev-arm64-cross readelf:binutils unshare:util-linux

# QEMU 7.2, which Debian 12 has, refuses to make a process a subreaper. So this one must come first in PATH.
[[ -x $arm/qemu/bin/qemu-aarch64 ]] || need_conda qemu-execve "$arm/qemu" qemu-execve-aarch64=10
PATH=$arm/qemu/bin:$PATH

build_for_arm
programs=$arm/$triple/debug
for program in hodei-node hodei-agent; do
  expect_in "the architecture of $program" AArch64 "$(readelf --file-header "$programs/$program")"
done
expect "the agent's version" "hodei-agent $(workspace_version)" "$(emulated "$programs/hodei-agent" --version)"

emulated env HODEI_BIN_DIR="$programs" scripts/quickstart.sh | tee "$work/quickstart"
expect_in "the job" "Succeeded in attempt 1" "$(< "$work/quickstart")"
