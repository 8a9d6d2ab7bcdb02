#!/usr/bin/env bash
# Archives the jobs of three nodes in MinIO, while the store is off for a time and a leader is killed. Retention removes a
# job and a task, which are then read back. Takes three minutes.
#
# Without `minio` in PATH, micromamba installs it from conda-forge into target/minio.
. "$(dirname "$0")/../harness.sh"

need_all curl:curl jq:jq zstd:zstd
need_conda minio "$target/minio" minio-server
need_programs
use_home
cd "$work"

unset_variables AWS_
export AWS_ACCESS_KEY_ID=tester AWS_SECRET_ACCESS_KEY=not-a-secret
readonly tasks=100
readonly store=127.0.0.1:$((port + 1))
readonly bucket=http://$store/logs

s3() { curl --silent --fail --noproxy '*' --aws-sigv4 aws:amz:us-east-1:s3 --user "$AWS_ACCESS_KEY_ID:$AWS_SECRET_ACCESS_KEY" "$@"; }
keys() { s3 "$bucket?list-type=2" | grep -oE '<Key>[^<]+' | cut -c 6-; }
has_job() { keys | grep "/$1.jsonl.zst$"; }
start_store() {
  start minio env MINIO_ROOT_USER="$AWS_ACCESS_KEY_ID" MINIO_ROOT_PASSWORD="$AWS_SECRET_ACCESS_KEY" MINIO_UPDATE=off \
    MINIO_BROWSER=off MINIO_CALLHOME_ENABLE=off minio server --quiet --address "$store" "$work/minio"
  wait_for MinIO s3 "http://$store/"
}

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
    stop "node$number"
    start_node "$number" run --config node.toml
  done
}
# remove_by_retention CONDITION: with full disks, retention removes the oldest jobs.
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
start_cluster --config node.toml
start_agent agent --capacity 4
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
stop minio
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
hodei cluster retention --count $((tasks / 2))
wait_for "the removal" removed_task
expect "the logs of the tasks" "$(seq "$tasks")" "$(hodei job logs "$array" --output json | jq -r .line | sort -n)"
removed=$(removed_task)
expect "a removed task's log" "$removed" "$(hodei job logs "$array" --task "$removed")"
# A node renews its findings only every ten seconds.
has_no_finding() { ! grep archive_ <(hodei doctor --output quiet); }
wait_for "the end of the findings about the archive" has_no_finding
