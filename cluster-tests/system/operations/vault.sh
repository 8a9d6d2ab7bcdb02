#!/usr/bin/env bash
# Follows docs/run-jobs/secrets.md with three nodes and a real Vault on loopback: both versions of KV, errors, an array, a rotation of the
# CA, and a Vault that is sealed for six hours of the nodes' clocks. Takes two minutes.
#
# Without `vault` in PATH, micromamba installs it from conda-forge into target/vault.
. "$(dirname "$0")/../harness.sh"

need_all jq:jq openssl:openssl python3:python3 :libfaketime
need_conda vault "$target/vault" vault
need_programs
use_home
cd "$work"
# Everything that Hodei writes is below home/, or in the logs of its processes.
mkdir home/tmp

unset_variables VAULT_
readonly tasks=60 password=correct-horse-$RANDOM$RANDOM
export TMPDIR=$HOME/tmp NO_PROXY='*' no_proxy='*'
export HODEI_SECRET_SOURCES_DIR=$work/sources HODEI_PROVIDERS_DIR=$work/providers
export VAULT_ADDR=https://127.0.0.1:$((port + 1)) VAULT_CACERT=$work/vault.pem

# set_clock HOURS: the wall clock of the nodes that start from now on is so far ahead.
set_clock() { launcher=(env "LD_PRELOAD=$(dpkg -L libfaketime | grep '/libfaketime.so.1$')" "FAKETIME=+$1h" FAKETIME_DONT_FAKE_MONOTONIC=1); }
field() { hodei job get "$1" --output json | jq -r "$2"; }
# submit SECRET [OPTION…]: a job that prints the hash of the secret, and the secret.
# shellcheck disable=SC2016
submit() { hodei job submit --output quiet --secret "$1=VALUE" "${@:2}" -- sh -c 'printf %s "$VALUE" | sha256sum; echo "$VALUE"'; }
# expect_value WHAT JOB VALUE
expect_value() {
  hodei job wait --timeout 3m "$2" > /dev/null || die "$1: $(field "$2" .reason)"
  expect "$1" "$(printf %s "$3" | sha256sum; echo "${3//?/*}")" "$(hodei job logs "$2")"
}
# link NAME REFERENCE: prints the warnings. On a slow machine, the trial read may time out.
try_link() { hodei secret link "$1" vault "$2" 2> warnings && ! grep 'timed out' warnings; }
link() { wait_for "the link $1" try_link "$@" && cat warnings; }
is_blocked() { [[ $(hodei job explain "$1" --output quiet) == secret_source ]]; }
has_finding() { hodei doctor --output json > findings || true; grep -q "\"$1\"" findings; }
unseal() { vault operator unseal "$(jq -r '.unseal_keys_b64[0]' keys.json)" > /dev/null; }
trust() { hodei ca export > ca.pem && vault write auth/cert/certs/hodei certificate=@ca.pem "$@" > /dev/null; }

say "==> Vault and a cluster"
openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 2 -subj /CN=vault -addext subjectAltName=IP:127.0.0.1 \
  -keyout vault.key -out vault.pem 2> /dev/null
cat > vault.hcl << END
disable_mlock = true
disable_clustering = true
api_addr = "$VAULT_ADDR"
storage "inmem" {}
listener "tcp" {
  address = "${VAULT_ADDR#https://}"
  tls_cert_file = "vault.pem"
  tls_key_file = "vault.key"
}
END
start vault vault server -config vault.hcl
initialize() { vault operator init -key-shares 1 -key-threshold 1 -format json > keys.json; }
wait_for Vault initialize
unseal
VAULT_TOKEN=$(jq -r .root_token keys.json)
# Only the command `vault` gets the token.
vault() { VAULT_TOKEN=$VAULT_TOKEN command vault "$@"; }
wait_for "Vault to be active" vault secrets list
vault secrets enable -path kv kv-v2 > /dev/null
vault secrets enable -path secret -version 1 kv > /dev/null
wait_for "the KV engine" vault kv put kv/db password=first-password
vault kv put kv/db password="$password" > /dev/null
vault kv put secret/db password=old-style-password > /dev/null
vault kv put secret/private password=not-for-hodei > /dev/null

start_cluster
start_agent agent --capacity 20

say "==> the setup"
vault policy write hodei - > /dev/null << END
path "kv/data/*" { capabilities = ["read"] }
path "secret/db" { capabilities = ["read"] }
END
vault auth enable cert > /dev/null
cluster=$(hodei cluster status --output json | jq -r .cluster_id)
trust allowed_uri_sans="spiffe://$cluster/node/*" token_policies=hodei token_type=batch token_ttl=1m
expect_in "a link before the installation" "cannot run $work/sources/vault" "$(link db/password 'kv/data/db#password')"
job=$(submit db/password)
wait_for "the job to wait for the source" is_blocked "$job"
install -D "$repository/deploy/secret-sources/vault" sources/vault
printf '%s\n' "address = $VAULT_ADDR" "ca_file = $VAULT_CACERT" > sources/vault.conf
expect_value "KV version 2" "$job" "$password"
has_no_finding() { ! has_finding secret_source && ! has_finding secret_source_down; }
wait_for "the source to work on all nodes" has_no_finding
expect "warnings" "" "$(link first 'kv/data/db?version=1#password')$(link old 'secret/db#password')"
expect_value "an earlier version" "$(submit first)" first-password
expect_value "KV version 1" "$(submit old)" old-style-password
as_admin=$(jq -n --arg dir "$work/home/node1/admin" '{certificate_file: "\($dir)/cert.pem", key_file: "\($dir)/key.pem"}')
expect_admin_refused() { expect_in "an administrator's certificate" "cannot log in" "$(sources/vault check <<< "$as_admin" 2>&1 || true)"; }
expect_admin_refused

say "==> references that cannot be read"
while IFS='|' read -r reference message; do
  expect_in "the warning about $reference" "$message" "$(link wrong "$reference")"
  job=$(submit wrong)
  ! hodei job wait --timeout 3m "$job" > /dev/null 2>&1 || die "a job got $reference"
  expect_in "the job with $reference" "$message" "$(field "$job" .reason.message)"
done << END
kv/data/nothing#password|HTTP 404
kv/data/db#user|has no key user
secret/private#password|permission denied
kv/db#password|MOUNT/data/NAME
kv/data/db|expected PATH#KEY
kv/data/db?v=1#password|expected ?version=NUMBER
END

say "==> a namespace, and a revocation that hangs"
start stalling python3 "$repository/cluster-tests/system/operations/vault/stalling.py" "$((port + 2))" vault.pem vault.key
ln -s vault sources/stalling
printf '%s\n' "address = https://127.0.0.1:$((port + 2))" "ca_file = $VAULT_CACERT" "namespace = team" > sources/stalling.conf
get_in_time() { jq '.reference = "secret/db#namespace"' <<< "$as_admin" | timeout 10 sources/stalling get > value; }
wait_for "the value" get_in_time
expect "the value" team "$(jq -r .value value)"
stop stalling KILL

say "==> other users of secrets"
job=$(hodei job submit --output quiet --secret db/password=VALUE -- sleep 600)
# shellcheck disable=SC2016
exec_has_value() { [[ $(hodei job exec "$job" -- sh -c 'printf %s "$VALUE" | sha256sum') == "$(printf %s "$password" | sha256sum)" ]]; }
wait_for "the value in job exec" exec_has_value
hodei job cancel "$job" > /dev/null
hodei token create --role user --name ana > /dev/null
hodei secret link hers vault 'kv/data/db#password' --for ana > /dev/null
hodei secret deny hers role:admin > /dev/null
expect_in "another user's secret" "may not use" "$(submit hers 2>&1 || true)"
vault kv put kv/cloud key=cloud-key registry=ci:registry-password > /dev/null
expect "warnings" "" "$(link cloud 'kv/data/cloud#key')$(link registry/registry.invalid 'kv/data/cloud#registry')"
install -D /dev/stdin providers/cloud << END
#!/bin/sh
case \$1 in
  create) jq -r '"\(.secret) \(.registry.password)"' >> $work/created; echo "quota: it creates nothing" >&2; exit 1 ;;
  list) echo '[]' ;;
  *) echo null ;;
esac
END
hodei provider add cloud --kind custom --set command=cloud --set address=127.0.0.1 --set secret=cloud > /dev/null
hodei pool set cloud --provider cloud > /dev/null
job=$(hodei job submit --output quiet --image registry.invalid/app -- true)
wait_for "the provider to get both values" grep -qx "cloud-key registry-password" created
hodei job cancel "$job" > /dev/null

say "==> twelve keys of one path under a rate limit"
vault kv put kv/app k{1..12}=value-of-app > /dev/null
secrets=()
for n in {1..12}; do
  link "k$n" "kv/data/app#k$n"
  secrets+=(--secret "k$n")
done
vault write sys/quotas/rate-limit/all rate=1 > /dev/null
job=$(submit db/password "${secrets[@]}")
expect_value "with a rate limit" "$job" "$password"
expect "attempts" 1 "$(field "$job" .attempt)"
wait_for "the end of the rate limit" vault delete sys/quotas/rate-limit/all

say "==> an array, with tokens that Vault stores"
trust token_type=service token_ttl=1h
array=$(submit db/password --array "1-$tasks")
hodei job wait --timeout 3m "$array" > /dev/null || die "the array has failed"
# A call that runs, or that has timed out on a slow machine, has a token.
left=$(vault list -format json auth/token/accessors | jq length)
((left < tasks / 2)) || die "$tasks tasks have left $left tokens"
trust token_type=batch token_ttl=1m

say "==> a rotation of the CA"
hodei ca add > /dev/null
trust
expect_admin_refused
wait_for "the new CA to be used" hodei ca use 2
has_chains() { for number in 1 2 3; do (($(grep -c BEGIN "home/node$number/pki/node.pem") > 2)) || return 1; done; }
wait_for "certificates of the new CA" has_chains
expect_value "with both CAs" "$(submit db/password)" "$password"
wait_for "the old CA to be removed" hodei ca remove 1 --force
trust
expect "CAs that Vault trusts" 1 "$(grep -c BEGIN ca.pem)"
expect_value "with the new CA alone" "$(submit db/password)" "$password"
hodei secret rotate-key > /dev/null
expect_value "with a new secrets key" "$(submit db/password)" "$password"

say "==> Vault is sealed for six hours"
vault operator seal > /dev/null
job=$(submit db/password)
late=$(submit db/password --start-within 1h)
wait_for "the job to wait" is_blocked "$job"
wait_for "the other job to wait" is_blocked "$late"
# A jump of the wall clocks counts towards --start-within only at an election.
for hours in 2 4 6; do
  set_clock "$hours"
  for number in 1 2 3; do
    stop "node$number"
    start_node "$number" run
  done
  hodei job run -- true 2> /dev/null || die "a job without secrets has failed"
  wait_for "the job to wait" is_blocked "$job"
done
expect_in "the explanation" "Vault is sealed" "$(hodei job explain "$job")"
# A new leader may assign the job before it knows of the outage.
(($(field "$job" .attempt) <= 10)) || die "the job has had $(field "$job" .attempt) attempts"
wait_for "doctor to report the outage" has_finding secret_source_down
! hodei job wait --timeout 3m "$late" > /dev/null 2>&1 || die "a job has started after its deadline"
expect "the job with a deadline" Timeout "$(field "$late" .state)"
# If the last election came before a majority had the last clock, the cluster's time follows after 30 s.
has_last_clock() {
  local probe
  probe=$(hodei job submit --output quiet -- true)
  (($(date -d "$(field "$probe" .submitted_at)" +%s) > $(date +%s) + 5 * 3600))
}
wait_for "the cluster's time to follow the clocks" has_last_clock
unseal
expect_value "after the outage" "$job" "$password"
waited=$(($(date -d "$(field "$job" .started_at)" +%s) - $(date -d "$(field "$job" .submitted_at)" +%s)))
((waited > 5 * 3600)) || die "the job has waited only $waited s"

say "==> no value and no token on a disk"
stop agent
for number in 1 2 3; do stop "node$number"; done
grep -rqa 'kv/data/db#password' home/node1 || die "the search does not find the link"
expect "files with a value or a token" "" "$(grep -rlaE "$password|old-style-password|cloud-key|registry-password|(hv)?[sb]\.AAAAA|hvs\." home node?.log agent.log sources || true)"
