#!/usr/bin/env bash
# Runs the commands of docs/examples/README.md on three nodes and two agents, and checks their results. Also checks that
# docs/reference/configuration.md has a row for every key of the node's configuration file, and for every flag and variable of node and
# agent.
. "$(dirname "$0")/../harness.sh"

need_root "to hide the user's files from workers"
need_all git:git make:make cc:gcc python3:python3 jq:jq
need_programs
readonly reference=$PWD/docs/reference/configuration.md
readonly venv=$target/examples-test failures=$PWD/cluster-tests/system/docs/examples/Snakefile
need_venv "$venv" cluster-tests/system/docs/examples/requirements.txt

isolate
use_home
unset_variables GIT_
cp -r docs/examples "$work/examples"
cd "$work/examples"

# documented START [ARGUMENT…]: runs the README's command that starts with `hodei-node START`, with further arguments.
documented() {
  local line
  line=$(grep -m 1 "^hodei-node $1" README.md) || die "docs/examples/README.md has no command \`hodei-node $1\`"
  eval "timeout 120 ${line%%  #*} ${*:2}" 2>> "$work/commands.log"
}

say "==> the configuration reference"
# A node rejects an unknown key with a list of the valid ones.
for table in "" raft audit backup archive alerts notify; do
  printf '%s\nno_such_key = 1\n' "${table:+[$table]}" > "$work/node.toml"
  error=$(hodei-node run --config "$work/node.toml" --data-dir "$work/none" --dump-config 2>&1) && die "an unknown key was accepted"
  keys=$(grep -oE '`[a-z_]+`' <<< "$error" | tr -d '`' | grep -vx no_such_key) || die "no keys in: $error"
  for key in $keys; do
    grep -q "^| \`${table:+$table.}${key}[.\`]" "$reference" || die "docs/reference/configuration.md lacks the key ${table:+$table.}$key"
  done
done
help=$(hodei-node init --help && hodei-node join --help && hodei-node run --help && hodei-agent --help)
for name in $(grep -oE '^ +(-., )?--[a-z-]+|HODEI_[A-Z_]+' <<< "$help" | grep -oE -- '--.*|HODEI.*' | grep -vxE -- '--help|--version'); do
  grep -q "^|.*\`${name}[\` ]" "$reference" || die "docs/reference/configuration.md lacks $name"
done

say "==> a cluster"
workers_ready() { [[ $(hodei-node worker list --output json | jq '[.. | select(.state? == "Ready")] | length') == 2 ]]; }

start_cluster
# Workers cannot see the user's files.
launcher=(unshare --mount sh -c 'mount -t tmpfs none "$0" && cd / && exec "$@"' "$PWD")
for role in storage compute; do start_agent "$role" --capacity 2 --label "role=$role"; done
wait_for "two workers" workers_ready

say "==> ci.yaml"
app=$work/app
git init --quiet --initial-branch main "$app"
git config --global user.name test
git config --global user.email test@example.com
printf 'lint:\n\tsh -n add.sh\ntest:\n\ttest "$$(sh add.sh 2 3)" = 5\n' > "$app/Makefile"
# commit OPERATOR: commits an add.sh that calculates with this operator.
commit() {
  echo "echo \$((\$1 $1 \$2))" > "$app/add.sh"
  git -C "$app" add .
  git -C "$app" commit --quiet --allow-empty --message "Use $1"
}
stable() { git -C "$app" rev-parse stable; }
sed -i "s|git@git.example.com:app.git|$app|" README.md

commit +
good=$(git -C "$app" rev-parse main)
documented "pipeline run" > "$work/ci.log" || die "the pipeline failed on a good commit"
expect "stable after a good commit" "$good" "$(stable)"
! grep -q "CI failed" "$work/ci.log" || die "the failure handler ran without a failure"
documented "pipeline get" | grep -F check/test > /dev/null || die "\`pipeline get\` does not list check/test"

commit -
status=0
documented "pipeline run" > "$work/ci.log" || status=$?
expect "exit code after a bad commit" 2 "$status"
grep -qF "CI failed: check/test: exit code 2" "$work/ci.log" || die "the failure handler did not name the job"
expect "stable after a bad commit" "$good" "$(stable)"

git -C "$app" checkout --quiet -b fix
commit +
documented "pipeline run" --param branch=fix > "$work/ci.log" || die "the pipeline failed on a good branch"
expect "stable after another branch" "$good" "$(stable)"

say "==> post-receive"
server=$work/app.git
git clone --quiet --bare --branch main "$app" "$server"
documented "template put" > /dev/null || die "\`template put\` failed"
cp post-receive "$server/hooks/"
push() { git -C "$app" push --quiet "$server" "$@" 2>> "$work/commands.log"; }
run_of() { hodei-node pipeline list --label branch=main --label "commit=$(git -C "$app" rev-parse "$1")" --output quiet; }
is_testing() { [[ $(hodei-node pipeline get "$1" --output json | jq -r '.jobs[] | select(.name == "check/test") | .state') == Running ]]; }
printf '\tsleep 300\n' >> "$app/Makefile"
commit +
push HEAD:main
wait_for "the tests of the first push" is_testing "$(run_of HEAD)"
sed -i '$d' "$app/Makefile"
commit +
push HEAD:main HEAD:refs/tags/v1 :fix
hodei-node pipeline wait "$(run_of HEAD)" --timeout 2m 2>> "$work/commands.log" || die "the run of the second push failed"
status=0
hodei-node pipeline wait "$(run_of HEAD~)" --timeout 2m 2>> "$work/commands.log" || status=$?
expect "exit code of the replaced run" 130 "$status"
expect "stable after two pushes" "$(git -C "$app" rev-parse HEAD)" "$(git -C "$server" rev-parse stable)"
# The pipeline's own push to `stable` has started one more.
hodei-node pipeline wait "$(hodei-node pipeline list --label branch=stable --output quiet)" --timeout 2m 2>> "$work/commands.log"
expect "runs of main" 4 "$(documented "pipeline list" --output quiet | wc -l)"

say "==> sweep.toml"
documented "job submit" > /dev/null || die "\`job submit\` failed"
documented "job wait" > "$work/sweep.log" || die "the sweep failed"
documented "job tasks" || die "\`job tasks\` failed"
summary=$(python3 -c '
import csv
rows = list(csv.DictReader(open("results.csv")))
best = min(rows, key=lambda row: float(row["values.loss"]))
print(len(rows), "tasks; best:", best["entry"], "with slope", round(float(best["values.slope"])))')
expect "the sweep" "12 tasks; best: 0.5 200 with slope 3" "$summary"

say "==> nightly.toml"
sed -i "s|/srv/|$work/srv/|" nightly.toml
mkdir -p "$work/srv/data" "$work/srv/archive"
seq 1000 > "$work/srv/data/numbers"
touch -d "20 days ago" "$work/srv/archive/data-expired.tar.gz"
touch -d "10 days ago" "$work/srv/archive/data-recent.tar.gz"
documented "schedule put" > /dev/null || die "\`schedule put\` failed"
documented "schedule run" > /dev/null || die "\`schedule run\` failed"
hodei-node job wait nightly --timeout 1m > "$work/nightly.log" || die "the nightly job failed"
documented "schedule get" > /dev/null || die "\`schedule get\` failed"
archive=$(hodei-node job logs nightly | sed -n 's/^wrote //p')
[[ $archive =~ /data-[0-9]{4}-[0-9]{2}-[0-9]{2}\.tar\.gz$ ]] || die "the archive '$archive' is not named after a date"
expect "the archive's content" "$(seq 1000 | cksum)" "$(tar --extract --to-stdout --file "$archive" ./numbers | cksum)"
expect "the archives" "${archive##*/} data-recent.tar.gz" "$(cd "$work/srv/archive" && echo *)"

say "==> snakemake, through an outage"
cp -r snakemake "$work/shared"
cd "$work/shared"
# start_workflow ARGUMENT…: runs the README's command as a terminal would: in a process group that gets Ctrl-C.
start_workflow() {
  local command
  read -ra command < <(grep '^snakemake ' "$work/examples/README.md")
  start snakemake setsid env --default-signal=INT "PATH=$venv/bin:$PATH" "${command[@]}" "$@"
}
logged() { grep -qF "$1" "$work/snakemake.log"; }
nodes=("${pid[node1]}" "${pid[node2]}" "${pid[node3]}")
signal_nodes() { kill "-$1" "${nodes[@]}" 2> /dev/null; }
# job NAME FILTER
job() { hodei-node job get "$1" --output json 2> /dev/null | jq --raw-output "$2"; }
is() { [[ $(job "$1" .state) == "$2" ]]; }

late=$(hodei-node job submit --timeout 1s --output quiet -- sleep 300)
wait_for "a timeout" is "$late" Timeout
defer signal_nodes CONT
signal_nodes STOP
start_workflow --max-threads "$(nproc)"
expect "the status during an outage" running "$(profile/status.py "$late" 2>> "$work/commands.log")"
wait_for "a submission to fail" logged "retrying the submission"
signal_nodes CONT
for block in blocks/1.txt blocks/50001.txt primes.txt; do wait_for "$block" test -e "$block"; done
wait_for "the workflow" has_exited snakemake
finish snakemake || die "the workflow failed"
expect "the primes" "9592 99991" "$(wc -l < primes.txt) $(tail -n 1 primes.txt)"
expect "the workflow's jobs" 3 "$(hodei-node job list --label "snakemake=$(job merge .spec.labels.snakemake)" --output quiet | wc -l)"
(cd "$work/examples" && documented "job logs") &> /dev/null || die "\`job logs\` failed"

say "==> snakemake, with jobs that do not succeed"
expect "the status after a timeout" failed "$(profile/status.py "$late" 2>> "$work/commands.log")"
expect "the status of a removed job" failed "$(profile/status.py no-such-job 2>> "$work/commands.log")"
# Without a pause between status checks, Snakemake itself omits the jobs when it cancels.
start_workflow failing huge endless --snakefile "$failures" --keep-going --seconds-between-status-checks 0 --max-status-checks-per-second 2
wait_for "the huge job" is huge Pending
expect "its resources" "5000 954 2h" "$(job huge '.spec | "\(.resources.cpu_cores) \(.resources.memory_mb) \(.timeout)"')"
hodei-node job cancel huge > /dev/null
wait_for "the cancelled job to be reported" logged "Error in rule huge"
wait_for "the failed job to be reported" logged "Error in rule failing"
[[ $(hodei-node job logs failing 2>&1) == *"no luck"* ]] || die "the failed job's log lacks its output"
wait_for "the endless job" is endless Running
kill -INT -- "-${pid[snakemake]}"
wait_for "Snakemake to stop" has_exited snakemake
wait_for "Ctrl-C to cancel the job" is endless Cancelled
cd "$work/examples"

say "==> build.toml, while a node is killed for good"
# The compiler waits for the kill.
cat > project/GNUmakefile << END
CC = touch $work/compiling; until test -e $work/killed; do sleep 0.05; done; cc
include Makefile
END
start build documented "pipeline run -f build.toml"
wait_for "the first build" test -e "$work/compiling"
stop node1 KILL
touch "$work/killed"
finish build || die "the build failed"
expect "the program's answer" 25 "$(out/compile/O2/dist/primes 100)"
for level in O0 O2 Os; do
  make --silent --always-make -C project CFLAGS="-$level"
  cmp project/dist/primes "out/compile/$level/dist/primes" || die "the program of -$level differs from a local build"
done
expect "the tested programs" 3 "$(sed 's|built/|out/compile/|' out/test/checksums.txt | sha256sum --check | grep -c OK)"
