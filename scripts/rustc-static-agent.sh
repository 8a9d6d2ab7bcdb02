#!/usr/bin/env bash
# Cargo's rustc wrapper (.cargo/config.toml): links the agent statically if the machine has a static C library. In RUSTFLAGS, the
# flag would also reach the node.
#
# The agent of the dev profile (no optimization, with debug assertions) stays dynamic, because tests preload a library that fakes
# its clock. Their containers use `static-agent`.
#
# Not for sh: some shells drop variables with a hyphen, such as CARGO_BIN_EXE_hodei-agent.
case " $* " in
  *" --crate-name hodei_agent "*" --crate-type bin "*" opt-level="* | \
    *" --crate-name hodei_agent "*" --crate-type bin "*" debug-assertions=off "* | \
    *" --crate-name static_agent "*" --crate-type bin "*)
    if [[ -e $(cc -print-file-name=libc.a) ]]; then exec "$@" -C target-feature=+crt-static; fi
    ;;
esac
exec "$@"
