#!/usr/bin/env bash
# The part of cluster-tests/system/api.sh that runs in namespaces of its own. All its processes and files go with them.
#
# usage: cluster-tests/system/api/inside.sh all|document|clients|nginx BINARIES TOOLS
set -euo pipefail
cd "$(dirname "$0")/../../.."
. scripts/lib.sh
readonly part=$1 bin=$2 tools=$3 work=/run/api-test

ip link set lo up
[[ $(ip -brief link | wc -l) == 1 ]] || die "not in a private network namespace: run cluster-tests/system/api.sh"
# Hides the sockets of services such as Docker, and has the cluster in memory.
mount -t tmpfs none /run
for name in $(compgen -e HODEI_ || true); do unset "$name"; done
export HOME=$work/home XDG_CONFIG_HOME=$work/home/.config HODEI_PROVIDERS_DIR=$work/none
mkdir -p "$HOME" "$work/bin"
# Without the agent beside it, the node has none to start.
cp "$bin/hodei-node" "$work/bin/"

# within SECONDS WHAT COMMAND…: repeats the command until it succeeds.
within() {
  local limit=$((SECONDS + $1)) what=$2
  shift 2
  until "$@"; do
    ((SECONDS < limit)) || die "timed out waiting: $what"
    sleep 0.05
  done
}

readonly api=http://127.0.0.1:8080/api/v1
hodei() { "$work/bin/hodei-node" --server 127.0.0.1:50051 --identity "$work/node/admin" "$@"; }

send() { curl -fsS -H "Authorization: Bearer $key" "$@"; }

# start_node: a new cluster of one node. $key is an administrator's API key, and $node its process.
start_node() {
  rm -rf "$work/node" "$work/node.out"
  "$work/bin/hodei-node" init --data-dir "$work/node" --listen 127.0.0.1:50051 --http 127.0.0.1:8080 \
    > "$work/node.out" 2> "$work/node.err" &
  node=$!
  within 30 "the node is ready" grep -qsx ready "$work/node.out"
  key=$(hodei key create --name test --scope admin --output quiet)
}

start_agent() {
  "$bin/hodei-agent" --server 127.0.0.1:50051 --token "$(hodei token create --role agent --output quiet)" \
    --data-dir "$work/agent" > "$work/agent.out" 2>&1 &
  agent=$!
}

# Ends the node, and the agent if there is one.
stop_node() {
  kill "$node" ${agent:+"$agent"}
  wait "$node" ${agent:+"$agent"} || true
  agent=
  rm -rf "$work/agent"
}

check_document() {
  start_node
  execution=$(send "$api/jobs" --json '{"command": ":"}' | jq -r '.id | sub("job"; "exec")')
  # Schemathesis takes the schema of a stream for that of one event. Parameters may be larger than the document says.
  jq '(.. | objects | select(has("x-event-schema"))) |= (.schema = .["x-event-schema"])
    | (.paths[][].parameters[]?.schema | select(.format == "int64")) |= del(.format)' docs/openapi.json \
    > "$work/openapi.json"
  KEY=$key EXECUTION=$execution "$tools/bin/schemathesis" --config-file cluster-tests/system/api/schemathesis.toml \
    run "$work/openapi.json" --url http://127.0.0.1:8080
  stop_node
}

# Clients in two languages, made of the document as docs/clients.md says, use a node with a worker.
check_clients() {
  local document=docs/openapi.json to=$work/typescript
  start_node
  start_agent
  printf 'post_hooks: []\n' > "$work/client.yaml"
  "$tools/bin/openapi-python-client" generate --path "$document" --output-path "$work/python" --config "$work/client.yaml" \
    > "$work/made" 2>&1 || die "$(cat "$work/made")"
  ! grep -q Warning "$work/made" || die "$(cat "$work/made")"
  PYTHONPATH=$work/python "$tools/bin/python" cluster-tests/system/api/client.py http://127.0.0.1:8080 "$key" "$document"

  mkdir "$to"
  ln -s "$tools/node_modules" "$to/"
  cp cluster-tests/system/api/{package.json,client.ts} "$to/"
  "$tools/node_modules/.bin/openapi-typescript" "$document" --output "$to/openapi.d.ts" > "$work/made" 2>&1 \
    || die "$(cat "$work/made")"
  # It looks for the types of Node.js where it runs.
  (cd "$to" && ./node_modules/.bin/tsc --strict --skipLibCheck --target es2022 --module nodenext client.ts)
  node "$to/client.js" http://127.0.0.1:8080 "$key"
  stop_node
}

# The page and the API behind nginx, below /hodei/, as docs/http-api.md configures it.
check_nginx() {
  local site=http://127.0.0.1:8000 job link
  start_node
  start_agent
  {
    printf 'pid %s; error_log stderr; events {} http { access_log off; server { listen 127.0.0.1:8000;\n' "$work/nginx.pid"
    sed -n '/^```nginx$/,/^```$/ { /^```/d; p }' docs/http-api.md
    # With HTTP/1.0, which is the default, only the header X-Accel-Buffering keeps nginx from buffering a stream.
    printf 'location /default/ { proxy_pass http://127.0.0.1:8080/; } } }\n'
  } > "$work/nginx.conf"
  nginx -c "$work/nginx.conf" -g 'daemon off;' 2> "$work/nginx.err" &
  within 10 "nginx serves the page" curl -fsLo "$work/page" "$site/hodei"
  curl -fsLo "$work/own-page" http://127.0.0.1:8080/
  cmp "$work/page" "$work/own-page"

  check_times "$site/default/api/v1"
  check_times "$site/hodei/api/v1"

  # The address signs the page in. Only the API knows the job, and only the browser makes links of it.
  within 60 "the page lists the job" shows "$site/hodei/#key=$key&/jobs" "href=\"#/jobs/$job\""
  ! grep -oE '(href|src|action)="/[^"]*"' "$work/dom" || die "these links leave /hodei/"
  grep -oP '(href|src)="\K[^"#]+' "$work/dom" | sort -u > "$work/links"
  while read -r link; do curl -fsSo /dev/null "$site/hodei/$link"; done < "$work/links"
  say "nginx: the page and its links work below /hodei/"
}

# shows ADDRESS TEXT: whether the page has this text soon after it was opened.
shows() {
  chromium --headless --no-sandbox --disable-gpu --user-data-dir="$work/chromium" --timeout=10000 --dump-dom "$1" \
    > "$work/dom" 2> "$work/chromium.err"
  grep -qF "$2" "$work/dom"
}

# check_times API: each line of a job is the time at which it was printed, and has to arrive within a second. One may be late,
# because the machine can be busy. With buffering, most would be. Sets $job to the job.
check_times() {
  local line now lines=0 late=0 most=0 took
  job=$(send "$1/jobs" --json '{"command": "for i in {1..6}; do date +%s%3N; sleep 0.5; done"}' | jq -r .id)
  while IFS= read -r line; do
    now=$((${EPOCHREALTIME/[.,]/} / 1000))
    [[ $line =~ \"line\":\"([0-9]+)\" ]] || continue
    lines=$((lines + 1)) took=$((now - BASH_REMATCH[1]))
    ((took <= most)) || most=$took
    ((took <= 1000)) || late=$((late + 1))
  done < <(send -N "$1/jobs/$job/logs/stream")
  ((lines == 6)) || die "$lines of 6 lines arrived"
  ((late <= 1)) || die "$late of 6 lines took more than a second, the slowest $most ms"
  say "nginx: the lines of a followed log arrived within $most ms"
}

if [[ $part == all || $part == document ]]; then check_document; fi
if [[ $part == all || $part == clients ]]; then check_clients; fi
if [[ $part == all || $part == nginx ]]; then check_nginx; fi
