#!/usr/bin/env bash
# Runs Snakemake, submitit, dask-jobqueue, batchspawner, rslurm, MyQueue and reportseff unchanged, through the links of `slurm link`, on
# three nodes and two agents on loopback. Takes about ten minutes.
#
# HODEI_SLURM_TOOLS: a virtual environment with slurm-tools/requirements.txt; default: one that is installed into target/slurm-tools.
#
# usage: cluster-tests/system/slurm/slurm-tools.sh [STEP…]      steps: see the last line
# shellcheck disable=SC2016

# Jobs on several machines get the ports from 20000 on.
: "${HODEI_TEST_PORT:=$((10000 + RANDOM % 1000 * 10))}"
. "$(dirname "$0")/../harness.sh"

files=$repository/cluster-tests/system/slurm/slurm-tools
tools=${HODEI_SLURM_TOOLS:-$target/slurm-tools}

install_tools() {
  [[ -z ${HODEI_SLURM_TOOLS:-} ]] && ! cmp -s "$files/requirements.txt" "$tools/installed.txt" || return 0
  say "installing $files/requirements.txt"
  python3 -m venv --clear "$tools"
  "$tools/bin/pip" install --quiet --requirement "$files/requirements.txt"
  cp "$files/requirements.txt" "$tools/installed.txt"
}

has_workers() { [[ $(hodei worker list --output quiet | wc -l) == "$1" ]]; }
has_no_jobs() {
  local live
  live=$(squeue --noheader) && [[ -z $live ]]
}
has_results() { (($(find results -type f | wc -l) >= $1)) || has_exited snakemake; }
# fact NAME: what a Python script has printed behind NAME.
fact() { sed -n "s/^$1: //p" facts; }
# enter DIRECTORY
enter() { mkdir "$work/$1" && cd "$work/$1"; }

test_commands() {
  local said status=0
  enter commands
  said=$(RATE=0.5 sbatch --wait --wckey=a --signal=B:USR2@30 -p default -o logs/out --wrap 'echo "$RATE"' 2>&1)
  expect_like "sbatch prints one line" 'Submitted batch job ????????' "$said"
  expect "the job has the whole environment" 0.5 "$(< logs/out)"
  expect_like "the line precedes warnings" $'Submitted batch job ????????\nwarning: *' "$(sbatch --wait -p none --wrap true 2>&1)"
  said=$(sbatch --frob 2>&1) || status=$?
  expect_like "an error" '1 sbatch: error: *--frob*' "$status $said"
  sbatch --quiet --wait --wrap "'$bin/hodei-node' sbatch --test-only --frob; true"

  said=$(echo in | RATE=0.5 srun -c 2 sh -c 'echo "$(cat) $RATE $SLURM_CPUS_PER_TASK $PWD"; exit 7' 2>&1) || status=$?
  expect_like "srun runs here" "7 in 0.5 2 $PWD*" "$status $said"
  expect "several tasks" $'0: in\n1: in' "$(echo in | srun -n 2 --label cat | sort)"
  expect "several machines" $'0 0\n0 1\n1 2' "$(srun -N 2 -n 3 sh -c 'echo "$SLURM_NODEID $SLURM_PROCID"' | sort)"
  srun -N 2 sh -c 'exit $((SLURM_PROCID * 3))' 2> /dev/null || status=$?
  expect "the highest exit code" 3 "$status"
  sbatch --quiet --wait --exclusive -o whole --wrap 'echo "$SLURM_CPUS_ON_NODE"'
  expect "a whole worker" 4 "$(< whole)"
  expect_in "a terminal" /dev/pts/ "$(script --quiet --command 'srun --pty tty' /dev/null)"
}

test_submitit() {
  enter submitit
  timeout 10m python "$files/with_submitit.py" > facts
  expect "its executor" SlurmExecutor "$(fact executor)"
  expect "an array" "[0, 1, 4, 9]" "$(fact squares)"
  expect_like "the id of its last task" '????????_3' "$(fact task)"
  expect "a job on two machines" "[(0, 0, 2), (1, 1, 2)]" "$(fact ranks)"
  expect "the second attempt resumes from the checkpoint" "resumed, restarts 1" "$(fact training)"
  wait_for "the end of its jobs" has_no_jobs
  expect "their states" COMPLETED "$(sacct -X --noheader --parsable2 --name submitit -o State | sort -u)"
}

test_dask() {
  enter dask
  timeout 10m python "$files/with_dask.py" > facts
  expect "it scales up" "3 workers, 3 jobs" "$(fact up)"
  expect "it computes in the jobs" "328350 True" "$(fact sum)"
  expect "it scales down" "1 workers, 1 jobs" "$(fact down)"
  wait_for "the end of its jobs" has_no_jobs
}

test_batchspawner() {
  enter batchspawner
  timeout 5m python "$files/with_batchspawner.py" > facts
  expect "the server's host" "$(sacct -XnP --name spawner-jupyterhub -o NodeList)" "$(fact host)"
  expect "its token and cores" "token 2" "$(fact server)"
  expect "it runs, and stops" "True True" "$(fact running) $(fact stopped)"
}

test_rslurm() {
  need_all Rscript:r-base-core :r-cran-rslurm
  enter rslurm
  timeout 5m Rscript "$files/with_rslurm.R" > facts
  expect "all results" "1, 4, 9, 16" "$(fact squares)"
  expect "the job has left the queue" TRUE "$(fact completed)"
}

test_myqueue() {
  enter myqueue
  mkdir .myqueue
  # MyQueue misses the start of a job that runs before it has recorded the submission.
  echo "config = {'scheduler': 'slurm', 'extra_args': ['--hold'], 'nodes': [('default', {'cores': 4, 'memory': '1G'})]}" > .myqueue/config.py
  mq submit --quiet --resources 1:1m 'shell:sleep 1000'
  defer mq daemon stop "$PWD"
  mq submit --quiet 'shell:touch first'
  mq submit --quiet --dependencies shell:touch+first 'shell:cp first second'
  mq submit --quiet shell:false
  squeue --noheader --format %i | xargs -n 1 scontrol release
  wait_for "the dependent task" test -e second
  wait_for "the end of its jobs" has_no_jobs
  has_timed_out() { [[ $(mq list) == *TIMEOUT* ]]; }
  wait_for "MyQueue to find the timeout" has_timed_out
  expect "their states" "FAILED: 1 TIMEOUT: 1 done: 2 total: 4" "$(mq list | tail -n 1 | sed 's/, /\n/g' | LC_ALL=C sort | xargs)"
}

test_reportseff() {
  local job
  enter reportseff
  job=$(sbatch --parsable --wait --time 1 --mem 200M --wrap 'timeout 3 sha256sum /dev/zero; true')
  expect_like "the efficiency of time, CPU and memory" "*$job*COMPLETED*[1-9]*%*[1-9]*%*[1-9]*%*" "$(reportseff --no-color "$job")"
  expect_in "the jobs of a directory" "slurm-$job.out" "$(reportseff --no-color)"
  expect_in "the jobs of a user" "$job" "$(reportseff --no-color --user "$USER")"
}

test_snakemake() {
  local leader complaints states
  enter snakemake
  mkdir results
  start snakemake timeout 30m snakemake --snakefile "$files/Snakefile" --executor slurm --jobs 8 --retries 1 \
    --default-resources mem_mb=500 runtime=10 --slurm-init-seconds-before-status-checks 2 --seconds-between-status-checks 2
  defer stop snakemake
  wait_for "the first results" has_results 5
  leader=$(hodei cluster status --output json | jq -r .leader)
  stop "node$leader" KILL
  expect "the leader dies before the end" no "$([[ -e total ]] || echo no)"
  finish snakemake

  expect "the result" 1176 "$(< total)"
  expect "Snakemake has retried one job" 1 "$(grep -c 'Trying to restart job' "$work/snakemake.log")"
  # To guess an account, the plugin passes `| tail -1` to sacct as arguments, which is an error.
  complaints=$(grep -iE 'unreachable|quorum|(sbatch|sacct|squeue): error|query failed' "$work/snakemake.log" | grep -v 'error: -1: ' || true)
  expect "it has noticed nothing else" "" "$complaints"
  wait_for "the end of its jobs" has_no_jobs
  states=$(sacct -X --noheader --parsable2 --name "$(sed -n 's/^SLURM run ID: //p' "$work/snakemake.log")" -o State)
  expect "the states of its jobs" "50 COMPLETED 1 FAILED" "$(sort <<< "$states" | uniq -c | xargs)"
}

need_all jq:jq python3:python3-venv script:bsdutils
install_tools
need_programs
use_home
unset_variables SLURM SBATCH_ SRUN_
# Without a configuration, the other commands of an installed Slurm reach no cluster.
export HODEI_SERVER=$servers PATH=$work/bin:$tools/bin:$PATH SLURM_CONF=/dev/null PYTHONDONTWRITEBYTECODE=1
export USER=${USER:-$(id -un)}
exec < /dev/null

start_cluster
for number in 1 2; do start_agent "agent$number" --cpus 4 --capacity 4 --label "address=127.0.0.1$number"; done
wait_for "the agents" has_workers 2
hodei slurm link "$work/bin" > /dev/null
run_steps commands submitit dask batchspawner rslurm myqueue reportseff snakemake
