#!/usr/bin/env bash
# Does a company's part of `hodei-node ca add --signed` with openssl: signs the request of `ca add --request` as an intermediate CA,
# and prints that certificate and the signer's. DIRECTORY has the signer as root.pem and root.key; a missing root is created.
#
# usage: scripts/generate-certificates.sh REQUEST DIRECTORY [DAYS] > chain.pem
set -euo pipefail

die() {
  printf '%s: %s\n' "${0##*/}" "$*" >&2
  exit 2
}

(($# == 2 || $# == 3)) || die "usage: ${0##*/} REQUEST DIRECTORY [DAYS] > chain.pem"
readonly request=$1 directory=$2 days=${3:-1825}
readonly root=$directory/root.pem key=$directory/root.key
[[ $days =~ ^[1-9][0-9]{0,4}$ ]] || die "DAYS: expected 1 to 99999"
command -v openssl > /dev/null || die "missing: install openssl"
openssl req -in "$request" -noout -verify 2> /dev/null || die "$request is not a signing request"

# openssl reports its progress on stderr.
quietly() {
  local said
  { said=$("$@" 2>&1 >&3); } 3>&1 || die "$said"
}

if [[ ! -e $root && ! -e $key ]]; then
  mkdir -p "$directory"
  (
    umask 077
    quietly openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-384 -nodes -sha384 -days 7300 -subj "/CN=Root CA for Hodei" \
      -addext "keyUsage = critical, keyCertSign, cRLSign" -keyout "$key" -out "$root"
  )
  chmod 644 "$root"
  printf 'created a root CA: keep %s offline\n' "$key" >&2
fi
[[ -r $root && -r $key ]] || die "cannot read both $root and $key"

quietly openssl x509 -req -in "$request" -CA "$root" -CAkey "$key" -set_serial "0x4$(openssl rand -hex 15)" -sha384 -days "$days" \
  -extfile <(
    printf '%s\n' "basicConstraints = critical, CA:TRUE, pathlen:0" "keyUsage = critical, keyCertSign, cRLSign" \
      "subjectKeyIdentifier = hash" "authorityKeyIdentifier = keyid"
  )
cat "$root"
