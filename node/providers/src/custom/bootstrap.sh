# shellcheck shell=sh disable=SC2154
# Follows the variables that bootstrap.rs sets. It is one function, so that a shell that reads it from stdin has read all of it.
hodei_bootstrap() {
  set -uf
  fail() {
    echo "bootstrap: $*" >&2
    exit 1
  }
  # Not the wall clock, which a machine may set while it boots.
  now() { read -r uptime _ </proc/uptime && echo "${uptime%.*}"; }
  has() { command -v "$1" >/dev/null; }
  is_agent() { [ -f "$1" ] && [ "$(sha256sum <"$1")" = "$agent_sha256  -" ]; }

  # Neither has the token in its arguments, which every user of the machine can see.
  with_curl() {
    has curl && curl -q --config - --fail --silent --show-error --noproxy '*' --connect-timeout 5 --speed-limit 1000 --speed-time 30 \
      --cacert "$dir/ca/ca.pem" --capath "$dir/ca" --resolve "$node_name:${1##*:}:${1%:*}" --output "$part" \
      "https://$node_name:${1##*:}$agent_path" <<END
header = "Authorization: Bearer $HODEI_TOKEN"
END
  }
  # wget cannot verify a name that DNS does not know, so it verifies the node's public key.
  with_wget() {
    has wget && (umask 077 && cat >"$part.wgetrc") <<END &&
header = Authorization: Bearer $HODEI_TOKEN
END
      wget --config="$part.wgetrc" --no-verbose --no-proxy --tries=1 --connect-timeout=5 --read-timeout=30 --max-redirect=0 \
        --no-check-certificate --pinnedpubkey="$node_keys" --output-document="$part" "https://$1$agent_path"
  }
  download() {
    for node in $(echo "$HODEI_SERVER" | tr , ' '); do
      if said=$(with_curl "$node" 2>&1 || with_wget "$node" 2>&1); then
        is_agent "$part" && chmod 755 "$part" && mv -f "$part" "$agent" && return
        said="the download has another SHA-256 than $agent_sha256"
      fi
      why="$node: $(echo "$said" | grep . | sed '/WARNING/d; /^ /d; /^The certificate.s owner/d' | head -n 2 | tr '\n' ' ')"
      echo "bootstrap: $why" >&2
    done
    return 1
  }

  began=$(now) || fail "/proc is not mounted"
  has sha256sum || fail "sha256sum is not installed"
  has curl || has wget || fail "neither curl nor wget is installed"
  dir=${HODEI_BOOTSTRAP_DIR:-}
  if [ -z "$dir" ]; then
    # Jobs may run as other users.
    dir=$(mktemp -d "${TMPDIR:-/var/tmp}/hodei-worker.XXXXXX") && chmod 711 "$dir" || fail "cannot create a directory; set TMPDIR"
  fi
  mkdir -p "$dir/ca" && dir=$(cd "$dir" && pwd) && printf %s "$ca_pem" >"$dir/ca/ca.pem" || fail "cannot write to $dir"
  agent=$dir/hodei-agent
  part=$agent.$$
  deadline=$((began + ${HODEI_BOOTSTRAP_TIMEOUT:-180}))
  until is_agent "$agent" || download; do
    rm -f "$part" "$part.wgetrc"
    [ "$(now)" -lt "$deadline" ] || fail "cannot download the agent from $HODEI_SERVER; last error: $why"
    sleep 5
  done
  rm -f "$part.wgetrc"
  said=$("$agent" --version 2>&1) ||
    fail "the agent for $architecture does not run on this $(uname -m) machine: $(echo "$said" | head -n 1)"
  export HODEI_DATA_DIR="${HODEI_DATA_DIR:-$dir/data}"
  # The agent subtracts this from --ends-in.
  export HODEI_BOOTSTRAP_SECONDS=$(($(now) - began))
  exec "$agent" "$@"
}
hodei_bootstrap "$@" </dev/null
