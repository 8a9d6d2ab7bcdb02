#!/usr/bin/env bash
# Submits the same jobs to a real Slurm and to Hodei, and compares what the command lines of slurm-queries/lines.txt print. Then replays
# Nextflow's calls, and tests what Slurm cannot show. Needs root, and takes about two minutes.
#
# usage: cluster-tests/system/slurm/slurm-queries.sh [STEP…]     steps: see the last line
. "$(dirname "$0")/../harness.sh"
. cluster-tests/system/slurm/common/slurm.sh

need_root "to start Slurm"
need_programs
slurm_install
use_home
unset_variables SLURM SBATCH_ SQUEUE_ SACCT_ SINFO_
chmod 755 "$work"
readonly lines=$repository/cluster-tests/system/slurm/slurm-queries/lines.txt slurm_path=$PATH
readonly uuid=5f0c7d1e-9b1a-4c57-8d2e-3a6b9c0d1e2f
export USER=root TZ=Asia/Tokyo
HOST=$(hostname -s)
start_node 1 init
servers=127.0.0.1:$port
start_agent agent --capacity 16 --cpus 16 --memory-mb 65536 --label partition=main
wait_for "the worker" hodei job run -- true
mkdir "$work/links" "$work/jobs"
hodei slurm link "$work/links" &> "$work/link.log"
cd "$work/jobs"

use() { if [[ $1 == hodei ]]; then PATH=$work/links:$slurm_path; else PATH=$slurm_path; fi; }
submit() { sbatch --parsable --partition main --mem 100 "$@" 2>> "$work/sbatch.log"; }
# prints TEXT COMMAND…: whether the command succeeds with these words, in any order.
prints() {
  local output
  output=$("${@:2}") && output=$(sort <<< "$output" | xargs) && echo "$output" && [[ $output == "$1" ]]
}
state() { sacct --noheader --allocations --parsable2 --format "${2:-state}" --jobs "$1"; }

# --- the comparison --------------------------------------------------------------------------------------------------

readonly names=(DONE BAD RUN HELD AFTER SWEEP GONE SNAKE)

submit_examples() {
  DONE=$(submit -J finished --wrap true)
  BAD=$(submit -J bad --wrap 'exit 3')
  RUN=$(submit -J a-long-running-job -t 90 -c 2 --mem 2G --wrap 'sleep 900')
  HELD=$(submit -J held --hold -t 30 --mem 1500 --wrap true)
  AFTER=$(submit -J after -t 2-0 -d "afterok:$RUN" --wrap true)
  SWEEP=$(submit -J sweep --array 0-9%2 --wrap 'sleep 900')
  GONE=$(submit -J gone --wrap 'exec sleep 900')
  SNAKE=$(submit -J "$uuid" --wrap true)
  wait_for "the starts" prints "R R R R" squeue -h -t R -j "$RUN,$SWEEP,$GONE" -o %t
  wait_for "the ends" prints "COMPLETED COMPLETED FAILED" state "$DONE,$BAD,$SNAKE"
  wait_for "the script's start" test -e "slurm-$GONE.out"
  scancel "$GONE"
  wait_for "the cancellation" prints CA squeue -h -t all -j "$GONE" -o %t
  wait_for "the records" prints "PENDING PENDING PENDING RUNNING RUNNING RUNNING" state "$HELD,$AFTER,$SWEEP,$RUN"
  wait_for "the reasons" prints "Dependency JobArrayTaskLimit JobHeldUser" squeue -h -t PD -o %r
  wait_for "the last step's record" prints CANCELLED sacct -nP -o state -j "$GONE.batch"
}

# Ids become names, and times become words. Padding goes, unless the line's columns have no ids and times.
normalize() {
  local name script='s/[0-9]{4}-[0-9]{2}-[0-9]{2}T[0-9:]{8}/DATE/g; s/^(... ){2}[0-9]{2} [0-9:]{8} [0-9]{4}$/DATE/'
  script+='; s/(^|[ |,])00:0[0-9]:[0-9]{2}/\1TIME/g'
  [[ $1 != squeue* ]] || script+='; s/ [0-9]:[0-9]{2} / TIME /'
  for name in "${names[@]}"; do script+="; s/${!name}/$name/g"; done
  [[ $1 == exact:* ]] || script+='; s/^ +//; s/ +/ /g'
  if [[ $1 == *'| sort' ]]; then sed -E "$script" | sort; else sed -E "$script"; fi
}

# answers SYSTEM: writes what each line prints, and its exit code.
answers() {
  local line status
  use "$1"
  submit_examples
  while read -r line; do
    echo "\$ $line"
    status=0
    (eval "${line#exact:}") > "$work/answer" 2>> "$work/$1-errors.log" < /dev/null || status=$?
    normalize "$line" < "$work/answer"
    echo "exit code $status"
  done < <(grep -v '^\(#\|$\)' "$lines") > "$work/$1.answers"
  scancel --user root
  wait_for "an empty queue" prints "" squeue -h
}

test_comparison() {
  defer slurm_stop
  # With Hodei's number of digits, ids are cut at the same place.
  SLURM_FIRST_JOB_ID=10000000 slurm_start "$work/daemons" $((port + 1)) accounting
  # As in Hodei, `main` is not the default partition.
  scontrol update PartitionName=short Default=YES
  answers slurm
  slurm_stop
  answers hodei
  diff -U 8 --label slurm --label hodei "$work/slurm.answers" "$work/hodei.answers" || die "the answers differ"
  expect_in "the answers" $'SWEEP_[2-9%2] main sweep root PD TIME 1 (JobArrayTaskLimit)\n' "$(< "$work/hodei.answers")"
  expect "the lines that fail" "$(sed -n '/^# Errors/,$p' "$lines" | grep -c '^s')" "$(grep -c '^exit code [^0]' "$work/hodei.answers")"
  say "$(grep -c '^exit code' "$work/hodei.answers") command lines agree"
}

# --- Hodei alone -----------------------------------------------------------------------------------------------------

# The calls of Nextflow's SlurmExecutor. It takes a job for ended when `squeue` no longer lists it.
test_nextflow() {
  local job array poll=(squeue --noheader -o '%i %t' -t all -p main -u root)
  use hodei
  printf '%s\n' '#!/bin/bash' '#SBATCH -J nf-ALIGN_(1)' "#SBATCH -o $PWD/.command.log" '#SBATCH --no-requeue' '#SBATCH --signal B:USR2@30' \
    '#SBATCH -t 01:00:00' '#SBATCH --mem 100M' '#SBATCH -p main' 'until [[ -e go ]]; do sleep 0.2; done' > .command.run
  # shellcheck disable=SC2317
  polled() { "${poll[@]}" | sed -n "s/^$1//p"; }
  job=$(sbatch .command.run | sed -n 's/^Submitted batch job //p')
  wait_for "the job's start" prints R polled "$job"
  array=$(sbatch --array 0-3%1 .command.run | sed -n 's/^Submitted batch job //p')
  wait_for "the first task" prints "_0 R _[1-3%1] PD" polled "$array"
  scancel "${array}_0" "${array}_2"
  wait_for "the next task" prints "_0 CA _1 R _2 CA _[3%1] PD" polled "$array"
  touch go
  wait_for "the job's end" prints CD polled "$job"
  wait_for "the array's end" prints "_0 CA _1 CD _2 CA _3 CD" polled "$array"
  expect "a late cancellation" "" "$(scancel "$job" "${array}_1" 2>&1 || echo failed)"
}

test_changes() {
  local job other array
  use hodei
  # An agent reports no usage for a job that ends at once.
  job=$(submit --hold -J change --wrap 'sleep 0.5')
  other=$(submit -J change -d "afterok:$job" --wrap true)
  scontrol hold "$other"
  expect "held jobs" "JobHeldUser JobHeldUser" "$(squeue -h -n change -o %r | xargs)"
  scontrol update "JobId=$job" TimeLimit=10
  scontrol update "JobId=$job" TimeLimit+=5
  expect "an updated time limit" 15:00 "$(squeue -h -j "$job" -o %l)"
  scontrol release "$job,$other"
  wait_for "the released jobs" prints "COMPLETED COMPLETED" state "$job,$other"
  expect_in "releasing an ended job" "Invalid job id specified for job $job" "$(scontrol release "$job" 2>&1 || true)"
  expect_like "peak memory" '[1-9]*[KM]' "$(sacct -nP -j "$job.batch" -o maxrss)"

  array=$(submit -J ranges --array 1-6%1 --wrap 'sleep 900')
  wait_for "the first task" prints R squeue -h -j "${array}_1" -o %t
  expect "a task's own number" "${array}_1" "$(squeue -h -o %i -j "$(state "${array}_1" jobidraw)")"
  scontrol update "JobId=$array" TimeLimit=20
  scontrol update "JobId=${array}_1" TimeLimit+=5
  expect "each task's time limit" "20:00 25:00" "$(squeue -h -j "$array" -o %l | xargs)"
  scancel "${array}_[2-3,5]"
  expect "the other tasks" "${array}_[4,6%1] ${array}_1" "$(squeue -h -j "$array" -o %i | xargs)"
  scancel --state PENDING --name ranges
  expect "the running task" "${array}_1" "$(squeue -h -j "$array" -o %i)"
  scancel "$array"
  wait_for "the array's end" prints "" squeue -h -j "$array"
}

test_ordinary() {
  local number
  use hodei
  hodei job submit --name ordinary -- sleep 900 > /dev/null
  wait_for "its start" prints "default R $HOST" squeue -h --me -n ordinary -o '%P %t %N'
  number=$(squeue -h -n ordinary -o %i)
  expect_in "its record" "JobId=$number JobName=ordinary" "$(scontrol show job "$number")"
  scancel "$number"
  wait_for "its end" prints "CANCELLED by 0" state "$number"
  expect "the default partition" "PARTITION default* main" "$(sinfo -o %P | xargs)"
  expect "a time format" "$(date +%Y)" "$(SLURM_TIME_FORMAT=%Y state "$number" submit)"
}

test_singleton() {
  local first second other copy
  use hodei
  first=$(submit -J 'a chain' --hold --wrap false)
  second=$(submit -J 'a chain' -d singleton --wrap true)
  other=$(submit -J unrelated -d singleton --wrap true)
  wait_for "a job of another name" prints COMPLETED state "$other"
  expect "the second job" "PD Dependency" "$(squeue -h -j "$second" -o '%t %r')"

  scontrol release "$first"
  wait_for "both jobs" prints "COMPLETED FAILED" state "$first,$second"

  # Of arrays that are submitted at the same time, one runs, and its tasks run side by side.
  for copy in 1 2 3; do start "links$copy" submit -a 1-2 -d singleton -J links --wrap 'sleep 900'; done
  for copy in 1 2 3; do finish "links$copy"; done
  wait_for "the first array" prints "Dependency Dependency None None" squeue -h -n links -o %r
  expect "the arrays that run" 1 "$(squeue -h -n links -t R -o %F | uniq | wc -l)"
  scancel --name links

  other=$(submit -d "afternotok:$second" --wrap true)
  wait_for "a skipped job" prints CANCELLED state "$other"
}

test_waiting_tasks() {
  local array after_third after_fourth
  use hodei
  array=$(submit --array 1-4%1 --time 10 --wrap 'until [ -e tasks-go ]; do sleep 0.2; done')
  wait_for "the first task" prints R squeue -h -j "${array}_1" -o %t

  after_third=$(submit -d "afterok:${array}_3" --wrap true)
  after_fourth=$(submit -d "afterok:${array}_4" --wrap true)
  scontrol hold "${array}_2,${array}_4"
  scontrol update "JobId=${array}_3" TimeLimit+=5
  expect "the waiting tasks" "2 10:00 JobHeldUser 3 15:00 JobArrayTaskLimit 4 10:00 JobHeldUser" \
    "$(squeue -h --array -t PD -j "$array" -o '%K %l %r' | sort | xargs)"

  touch tasks-go
  wait_for "the third task's dependent" prints COMPLETED state "$after_third"
  expect "the held tasks" "JobHeldUser JobHeldUser" "$(squeue -h --array -j "$array" -o %r | xargs)"

  scontrol release "${array}_2"
  wait_for "the released task" prints COMPLETED state "${array}_2"
  expect "the fourth task's dependent" Dependency "$(squeue -h -j "$after_fourth" -o %r)"
  scancel "$array"
  wait_for "its end" prints CANCELLED state "$after_fourth"
}

test_exported_job_id() {
  local job
  use hodei
  job=$(submit --hold --wrap 'sleep 900')
  step() { SLURM_JOB_ID=$job srun --overlap printenv SLURM_JOB_ID 2>&1 < /dev/null; }
  expect_in "a pending job" "Job is pending execution" "$(step)"

  scontrol release "$job"
  wait_for "its start" prints R squeue -h -j "$job" -o %t
  expect "a running job" "$job" "$(step)"

  scancel "$job"
  wait_for "its end" prints "" squeue -h -j "$job"
  expect_like "an ended job" $'*this is a new job*\n[0-9]*' "$(step)"
}

test_efficiency() {
  local job next
  use hodei
  job=$(submit --exclusive --time 10 --wrap 'sleep 900')
  has_memory() { [[ $(sstat -nP -o maxrss,averss -j "$job") == [1-9]*'|'[1-9]* ]]; }
  wait_for "its live memory" has_memory

  # An agent reports no usage for a job that ends at once.
  next=$(submit --exclusive --wrap 'sleep 0.5')
  has_start() { [[ $(squeue --start -h -j "$next" -o %S) == 2*T* ]]; }
  wait_for "the next job's expected start" has_start

  scancel "$job"
  wait_for "the next job" prints COMPLETED state "$next"
  expect_like "the efficiency" '*CPU Efficiency: *% of *Memory Utilized: [0-9]* MB*' "$(seff "$next")"
}

test_outage_in_job() {
  use hodei
  submit -o outage > /dev/null << 'END'
#!/bin/bash
until [ -e stopped ]; do sleep 0.2; done
for query in 'scontrol ping' 'squeue --me' 'squeue --no-such'; do
  ($query; echo "$query: $?" >> codes) &
done
wait
touch asked
END
  wait_for "the job" test -e outage
  stop node1
  touch stopped
  wait_for "its queries" test -e asked
  start_node 1 run

  expect "their exit codes" "scontrol ping: 1 squeue --me: 1 squeue --no-such: 0" "$(sort codes | xargs)"
  expect_in "the error" "Unable to contact slurm controller" "$(< outage)"
}

test_unreachable() {
  local job line status
  use hodei
  job=$(submit --hold --wrap true)
  stop node1
  for line in squeue "squeue -j $job" sacct "sacct -j $job" sinfo "scancel $job" "scontrol show job $job"; do
    status=0
    # shellcheck disable=SC2086
    hodei-node --request-timeout 1s slurm $line > "$work/answer" 2> "$work/error" || status=$?
    expect "exit code and output of $line" 1 "$status$(< "$work/answer")"
    expect_like "the error of $line" "*: Unable to contact slurm controller*${line%% *}: error: *" "$(< "$work/error")"
  done
  expect_like "ping" '*is DOWN' "$(hodei-node --request-timeout 1s slurm scontrol ping 2> /dev/null || true)"
  start_node 1 run
  wait_for "the job" prints PD squeue -h -j "$job" -o %t
}

run_steps comparison nextflow changes ordinary singleton waiting_tasks exported_job_id efficiency outage_in_job unreachable
