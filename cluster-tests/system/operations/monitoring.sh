#!/usr/bin/env bash
# Checks deploy/monitoring: the rules and their tests, and a real Prometheus that scrapes a cluster. Every query of the Grafana dashboard
# has to return a number. Cluster and Prometheus have a network of their own, with nothing but loopback.
. "$(dirname "$0")/../harness.sh"

need_all prometheus:prometheus promtool:prometheus curl:curl jq:jq
need_programs
isolate
use_home

readonly files=$PWD/deploy/monitoring
say "==> rules"
promtool check config --syntax-only "$files/prometheus.yml"
promtool check rules "$files/alerts.yml"
promtool test rules "$files/alerts_test.yml"

say "==> cluster"
start_dev --nodes 3 --agents 1 --data-dir "$work/cluster"
identity=$work/cluster/node1/admin
targets=$(hodei-node cluster status --output json | jq -r '.nodes[].address')
first=${targets%%$'\n'*}
# One job that nothing can run, so that the queue has something to say.
hodei-node job submit --cpu 100000 -- true > /dev/null

metrics() {
  curl -sf --cacert "$identity/ca.pem" --cert "$identity/cert.pem" --key "$identity/key.pem" \
    --connect-to "node.hodei.internal:443:$1" https://node.hodei.internal/metrics
}
say "==> format"
for target in $targets; do metrics "$target" | promtool check metrics; done
expect "/metrics without an identity" 401 "$(curl -sk -o /dev/null -w '%{http_code}' "https://$first/metrics")"

say "==> Prometheus"
mkdir "$work/hodei"
cp "$identity/ca.pem" "$work/hodei/"
hodei-node key create --name prometheus --scope read > "$work/hodei/key" 2> /dev/null
sed -e "s|/etc/prometheus/hodei|$work/hodei|; s|15s|1s|; s|alerts.yml|$files/alerts.yml|; /example.com/d" \
  "$files/prometheus.yml" > "$work/prometheus.yml"
for target in $targets; do printf '          - %s\n' "$target" >> "$work/prometheus.yml"; done
start prometheus prometheus --config.file="$work/prometheus.yml" --storage.tsdb.path="$work/data" \
  --web.listen-address="127.0.0.1:9090"

# has_number QUERY: whether Prometheus answers with a number.
has_number() {
  curl -sf "http://127.0.0.1:9090/api/v1/query" --data-urlencode "query=$1" \
    | jq -e '[.data.result[].value[1] | select(. != "NaN")] | length > 0' > /dev/null
}
# The same after another job, because rates need something that happens.
has_number_soon() {
  has_number "$1" && return
  hodei-node job run -- echo hello &> /dev/null
  has_number "$1"
}
nodes=$(wc -l <<< "$targets")
wait_for "Prometheus to reach all nodes" has_number "sum(up{job=\"hodei\"}) == $nodes"
count=0
while IFS= read -r query; do
  wait_for "$query" has_number_soon "${query//\$__rate_interval/10s}"
  count=$((count + 1))
done < <(jq -r '.panels[].targets[].expr' "$files/grafana.json")
say "all $count queries of the Grafana dashboard return data"
