#!/usr/bin/env bash
# Runs the batch scripts of sbatch/ under a real Slurm and under `hodei-node sbatch`, and compares their exit codes and files. Then tests
# what Slurm cannot show. Needs root, and takes about four minutes.
#
# usage: cluster-tests/system/slurm/sbatch.sh [STEP…]     steps: see the last line
. "$(dirname "$0")/../harness.sh"
. cluster-tests/system/slurm/common/slurm.sh

need_root "to start Slurm and to run jobs as another user"
need_all jq:jq python3:python3 strace:strace
need_programs
slurm_install
use_home
unset_variables SLURM SBATCH_
chmod 755 "$work"
readonly scripts=$repository/cluster-tests/system/slurm/sbatch
start_node 1 init
servers=127.0.0.1:$port
start_worker() { start_agent "$1" --capacity 16 --cpus 16 --memory-mb 65536 --gpus 2 --label hodei.gpu=a100 --label partition=main "${@:2}"; }
start_worker agent
wait_for "the worker" hodei job run -- true

# A user's environment. `variables` leaves out those that describe Slurm's own set-up.
install -D /dev/stdin "$work/bin/variables" << 'END'
#!/bin/sh
env | grep -E '^(SLURM|CUDA_VISIBLE_DEVICES=.|ENVIRONMENT=)' | sort | sed 's/PARTITION=default/PARTITION=main/' |
  grep -vE '^SLURM_(CONF|.*CLUSTER.*|NODE_ALIASES|PRIO_PROCESS|TASK_PID|TOPOLOGY_.*|DISTRIBUTION|.*PACK_GROUP.*|LAUNCH_.*|SRUN_.*|.*_PORT|UMASK)='
END
module() { export LOADED=$2; }
export -f module
export PATH=$work/bin:$PATH CONDA_DEFAULT_ENV=torch DATA=$scripts HF_TOKEN=hidden
# A login shell finds `variables`, too.
echo "PATH=$work/bin:\$PATH" > "$HOME/.profile"
umask 027

# run_script SYSTEM SCRIPT: submits it in a new directory, as its line `# run:` says, and records the exit code.
run_script() {
  local script=$2 status=0 command
  [[ $1 == slurm ]] || sbatch() { hodei sbatch "$@"; }
  mkdir -p "$work/$1/${2##*/}/logs"
  cd "$work/$1/${2##*/}"
  echo earlier > logs/earlier.out
  command=$(sed -n 's/^# run: //p' "$script" | tr -d '\r')
  eval "${command:-sbatch --wait \"\$script\"}" &> "$work/$1/${2##*/}.messages" || status=$?
  echo "$status" > exit-code
}

# run_scripts SYSTEM DIRECTORY: all at once.
run_scripts() {
  local script
  for script in "$2"/*.sbatch; do start "$1-${script##*/}" run_script "$1" "$script"; done
}

# results SYSTEM SCRIPT: the names, modes and contents of its files, without job ids and the messages of Slurm's daemon.
results() {
  local file
  cd "$work/$1/$2"
  find . -type f | sed -E 'h; s/[0-9]{7,9}/ID/g; G; s/\n/\t/' | sort | cut -f 2 | while read -r file; do
    stat -c '==> %n %a' "$file"
    cat "$file"
  done | sed -E "/^slurmstepd/d; s|$work/$1|WORK|g; s/(^|[^0-9])[0-9]{7,9}($|[^0-9])/\\1ID\\2/g"
  find . -type d | sed -E 's/[0-9]{7,9}/ID/g' | sort
}

# compare DIRECTORY SYSTEM…: waits for its scripts, and expects each system to have the results of Slurm.
compare() {
  local script name system different=()
  for script in "$1"/*.sbatch; do
    name=${script##*/}
    for system in slurm "${@:2}"; do
      wait_for "$name under $system" test -s "$work/$system/$name/exit-code"
      finish "$system-$name"
    done
    for system in "${@:2}"; do
      diff -u --label slurm --label "$system: $name" <(results slurm "$name") <(results "$system" "$name") || different+=("$name")
    done
  done
  expect "scripts with other results" "" "${different[*]}"
}

test_comparison() {
  local script
  defer slurm_stop
  slurm_start "$work/daemons" $((port + 1)) gpus
  # The same scripts, as an editor on Windows saves them. Slurm refuses these.
  mkdir "$work/saved"
  for script in "$scripts"/*.sbatch; do sed '1s/^/\xef\xbb\xbf/; s/$/\r/' "$script" > "$work/saved/${script##*/}"; done
  run_scripts slurm "$scripts"
  run_scripts hodei "$scripts"
  run_scripts windows "$work/saved"
  compare "$scripts" hodei windows
  expect "exit codes" "3 4 5 6 9 11 42" "$(grep -hvx '[01]' "$work"/hodei/*/exit-code | sort -n | xargs)"
  expect_in "the results" $'SLURM_JOB_GPUS=0,1\n' "$(results hodei training.sbatch)"
  expect "the order of a chain" "a a b c d" "$(xargs < "$work/hodei/chain.sbatch/order")"
  slurm_stop
}

has_workers() { [[ $(hodei worker list --output quiet | wc -l) == "$1" ]]; }

# Steps on three machines.
test_machines() {
  local number
  defer slurm_stop
  slurm_start "$work/three-daemons" $((port + 1)) machines
  for number in 3 1 2; do start_agent "n$number" --cpus 16 --capacity 8 --label "address=n$number" --label partition=three; done
  wait_for "the workers" has_workers 4
  SBATCH_PARTITION=three run_scripts slurm "$scripts/machines"
  SBATCH_PARTITION=three run_scripts hodei "$scripts/machines"
  compare "$scripts/machines" hodei
  expect_in "the results" "5: n3 2 1 6 n[1-3]" "$(results hodei layout.sbatch)"
  batch --wait -p three -N 3 -J gang -o /dev/null <<< 'scancel $SLURM_JOB_ID' &> /dev/null || true
  expect_like "a job that cancels itself" "CANCELLED by 0|*" "$(states gang)"
  for number in 1 2 3; do stop "n$number"; done
  slurm_stop
}

enter() { mkdir -m 777 "$work/$1" && cd "$work/$1"; }
# batch FLAG… < COMMANDS: prints the job's number.
batch() { { echo '#!/bin/bash' && cat; } | hodei sbatch --parsable "$@"; }
states() { hodei slurm sacct -XnP --name "$1" -o State,ExitCode | xargs; }
exit_code() { "$@" > /dev/null 2>&1 && echo 0 || echo $?; }

test_refusals() {
  local rescue command
  enter refusals
  printf '#!/bin/bash\n#SBATCH -N 2\n#SBATCH --gres=tape:2\nsrun python train.py\n' > two.sh
  expect_like "an unknown resource" '*two.sh, line 3: *' "$(hodei sbatch two.sh 2>&1)"
  expect "its exit code" 2 "$(exit_code hodei sbatch two.sh)"
  expect_in "job submit" 'use `hodei-node sbatch two.sh`' "$(hodei job submit --dry-run -- bash two.sh 2>&1)"
  expect_in "no interpreter" "line 1: expected an interpreter" "$(hodei sbatch <<< true 2>&1)"
  expect_in "an unknown job" "afterok:999999999" "$(batch -d afterok:999999999 <<< true 2>&1)"
  rescue=$(batch -d "afternotok:$(batch <<< true)" <<< true)
  expect_in "a skipped job" "only afterany" "$(batch -d "afterok:$rescue" <<< true 2>&1)"
  batch --test-only -J untested <<< true > /dev/null
  expect "--test-only" 1 "$(exit_code hodei job get untested)"
  expect "a directory that the worker lacks" 126 "$(exit_code batch --wait -D /no/such <<< 'touch ran')"
  for command in 'srun --multi-prog ran' 'scontrol update JobId=1 Partition=p' 'salloc touch ran' \
    'sbatch --licenses=x --wrap "touch ran"' 'PATH=/no/such sbatch --wrap "touch ran"' 'PATH=/no/such scancel 12345678'; do
    expect "$command" 1 "$(exit_code batch --wait -n 2 -o refused <<< "$command 2> /dev/null; echo finished")"
    expect_like "its cause" $'finished\nhodei: the job fails, *'": s[a-z]*: error: ?*" "$(cat refused)"
  done
  for command in 'sinfo' 'squeue --me' 'sacct -j 12345678' 'scontrol show node' 'seff 12345' 'sacctmgr show user' 'squeue --no-such'; do
    batch --wait -o asked <<< "answer=\$(PATH=/no/such $command 2> /dev/null) || echo error" > /dev/null
    expect "$command without hodei-node" error "$(cat asked)"
  done
  expect "what only a log would show" 0 "$(exit_code batch --wait <<< 'set -e; PATH=/no/such; sinfo; squeue --me; seff $SLURM_JOB_ID > usage
    scontrol update JobId=$SLURM_JOB_ID Comment=half')"
  batch --wait -t 90 -J own -o answers <<< 'squeue -j 12345 &> /dev/null || echo gone; scancel 99999 99999999 2> /dev/null
    echo "$(PATH=/no/such squeue -h -j $SLURM_JOB_ID -o "%j %T %l %L")"' > /dev/null
  expect_like "unknown jobs, and its own" 'gone own RUNNING 1:30:00 1:[23]?:??' "$(xargs < answers)"
  [[ ! -e ran ]] || die "a refused job has run"
  expect "errors that Slurm has too" 0 "$(exit_code batch --wait <<< 'sbatch no-such.sh; sbatch -d afterok:999999999 --wrap true; true')"
  expect "typing errors" 0 "$(exit_code batch --wait <<< 'sbatch --ntaks=2; sbatch -t soon --wrap true; srun --ntaks=2 true; scontrol shwo; true')"
}

test_inherited() {
  local show='srun sh -c "echo \$TMPDIR \$(ulimit -s) \$SLURM_OWN"' usual
  enter inherited
  printf 'export DATASET=usual OTHER=profile\nPATH=/usr/bin:/bin\n' > .profile
  PATH=/venv:$PATH batch --wait -o out "--export=PATH,DATASET=as asked,HOME=$PWD" <<< 'echo "$DATASET $OTHER $PATH"' > /dev/null
  expect_like "--export and a profile" 'as asked profile *:/venv:*' "$(< out)"

  batch --wait -o out --export=NONE --propagate=NONE <<< "$show" > /dev/null
  usual=$(< out)
  (ulimit -S -s 65432 && TMPDIR=$PWD SLURM_OWN=mine batch --wait -o out <<< "$show" > /dev/null)
  expect "TMPDIR, a higher limit and a variable" "$PWD 65432 mine" "$(< out)"
  expect "the same for a single task" "$PWD 65432 mine" \
    "$(ulimit -S -s 65432 && TMPDIR=$PWD SLURM_OWN=mine hodei slurm srun sh -c 'echo $TMPDIR $(ulimit -s) $SLURM_OWN' < /dev/null)"
  (ulimit -S -s 7000 && TMPDIR=/no/such batch --wait -o out <<< "$show" > /dev/null)
  expect "an unusable TMPDIR and a lower limit" "$usual" "$(< out)"

  echo earlier > step
  batch --wait --open-mode=append <<< 'srun -o step echo later' > /dev/null
  expect "--open-mode in a step" "earlier later" "$(xargs < step)"
}

test_steps() {
  enter steps
  batch --wait --gpus 1 -o out <<< 'for gres in gpu:0 none gpu; do srun --gres=$gres sh -c "echo [\$CUDA_VISIBLE_DEVICES]"; done' > /dev/null
  expect_like "steps without GPUs" '\[\] \[\] \[[01]\]' "$(xargs < out)"
  batch --wait -o logs/%x/out -J new << 'END' > /dev/null
seq 3 | while read -r line; do srun echo "$line"; done
env -i "$(type -P srun)" /bin/sh -c 'echo "${SLURM_JOB_ID:+known}"'
srun yes 2> /dev/null | head -n 1
END
  expect "a new directory, a loop's input, no variables, a reader that leaves" "1 2 3 known y" "$(xargs < logs/new/out)"
  printf '#!/bin/bash -l\nsh -c "srun echo found"\n' | hodei sbatch --wait -o out &> /dev/null
  expect "srun after a profile that replaces PATH" found "$(cat out)"
  batch --wait -n 2 -o out << 'END' > /dev/null
srun sh -c 'for line in 1 2 3; do head -c 300000 /dev/zero | tr "\0" $SLURM_PROCID; echo; done' | tr -s 01 | sort | xargs
head -c 20M /dev/urandom > data; srun -n 1 cat data | cmp - data && echo same
srun -n 1 echo lost > /dev/full 2>&1 || echo failed
srun -n 1 sh -c 'setsid sleep 1000 > /dev/null 2>&1 & sleep 0.2; echo daemon'
END
  expect "long lines, binary data, a full disk, a daemon" "0 0 0 1 1 1 same failed daemon" "$(xargs < out)"
  batch --wait -n 2 -o out -e /dev/null << 'END' > /dev/null
srun -n 1 bash -c 'seq 9999 | tee >(sleep 1; gzip > z) > /dev/null'; zcat z | wc -l
srun -n 1 sh -c '(sleep 1; echo late) &'
timeout --preserve-status 2 srun -n 1 sh -c 'setsid sleep 1000 &'; echo $?
srun -K sh -c 'setsid sleep 1000 & sleep 0.2; exit $SLURM_PROCID' || echo killed
END
  expect "processes that outlive their task" "9999 late 143 killed" "$(xargs < out)"
  mknod null c 1 3
  expect "output to a device that another process has locked" 0 "$(exit_code batch --wait << 'END'
python3 -c 'import fcntl, subprocess; fcntl.lockf(1, fcntl.LOCK_EX); subprocess.run(["srun", "echo"], check=True, timeout=60)' > null
END
  )"
}

# SLURM_JOB_ID means the running job, also in a retry and in a task.
test_numbers() {
  local job retry
  enter numbers
  job=$(batch --wait -o 'out-%j' << 'END'
[ -e second ] || { touch second; exit 1; }
sbatch -d "afterok:$SLURM_JOB_ID" --wrap '[ -e finished ] && touch followed'
sleep 1; touch finished
END
  ) && die "the first run has succeeded"
  retry=$(hodei job retry "$job" --output quiet)
  wait_for "the follower of a retry" test -e followed
  expect_in "the retry's file" Submitted "$(cat "out-${retry: -8}")"
  job=$(batch --wait -a 0-2 <<< 'sbatch -d "afterok:$SLURM_JOB_ID" --wrap "[ -e done$SLURM_ARRAY_TASK_ID ] && touch after$SLURM_ARRAY_TASK_ID"
    sleep 1; touch "done$SLURM_ARRAY_TASK_ID"')
  wait_for "the followers of tasks" test -e after0 -a -e after1 -a -e after2
  expect "a dependency on a task" 0 "$(exit_code batch --wait -d "afterok:${job}_1" <<< true)"
  job=$(batch --hold -a 0-2 <<< true)
  batch -d "afterok:${job}_1" <<< 'touch after-waiting' > /dev/null
  hodei job release "$job" > /dev/null
  wait_for "the follower of a task that had not started" test -e after-waiting
}

test_full_disk() {
  local job
  enter full
  mkdir small
  mount -t tmpfs -o size=64k none small
  defer umount -l "$PWD/small"
  job=$(batch --wait -o small/out <<< 'seq 100000; true')
  expect_in "the log" "small/out is full" "$(hodei job logs "$job" 2>&1)"
  expect "the files" out "$(ls -A small)"
  batch --wait -o small/out <<< 'for flag in --label --output=small/out; do srun $flag sh -c "seq 100000 && echo saved >> results"; done; true' > /dev/null
  expect "tasks whose output is lost" "saved saved" "$(xargs < results)"
}

# The script dies at once. Its task gets one SIGTERM, and the time to save.
test_cancel() {
  local job
  enter cancel
  job=$(batch -o out <<< "srun bash -c 'trap \"echo signal; left=15\" TERM; echo ready; left=9999; while ((left--)); do sleep 0.1 & wait; done; echo saved'")
  wait_for "the task" grep -q ready out
  hodei job cancel "$job" > /dev/null
  expect "the exit code" 130 "$(exit_code hodei job wait "$job")"
  expect "the file" "ready signal saved" "$(grep -v 'Terminated\|^hodei: \|^slurmstepd: ' out | xargs)"
  expect_like "the cause" "*JOB $job ON * CANCELLED AT ????-??-??T??:??:?? ????hodei: the job is being stopped*" "$(cat out)"
  expect "the log" "$(cat out)" "$(hodei job logs "$job")"
  expect "scancel" 143 "$(exit_code batch --wait -J quitter <<< 'scancel $SLURM_JOB_ID; touch ran')"
  expect "its state" "CANCELLED by 0|0:0" "$(states quitter)"
  batch --wait -J mixed -a 1-2 <<< '((SLURM_ARRAY_TASK_ID == 2)) || scancel $SLURM_JOB_ID; exit 143' &> /dev/null || true
  expect "a task that cancels itself, and one with the same exit code" "CANCELLED by 0|0:0 FAILED|143:0" "$(states mixed)"
  job=$(batch --hold <<< 'touch ran')
  expect "scancel of another job, twice" 0 "$(exit_code batch --wait <<< "scancel $job && scancel $job")"
  expect "that job" 130 "$(exit_code hodei job wait "$job")"
  expect "scancel of the array" 130 "$(exit_code batch --wait -a 1-3%1 <<< 'scancel $SLURM_ARRAY_JOB_ID; touch ran')"
  [[ ! -e ran ]] || die "a cancelled job has continued"
}

# Signals and a requeue from outside. The script's text does not show that it signals srun.
test_signals() {
  local job
  enter signals
  cat > helper << 'END'
trap 'echo "script USR2"' USR2
trap 'wait "$step"; echo "kept $(cat checkpoint)"; exit' TERM
PATH=/usr/bin:/bin
srun bash -c 'trap "echo task USR1" USR1; trap "sleep 1; echo state > checkpoint; exit" TERM; echo "run ${SLURM_RESTART_COUNT:-0}"
  while :; do sleep 0.1 & wait; done' &
step=$!
while :; do wait; done
END
  job=$(batch -o out --open-mode=append <<< '. ./helper')
  wait_for "the task" grep -q "run 0" out
  hodei slurm scancel --signal USR1 "$job"
  wait_for "the signal to the task" grep -q "task USR1" out
  hodei slurm scancel --batch --signal USR2 "$job"
  wait_for "the signal to the script" grep -q "script USR2" out
  hodei slurm scontrol requeue "$job"
  wait_for "the second run" grep -q "run 1" out
  expect "the file" "run 0 task USR1 script USR2 kept state run 1" "$(grep -v 'Terminated\|^slurmstepd: ' out | xargs)"
  expect_in "the cause" "DUE TO JOB REQUEUE ***" "$(< out)"
  hodei slurm scancel "$job"
  expect "a command that does not exist" 127 "$(exit_code batch --wait -o out <<< no-such-command)"
  expect_like "its message" "*slurm_script: line 2: no-such-command: command not found" "$(cat out)"
}

test_time_limit() {
  local requeued expired step
  enter limit
  requeued=$(batch -t 1 <<< '[ -z "$SLURM_RESTART_COUNT" ] || exec touch second; trap "scontrol requeue $SLURM_JOB_ID" TERM; sleep 1000 & wait')
  expired=$(batch -t 1 --requeue <<< 'trap "exit 0" TERM; sleep 1000 & wait')
  step=$(batch -o step <<< 'srun -t 0:30 sleep 1000')
  wait_for "the requeue" hodei job wait "$requeued"
  [[ -e second ]] || die "the job has not run again"
  expect "a job that does not requeue itself" 124 "$(exit_code hodei job wait "$expired")"
  expect_in "its cause" $'DUE TO TIME LIMIT ***\nhodei: the job has reached its time limit' "$(< "slurm-$expired.out")"
  expect "the limit of a step" 143 "$(exit_code hodei job wait "$step")"
  expect_like "its cause" "*STEP $step.0 ON * DUE TO TIME LIMIT *exceeded its --time*" "$(cat step)"
}

test_here() {
  local script
  enter here
  here() { hodei job run --here --output quiet "$@" 2> /dev/null; }
  expect "the umask and functions" "0027 function" "$(here -- bash -c 'umask; type -t module' < /dev/null | xargs)"
  expect "a script's umask" 0027 "$(here -f - <<< 'run = "umask"')"
  expect "with its own interpreter" 0027 "$(here -f - <<< 'run = "#!/bin/sh\numask"')"
  seq 3 > lines
  expect "a file" 3 "$(here -- wc -l < lines)"
  expect "a slow pipe" 3 "$({ sleep 1 && seq 3; } | here -- wc -l)"
  expect "the rest of a file" 2 "$({ read -r _ && here -- wc -l; } < lines)"
  mkfifo idle
  expect "an idle pipe" ended "$(here -- echo ended <> idle)"
  expect_in "the note" "the job gets your stdin" "$(hodei job run --here -- true 2>&1 <> idle)"
  expect "a loop's pipe" 3 "$(seq 3 | while read -r _; do hodei job submit --here --output quiet -- true 2> /dev/null; done | wc -l)"
  expect "an array that does not read" 0 "$(exit_code here --array 1-2 -- true <> idle)"
  expect "one that does" 1 "$(exit_code here --array 1-2 -- cat /dev/stdin <> idle)"
  for script in cat '#!/bin/sh\ncat'; do
    echo "run = \"$script\"" > job.toml
    expect "a script that reads" 1 "$(exit_code here --max-attempts 2 -f job.toml <> idle)"
  done
  expect "input for job submit" 2 "$(exit_code hodei job submit --here -- wc -l < lines)"
  expect "input for an array" 2 "$(exit_code here --array 1-2 -- wc -l < lines)"
}

test_requeue() {
  local job jobs=() worker flag
  enter requeue
  for flag in --requeue --open-mode=append --no-requeue; do
    jobs+=("$(batch "$flag" -o "out$flag" <<< 'echo "run ${SLURM_RESTART_COUNT:-0}"; [ -n "$SLURM_RESTART_COUNT" ] || sleep 1000')")
    wait_for "the first run" grep -q "run 0" "out$flag"
  done
  worker=$(hodei worker list --output quiet)
  hodei worker drain "$worker" --requeue > /dev/null
  hodei worker undrain "$worker" > /dev/null
  hodei job wait "${jobs[@]:0:2}" > /dev/null
  expect "a truncated file" "run 1" "$(cat out--requeue)"
  expect "an appended file" "run 0 run 1" "$(grep ^run out--open-mode=append | xargs)"
  ! hodei job wait "${jobs[2]}" > /dev/null || die "--no-requeue has succeeded"
  expect "--no-requeue" "run 0" "$(grep ^run out--no-requeue)"

  cat > own.sh << 'END'
#!/bin/bash
#SBATCH --open-mode=append
echo "run ${SLURM_RESTART_COUNT:-0}"
case $SLURM_RESTART_COUNT in
  '') scontrol requeue "$SLURM_JOB_ID"; exit 0 ;;
  1) srun bash -c 'trap "sleep 1; echo run saved; exit" TERM; scontrol requeue $SLURM_JOB_ID; sleep 1000 & wait' ;;
esac
END
  expect "scontrol requeue" 0 "$(exit_code hodei sbatch --wait -o own own.sh)"
  expect "its runs" "run 0 run 1 run saved run 2" "$(grep ^run own | xargs)"
  hodei sbatch --wait --no-requeue -o once own.sh &> /dev/null
  expect_like "scontrol with --no-requeue" $'run 0\nscontrol: error: * has --no-requeue' "$(cat once)"
  expect "the exit code of a requeue" 1 "$(exit_code batch --wait <<< 'exit 213')"

  # strace delays scontrol between the end of its connection and its exit.
  batch --wait > /dev/null << 'END'
[ -z "$SLURM_RESTART_COUNT" ] || exit 0
trap : TERM
strace --interruptible=never --output=/dev/null --inject=close:delay_exit=200ms scontrol requeue "$SLURM_JOB_ID"
echo $? > code
END
  expect "scontrol outlives the SIGTERM that it causes" 0 "$(< code)"
}

test_privacy() {
  local job
  enter privacy
  expect "warnings" "" "$(batch --wait -o shared <<< 'echo "[$HF_TOKEN]"' 2>&1 > /dev/null)"
  expect "the whole environment" "[hidden]" "$(cat shared)"
  stop agent
  start_worker isolating --isolate
  expect "an administrator without an account" root "$(hodei job run --here --output quiet -- id -un)"
  hodei user set "$(hodei user list --output quiet)" --account nobody > /dev/null
  job=$(batch --wait -n 2 -o private <<< 'srun echo "[$HF_TOKEN]"')
  expect "an isolated job" "nobody [hidden] [hidden]" "$(stat -c %U private) $(xargs < private)"
  expect "--here" "$PWD hidden" "$(hodei job run --here --output quiet -- sh -c 'echo "$PWD $HF_TOKEN"')"
  expect "another user's file" 1 "$(exit_code batch --wait -J denied -o shared <<< true)"
  expect_in "its cause" "nobody cannot write the output file shared" "$(hodei job logs denied 2>&1)"
}

run_steps comparison refusals steps inherited numbers full_disk cancel signals requeue time_limit here machines privacy
