#!/usr/bin/env bash
# Checks deploy/monitoring: the rules and their tests, and a real Prometheus that scrapes a cluster. Every query of the Grafana dashboard
# has to return a number. Cluster and Prometheus have a network of their own, with nothing but loopback.
#
# HODEI_BIN_DIR: use the binaries in this directory instead of target/debug.
set -euo pipefail
cd "$(dirname "$0")/../.."
. scripts/lib.sh
[[ $# == 0 || $* == inside ]] || die "unknown argument $1; it takes none"

if [[ $# == 0 ]]; then
  need_idle prometheus prometheus
  need promtool prometheus
  need curl curl
  need jq jq
  need ip iproute2
  need unshare util-linux
  own=(--net)
  [[ $(id -u) == 0 ]] || own+=(--user --map-root-user)
  exec unshare "${own[@]}" cluster-tests/system/monitoring.sh inside
fi
ip link set lo up

bin=${HODEI_BIN_DIR:-${CARGO_TARGET_DIR:-target}/debug}
[[ -x $bin/hodei-node && -x $bin/hodei-agent ]] || die "no hodei-node and hodei-agent in $bin: run cargo build --bins"

readonly files=$PWD/deploy/monitoring
say "==> rules"
promtool check config --syntax-only "$files/prometheus.yml"
promtool check rules "$files/alerts.yml"
promtool test rules "$files/alerts_test.yml"

work=$(mktemp -d)
running=()
cleanup() {
  local status=$?
  trap - EXIT INT TERM
  if [[ $status != 0 && $status != 130 ]]; then tail -n 5 "$work"/*.err >&2 || true; fi
  # Prometheus first, then the cluster, which removes its directory.
  for pid in "${running[@]}"; do kill -TERM "$pid" 2> /dev/null || true; done
  wait || true
  rm -rf "$work"
  exit "$status"
}
trap cleanup EXIT
trap 'exit 130' INT TERM

# The command line writes a default identity into the user's home; this one is not the user's.
export HOME=$work/home XDG_CONFIG_HOME=$work/home/.config
mkdir -p "$HOME"
for name in $(compgen -e HODEI_ || true); do unset "$name"; done

# within SECONDS WHAT COMMAND…: repeats the command until it succeeds.
within() {
  local limit=$((SECONDS + $1)) what=$2
  shift 2
  until "$@"; do
    ((SECONDS < limit)) || die "timed out waiting: $what"
    sleep 0.2
  done
}

say "==> cluster"
"$bin/hodei-node" dev --nodes 3 --agents 1 --data-dir "$work/cluster" > "$work/cluster.out" 2> "$work/cluster.err" &
running+=("$!")
within 60 "the cluster" grep -qsx ready "$work/cluster.out"
identity=$work/cluster/node1/admin
targets=$("$bin/hodei-node" cluster status --output json | jq -r '.nodes[].address')
first=${targets%%$'\n'*}
# One job that nothing can run, so that the queue has something to say.
"$bin/hodei-node" job submit --cpu 100000 -- true > /dev/null

metrics() {
  curl -sf --cacert "$identity/ca.pem" --cert "$identity/cert.pem" --key "$identity/key.pem" \
    --connect-to "node.hodei.internal:443:$1" https://node.hodei.internal/metrics
}
say "==> format"
for target in $targets; do metrics "$target" | promtool check metrics; done
[[ $(curl -sk -o /dev/null -w '%{http_code}' "https://$first/metrics") == 401 ]] || die "/metrics answers without an identity"

say "==> Prometheus"
mkdir "$work/hodei"
cp "$identity/ca.pem" "$work/hodei/"
"$bin/hodei-node" key create --name prometheus --scope read > "$work/hodei/key" 2> /dev/null
sed -e "s|/etc/prometheus/hodei|$work/hodei|; s|15s|1s|; s|alerts.yml|$files/alerts.yml|; /example.com/d" \
  "$files/prometheus.yml" > "$work/prometheus.yml"
for target in $targets; do printf '          - %s\n' "$target" >> "$work/prometheus.yml"; done
prometheus --config.file="$work/prometheus.yml" --storage.tsdb.path="$work/data" \
  --web.listen-address="127.0.0.1:9090" 2> "$work/prometheus.err" &
running=("$!" "${running[@]}")

# has_number QUERY: whether Prometheus answers with a number.
has_number() {
  curl -sf "http://127.0.0.1:9090/api/v1/query" --data-urlencode "query=$1" \
    | jq -e '[.data.result[].value[1] | select(. != "NaN")] | length > 0' > /dev/null
}
# The same after another job, because rates need something that happens.
has_number_soon() {
  has_number "$1" && return
  "$bin/hodei-node" job run -- echo hello &> /dev/null
  has_number "$1"
}
nodes=$(wc -l <<< "$targets")
within 30 "Prometheus reaches all nodes" has_number "sum(up{job=\"hodei\"}) == $nodes"
count=0
while IFS= read -r query; do
  within 30 "$query" has_number_soon "${query//\$__rate_interval/10s}"
  count=$((count + 1))
done < <(jq -r '.panels[].targets[].expr' "$files/grafana.json")
say "all $count queries of the Grafana dashboard return data"
