# shellcheck shell=bash disable=SC1091
# Shared by the scripts beside it and the suites in cluster-tests/system; sourced, never executed.

# Prints one line to stderr and exits.
die() {
  printf '%s: %s\n' "${0##*/}" "$*" >&2
  exit 1
}

say() { printf '%s\n' "$*"; }

# install_packages PACKAGE…: with apt-get, as root. While another apt-get is busy, as it is for minutes after a machine's first boot,
# it waits up to five minutes. Elsewhere one line says what is missing.
install_packages() {
  local end=$((SECONDS + 300)) said
  [[ $(id -u) == 0 ]] && command -v apt-get > /dev/null || die "missing: install $*"
  say "installing $*"
  # The option is only heeded for the lock of dpkg, not for that of the lists.
  until said=$(
    LC_ALL=C apt-get update -qq 2>&1 && DEBIAN_FRONTEND=noninteractive LC_ALL=C apt-get -o DPkg::Lock::Timeout=300 install -y -qq \
      --no-install-recommends "$@" 2>&1
  ); do
    [[ $said == *"Could not get lock"* && $SECONDS -lt $end ]] || die "\`apt-get install $*\` failed: ${said##*$'\n'}"
    sleep 2
  done
  hash -r
}

# install_idle PACKAGE…: the same, but their services are started neither now nor at the next boot: tests start their own.
install_idle() {
  (
    policy=/usr/sbin/policy-rc.d
    if [[ $(id -u) == 0 && ! -e $policy ]]; then
      trap 'rm -f "$policy"' EXIT
      printf '#!/bin/sh\nexit 101\n' > "$policy"
      chmod +x "$policy"
    fi
    install_packages "$@"
    if [[ -d /run/systemd/system ]]; then
      dpkg -L "$@" | grep -oE '[^/]+\.(service|socket)$' | xargs -r systemctl disable --quiet || true
    fi
  ) || exit 1
  hash -r
}

# lacks COMMAND:PACKAGE…: prints the packages whose command is missing. `:PACKAGE` is one without a command.
lacks() {
  local pair
  for pair; do
    if [[ $pair == :* ]]; then
      dpkg-query -W -f '${Status}' "${pair#:}" 2> /dev/null | grep -q 'ok installed' || echo "${pair#:}"
    else
      command -v "${pair%%:*}" > /dev/null || echo "${pair#*:}"
    fi
  done
}

# need COMMAND PACKAGE, need_library PACKAGE, need_idle COMMAND PACKAGE: make sure that a command, a package without a command,
# or one with a service is there.
need() { [[ -z $(lacks "$1:$2") ]] || install_packages "$2"; }
need_library() { [[ -z $(lacks ":$1") ]] || install_packages "$1"; }
need_idle() { [[ -z $(lacks "$1:$2") ]] || install_idle "$2"; }

# need_all COMMAND:PACKAGE…: the same for many packages at once, with or without services.
need_all() {
  local missing
  mapfile -t missing < <(lacks "$@")
  ((${#missing[@]} == 0)) || install_idle "${missing[@]}"
}

# need_venv DIRECTORY REQUIREMENTS_FILE: makes sure that a virtual environment has these packages. It is replaced when the file changes.
need_venv() {
  ! cmp -s "$2" "$1/installed.txt" || return 0
  need python3 python3
  need_library python3-venv
  say "installing $2"
  python3 -m venv --clear "$1" && "$1/bin/pip" install --quiet --disable-pip-version-check --requirement "$2" || die "cannot install $2"
  cp "$2" "$1/installed.txt"
}

# Debian's Rust is too old.
need_rust() {
  [[ -f $HOME/.cargo/env ]] && ! command -v cargo > /dev/null && . "$HOME/.cargo/env"
  command -v cargo > /dev/null || die "cargo is missing: install Rust 1.100 or newer with rustup"
  command -v cc > /dev/null || install_packages gcc libc6-dev
}

# Cargo's arguments for the programs that tests start, which have failpoints. Most tests need neither the bench nor the soak.
# shellcheck disable=SC2034
without_tools=(--workspace --exclude hodei-tools --exclude hodei-fleet --locked)

# Cargo's arguments for the quickstart's programs. scripts/test.sh and scripts/jepsen.sh continue from that build.
# shellcheck disable=SC2034
quick_build=(--workspace --bin hodei-node --bin static-agent --locked)

# Cargo's arguments for soaks and simulations. With the features of the whole workspace, they all share one build.
# shellcheck disable=SC2034
checked_build=(--workspace --profile checked --locked)

# build_programs PROFILE: sets $bin to the directory with hodei-node and hodei-agent. Builds them unless HODEI_BIN_DIR is set.
build_programs() {
  bin=${HODEI_BIN_DIR:-${CARGO_TARGET_DIR:-$PWD/target}/${1/dev/debug}}
  if [[ -z ${HODEI_BIN_DIR:-} ]]; then
    need_rust
    cargo build --profile "$1" --locked
  fi
  [[ -x $bin/hodei-node && -x $bin/hodei-agent ]] || die "no hodei-node and hodei-agent in $bin"
}

workspace_version() { sed -n 's/^version = "\(.*\)"/\1/p' Cargo.toml | head -n 1; }

# Archives and packages carry this time, so that the same commit and binaries give the same bytes.
commit_time() { git log -1 --format=%ct 2> /dev/null || date +%s; }

# required_glibc PROGRAM…: prints the oldest version of glibc that runs them all. Fails if all are static.
required_glibc() { readelf --version-info "$@" | grep -oP 'GLIBC_\K\d+\.\d+' | sort --version-sort | tail -n 1; }

# install_licences DIRECTORY PROGRAM…: writes LICENSE, and THIRD-PARTY-NOTICES for these programs.
install_licences() {
  need_rust
  need python3 python3
  install -D -m 644 -t "$1" LICENSE
  scripts/release/notices.py "${@:2}" | install -m 644 /dev/stdin "$1/THIRD-PARTY-NOTICES"
}
