#!/usr/bin/env bash
# Archives the jobs of three nodes in MinIO, while the store is off for a time and a leader is killed. Retention removes a
# job and a task, which are then read back. Takes three minutes.
#
# HODEI_BIN_DIR: a folder with hodei-node and hodei-agent, if it is not target/debug.
# Without `minio` in PATH, micromamba installs it from conda-forge into target/minio.
set -euo pipefail
cd "$(dirname "$0")/../.."
. scripts/lib.sh

bin=$(realpath -m "${HODEI_BIN_DIR:-target/debug}")
[[ -x $bin/hodei-node && -x $bin/hodei-agent ]] || die "no hodei-node and hodei-agent in $bin: run \`cargo build --bins\`"
need_all curl:curl jq:jq zstd:zstd
PATH=$bin:$PATH:$PWD/target/minio/bin
if ! command -v minio > /dev/null; then
  command -v micromamba > /dev/null || die "missing: install minio, or micromamba"
  micromamba create --quiet --yes --prefix "$PWD/target/minio" --channel conda-forge minio-server
fi

work=$(mktemp -d)
declare -A pid
cleanup() {
  local status=$?
  ((status == 0)) || tail -n 10 "$work"/*.log >&2 || true
  # The agent stops first, because it reports to a node.
  [[ -z ${pid[agent]:-} ]] || stop agent TERM
  for name in "${!pid[@]}"; do stop "$name" KILL; done
  rm -rf "$work"
}
trap cleanup EXIT
trap 'exit 130' INT TERM
cd "$work"

for name in $(compgen -e HODEI_ || true) $(compgen -e AWS_ || true); do unset "$name"; done
export HOME=$work XDG_CONFIG_HOME=$work/.config AWS_ACCESS_KEY_ID=tester AWS_SECRET_ACCESS_KEY=not-a-secret
readonly port=$((20000 + RANDOM % 10000)) tasks=100
readonly store=127.0.0.1:$((port + 1))
readonly bucket=http://$store/logs

# start NAME COMMAND…, stop NAME SIGNAL
start() {
  "${@:2}" > "$1.log" 2>&1 &
  pid[$1]=$!
}
stop() {
  { kill "-$2" "${pid[$1]}" && wait "${pid[$1]}"; } 2> /dev/null || true
  unset "pid[$1]"
}

# wait_for WHAT COMMAND…: repeats the command until it succeeds, for three minutes at most.
wait_for() {
  local deadline=$((SECONDS + 180))
  until "${@:2}" > /dev/null 2>&1; do
    ((SECONDS < deadline)) || die "timed out waiting for $1"
    sleep 0.3
  done
}

# expect WHAT WANTED GOT
expect() { [[ $2 == "$3" ]] || die "$1: expected '$2', got '$3'"; }

s3() { curl --silent --fail --noproxy '*' --aws-sigv4 aws:amz:us-east-1:s3 --user "$AWS_ACCESS_KEY_ID:$AWS_SECRET_ACCESS_KEY" "$@"; }
keys() { s3 "$bucket?list-type=2" | grep -oE '<Key>[^<]+' | cut -c 6-; }
has_job() { keys | grep "/$1.jsonl.zst$"; }
start_store() {
  start minio env MINIO_ROOT_USER="$AWS_ACCESS_KEY_ID" MINIO_ROOT_PASSWORD="$AWS_SECRET_ACCESS_KEY" MINIO_UPDATE=off \
    MINIO_BROWSER=off MINIO_CALLHOME_ENABLE=off minio server --quiet --address "$store" "$work/minio"
  wait_for MinIO s3 "http://$store/"
}

# start_node NUMBER VERB…
start_node() {
  start "node$1" hodei-node "${@:2}" --config node.toml --data-dir "$work/node$1" --listen "127.0.0.$1:$port" --http off
  wait_for "node $1" grep -qx ready "node$1.log"
}
readonly servers=127.0.0.1:$port,127.0.0.2:$port,127.0.0.3:$port
hodei() { hodei-node --server "$servers" --request-timeout 60s "$@"; }
token() { hodei token create --role "$1" --output quiet; }
run() {
  local id
  id=$(hodei job submit --output quiet "$@")
  hodei job wait --timeout 10m "$id" > /dev/null || die "job $id has failed"
  echo "$id"
}

# restart_nodes LOG_SPACE
restart_nodes() {
  sed -i "s/^log_space = .*/log_space = \"$1\"/" node.toml
  for number in 1 2 3; do
    [[ -z ${pid[node$number]:-} ]] || stop "node$number" TERM
    start_node "$number" run
  done
}
# remove_by_retention CONDITION: with full disks, retention removes a hundredth of the ended jobs each minute, tasks first.
remove_by_retention() {
  restart_nodes 1M
  wait_for "the removal" "$@"
}

say "==> the store"
start_store
s3 --request PUT "$bucket"
cat > node.toml << END
log_space = "1G"
[archive]
to = "s3://logs/hodei"
keep = "400d"
settings = {endpoint = "http://$store", allow_http = true}
END
hodei-node store check --config node.toml
! AWS_SECRET_ACCESS_KEY=wrong hodei-node store check --config node.toml 2> /dev/null || die "wrong credentials passed the check"

say "==> a job whose log and files take several parts"
start_node 1 init
for number in 2 3; do start_node "$number" join "127.0.0.1:$port" --token "$(token node)"; done
start agent hodei-agent --server "$servers" --token "$(token agent)" --data-dir "$work/agent" --capacity 4
head -c 24M /dev/urandom > data
large=$(run --input-file data --output-file copy -- sh -c 'base64 --wrap 1000 data; cp data copy')
wait_for "the job in the archive" has_job "$large"
s3 "$bucket/$(has_job "$large")" | zstd -dc | jq -r '.line // empty' | base64 --decode | cmp - data
has_no_jobs() { hodei job list --output quiet > listed && ! grep . listed; }
remove_by_retention has_no_jobs
hodei job logs "$large" | base64 --decode | cmp - data
expect "the last line" "$(base64 --wrap 1000 data | tail -n 1)" "$(hodei job logs "$large" --tail 1)"
expect "the files" copy "$(hodei job files "$large" --output quiet)"
hodei job download "$large" --to out
hodei job download "$large" --inputs --to out
cmp out/copy data && cmp out/data data || die "the files differ"

say "==> an array that ends while the store is off, and a new leader"
restart_nodes 1G
stop minio TERM
# Its log fills the disks.
run -- sh -c 'head -c 3M /dev/urandom | base64 --wrap 1000' > /dev/null
array=$(run --array "1-$tasks" --output-file n -- sh -c 'echo "$HODEI_TASK_ID" | tee n')
leader=$(hodei cluster status --output json | jq -r .leader)
stop "node$leader" KILL
start_store
archived_tasks() { for key in $(keys | grep /tasks/); do s3 "$bucket/$key"; done | zstd -dc | jq -r '.line // empty' | sort -un; }
has_all_tasks() { [[ $(archived_tasks) == "$(seq "$tasks")" ]]; }
wait_for "the array in the archive" has_job "$array"
wait_for "all tasks in the archive" has_all_tasks
objects=$(keys | wc -l)
((objects < 20)) || die "$tasks tasks made $objects objects"
removed_task() { hodei job tasks "$array" --output json | jq -e 'first(.. | objects | select(has("number") and .job_id == null)).number'; }
remove_by_retention removed_task
expect "the logs of the tasks" "$(seq "$tasks")" "$(hodei job logs "$array" --output json | jq -r .line | sort -n)"
removed=$(removed_task)
expect "a removed task's log" "$removed" "$(hodei job logs "$array" --task "$removed")"
expect "findings about the archive" "" "$(hodei doctor --output quiet | grep archive_ || true)"
say "the archive has passed, with $objects objects"
