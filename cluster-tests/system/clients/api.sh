#!/usr/bin/env bash
# Checks the HTTP API: random requests to a running node against docs/openapi.json, clients generated from that document, and the
# page and a followed log behind nginx.
#
# The random requests submit random commands and add random providers. So all of it runs in a network of its own that has only
# loopback, without the sockets of this machine's services and without an agent, and the cluster is deleted afterwards.
#
# usage: cluster-tests/system/clients/api.sh [STEP…]     steps: see the last line
. "$(dirname "$0")/../harness.sh"

need_root "to run nginx in namespaces"
need_all curl:curl jq:jq nginx:nginx chromium:chromium
need_programs
readonly tools=$target/api-test api=http://127.0.0.1:8080/api/v1
need_venv "$tools" cluster-tests/system/clients/api/requirements.txt
cp cluster-tests/system/clients/api/package.json "$tools/"
need_npm "$tools"

isolate
[[ $(ip -brief link | wc -l) == 1 ]] || die "not in a private network namespace"
# Hides the sockets of services such as Docker, and has the cluster in memory.
mount -t tmpfs none /run
work=/run/work servers=127.0.0.1:50051
use_home
export HODEI_PROVIDERS_DIR=$work/none
# Without the agent beside it or in PATH, the node has none to start.
install -D -t "$work/bin" "$bin/hodei-node"
PATH=$work/bin:${PATH//"$bin:"/}

send() { curl -fsS -H "Authorization: Bearer $key" "$@"; }

# A new cluster of one node. $key is an administrator's API key.
start_api() {
  start_ready node hodei-node init --data-dir "$HOME/node" --listen "$servers" --http 127.0.0.1:8080
  key=$(hodei key create --name test --scope admin --output quiet)
}

stop_api() {
  stop agent
  stop node
  rm -rf "$work"/home/{node,agent,.config}
}

test_document() {
  start_api
  execution=$(send "$api/jobs" --json '{"command": ":"}' | jq -r '.id | sub("job"; "exec")')
  # Schemathesis takes the schema of a stream for that of one event. Parameters may be larger than the document says.
  jq '(.. | objects | select(has("x-event-schema"))) |= (.schema = .["x-event-schema"])
    | (.paths[][].parameters[]?.schema | select(.format == "int64")) |= del(.format)' docs/openapi.json \
    > "$work/openapi.json"
  PYTHONHASHSEED=0 KEY=$key EXECUTION=$execution "$tools/bin/schemathesis" --config-file cluster-tests/system/clients/api/schemathesis.toml \
    run "$work/openapi.json" --url http://127.0.0.1:8080
  stop_api
}

# Clients in two languages, made of the document as docs/automate/http-api.md says, use a node with a worker.
test_clients() {
  local document=docs/openapi.json to=$work/typescript
  start_api
  start_agent agent
  printf 'post_hooks: []\n' > "$work/client.yaml"
  "$tools/bin/openapi-python-client" generate --path "$document" --output-path "$work/python" --config "$work/client.yaml" \
    > "$work/made" 2>&1 || die "$(cat "$work/made")"
  ! grep -q Warning "$work/made" || die "$(cat "$work/made")"
  PYTHONPATH=$work/python "$tools/bin/python" cluster-tests/system/clients/api/client.py http://127.0.0.1:8080 "$key" "$document"

  mkdir "$to"
  ln -s "$tools/node_modules" "$to/"
  cp cluster-tests/system/clients/api/{package.json,client.ts} "$to/"
  openapi-typescript "$document" --output "$to/openapi.d.ts" > "$work/made" 2>&1 \
    || die "$(cat "$work/made")"
  # It looks for the types of Node.js where it runs.
  (cd "$to" && tsc --strict --skipLibCheck --noEmit --target esnext --module nodenext client.ts)
  node "$to/client.ts" http://127.0.0.1:8080 "$key"
  stop_api
}

# The page and the API behind nginx, below /hodei/, as docs/automate/http-api.md configures it.
test_nginx() {
  local site=http://127.0.0.1:8000 job link
  start_api
  start_agent agent
  {
    printf 'pid %s; error_log stderr; events {} http { access_log off; server { listen 127.0.0.1:8000;\n' "$work/nginx.pid"
    sed -n '/^```nginx$/,/^```$/ { /^```/d; p }' docs/automate/http-api.md
    # With HTTP/1.0, which is the default, only the header X-Accel-Buffering keeps nginx from buffering a stream.
    printf 'location /default/ { proxy_pass http://127.0.0.1:8080/; } } }\n'
  } > "$work/nginx.conf"
  start nginx nginx -c "$work/nginx.conf" -g 'daemon off;'
  wait_for "nginx to serve the page" curl -fsLo "$work/page" "$site/hodei"
  curl -fsLo "$work/own-page" http://127.0.0.1:8080/
  cmp "$work/page" "$work/own-page"

  check_stream "$site/default/api/v1"
  check_stream "$site/hodei/api/v1"

  # The address signs the page in. Only the API knows the job, and only the browser makes links of it.
  wait_for "the page to list the job" shows "$site/hodei/#key=$key&/jobs" "href=\"#/jobs/$job\""
  ! grep -oE '(href|src|action)="/[^"]*"' "$work/dom" || die "these links leave /hodei/"
  grep -oP '(href|src)="\K[^"#]+' "$work/dom" | sort -u > "$work/links"
  while read -r link; do curl -fsSo /dev/null "$site/hodei/$link"; done < "$work/links"
  stop nginx
  stop_api
}

# shows ADDRESS TEXT: whether the page has this text soon after it was opened.
shows() {
  chromium --headless --no-sandbox --disable-gpu --user-data-dir="$work/chromium" --timeout=10000 --dump-dom "$1" \
    > "$work/dom" 2> "$work/chromium.err"
  grep -qF "$2" "$work/dom"
}

# check_stream API: the job prints a line only after the previous one has arrived, so it never ends behind a proxy that buffers.
# Sets $job to the job.
check_stream() {
  local gates number
  gates=$(mktemp -d "$work/gates.XXXXXX")
  job=$(send "$1/jobs" --json "{\"command\": \"for i in {1..6}; do echo \$i; until [ -e $gates/\$i ]; do sleep 0.05; done; done\"}" | jq -r .id)
  start stream send --no-buffer "$1/jobs/$job/logs/stream"
  for number in {1..6}; do
    wait_for "line $number from $1" grep -F "\"line\":\"$number\"" "$work/stream.log"
    touch "$gates/$number"
  done
  wait_for "the end of the stream" has_exited stream
  finish stream
  expect "the lines from $1" 6 "$(grep -c '"line":' "$work/stream.log")"
}

run_steps document clients nginx
