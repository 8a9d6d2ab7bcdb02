#!/usr/bin/env bash
# `usage` agrees within 1 % with a witness outside the cluster: the jobs' own clock readings. It does so while jobs run, and after
# arrays, retries, a cancel, an election, a lost worker and retention. The same readings show that a limit on GPUs holds.
# At the end, pipelines and schedules meet limits and refusals.
#
#   cluster-tests/system/jobs/usage.sh
. "$(dirname "$0")/../harness.sh"
need_root "for agents that isolate the jobs of users"
need jq jq
need_programs
use_home
start_cluster
start_agent main --capacity 16 --cpus 32 --memory-mb 32768 --gpus 8 --label role=main
start_agent doomed --capacity 1 --cpus 1 --memory-mb 1024 --label role=doomed

# witness USER QUEUE CORES GIB GPUS SECONDS EXIT: a job that appends the time to a file of its own, ten times a second.
readings=$work/readings
mkdir "$readings"
chmod 1777 "$work" "$readings"
cat > "$work/witness" << END
#!/usr/bin/env bash
echo \$\$ > "$work/\$HODEI_JOB_ID.pid"
end=\$((\${EPOCHREALTIME/[.,]/} + \$6 * 1000000))
while echo "\$1 \$2 \$3 \$4 \$5 \${EPOCHREALTIME/,/.}" >> "$readings/\$HODEI_JOB_ID.\$HODEI_ATTEMPT" && ((\${EPOCHREALTIME/[.,]/} < end)); do sleep 0.1; done
exit "\$7"
END
chmod +x "$work/witness"

for user in ana bob; do
  hodei-node --identity "$work/$user" enroll "$servers" --token "$(hodei token create --role user --name "$user" --output quiet)" > /dev/null
done

# submit USER QUEUE CORES GIB GPUS SECONDS EXIT [FLAG…]: prints the id.
submit() {
  local resources=(--memory "$4G")
  [[ $5 == 0 ]] || resources+=(--gpu "$5")
  [[ $3 == 0 ]] || resources+=(--cpu "$3")
  hodei --identity "$work/$1" job submit --output quiet --queue "$2" "${resources[@]}" --constraint "label.role=${role:-main}" "${@:8}" \
    --working-directory "$work" -- "$work/witness" "${@:1:7}"
}

# A line for each attempt: user, queue, cores, GiB, GPUs, first and last reading.
attempts() { awk 'NF == 6 { if (!(FILENAME in first)) first[FILENAME] = $0; last[FILENAME] = $6 } END { for (f in first) print first[f], last[f] }' "$readings"/*; }
has_readings() { compgen -G "$readings/$1.*"; }
have_run() { attempts | awk -v seconds="$2" -v queue="$1" '$2 == queue && $7 - $6 >= seconds { found = 1 } END { exit !found }'; }

# compare WHEN BY: each sum of `usage` is within 1 % of the witness.
compare() {
  local report
  report=$({
    hodei usage --since 1d --by "$2" --output csv | tail -n +2 | tr , ' ' | sed 's/^/usage /'
    attempts
  } | awk -v by="$([[ $2 == user ]] && echo 1 || echo 2)" '
    $1 == "usage" { names[$2]; said[$2, "core"] = $3 * 3600; said[$2, "GPU"] = $4 * 3600; said[$2, "GiB"] = $5 * 3600; next }
    { names[$by]; time = $7 - $6; seen[$by, "core"] += ($3 ? $3 : 1) * time; seen[$by, "GPU"] += $5 * time; seen[$by, "GiB"] += $4 * time }
    END {
      split("core GPU GiB", units)
      for (name in names) for (at in units) {
        key = name SUBSEP units[at]; off = said[key] - seen[key]
        printf "%s %s: %.1f %s seconds, witness %.1f\n", (off * off <= (seen[key] / 100) ^ 2 ? "ok" : "WRONG"), name, said[key], units[at], seen[key]
      }
    }')
  say "$1, by $2:"$'\n'"$report"
  expect "$1, by $2" "6 0" "$(grep -c ^ok <<< "$report") $(grep -c ^WRONG <<< "$report")"
}

say "==> arrays, retries and a limit"
expect_in "limit put" "0 of 4 GPUs" "$(hodei limit put user:ana --gpus 4)"
expect_in "a dry run" "limit user:ana: the job needs 5 GPUs" "$(hodei --identity "$work/ana" job submit --dry-run --gpu 5 -- true)"
too_large=$(submit ana train 1 1 5 1 0 2> "$work/warning")
expect_in "a submission" "warning: limit user:ana: the job needs 5 GPUs" "$(< "$work/warning")"
long=$(submit bob test 4 4 2 600 0)
long_too=$(submit ana train 2 2 1 600 0)
ending=("$(submit ana train 2 1 1 15 0 --array 1-6)" "$(submit bob test 0 1 0 12 0 --array 1-8)")
ending+=("$(submit bob test 1.5 2 1 10 1 --retries 2 --retry-backoff 100ms)")
lost=$(role=doomed submit bob test 1 1 0 600 0 --lost-after 5s --max-attempts 1)
wait_for "the first jobs" have_run test 8
expect_in "job explain" "cannot start unless the limit is raised" "$(hodei job explain "$too_large")"
expect_in "limit list" "of 4 GPUs" "$(hodei limit list)"
wait_for "the job on the doomed worker" has_readings "$lost"
# The machine dies, with its job.
stop doomed KILL
kill -KILL "$(< "$work/$lost.pid")"
hodei job wait "${ending[@]}" "$lost" > /dev/null 2>&1 || true

say "==> an election"
leader=$(hodei cluster status --output json | jq -r '.leader')
stop "node$leader" KILL
has_new_leader() { hodei cluster status --output json | jq -e --argjson old "$leader" '.leader != null and .leader != $old'; }
wait_for "a new leader" has_new_leader
wait_for "the long jobs" have_run train 60
compare "while jobs run" user

say "==> a cancel and retention"
for job in "$long" "$long_too" "$too_large"; do hodei job cancel "$job" > /dev/null; done
hodei cluster retention --age 1s > /dev/null
has_no_jobs() { [[ -z $(hodei job list --output quiet) ]]; }
wait_for "retention" has_no_jobs
compare "after retention" user
compare "after retention" queue
expect "attempts" 20 "$(attempts | wc -l)"
expect "the most GPUs of ana at once" 4 \
  "$(attempts | awk '$1 == "ana" { print $6, $5; print $7, -$5 }' | sort -n | awk '{ now += $2; if (now > most) most = now } END { print most }')"

say "==> jobs without a memory request"
ana() { hodei --identity "$work/ana" "$@" 2>&1; }
hodei cluster retention --age 1h > /dev/null
hodei limit put queue:small --memory 64M > /dev/null
ana job submit --queue small --name first -- sleep 600 > /dev/null
ana job submit --queue small --name second -- true > /dev/null
is_explained() { [[ $(ana job explain second) == *"a job without --memory counts with its slot's part"* ]]; }
wait_for "the explanation" is_explained
ana job cancel first > /dev/null
expect_in "the second job" Succeeded "$(ana job wait second --timeout 30s)"

say "==> refusals"
printf 'version = 2\nname = "train"\n[jobs.a]\nrun = "true"\nresources.gpu = 5\n' > "$work/train.toml"
expect_in "a pipeline above its limit" "jobs.a: limit user:ana: the job needs 5 GPUs" "$(ana pipeline submit -f "$work/train.toml")"
echo 'secrets = [{ name = "missing", env = "S" }]' >> "$work/train.toml"
expect_in "a refused pipeline" "jobs.a.secrets[0].name: expected the name of a secret" "$(ana pipeline submit -f "$work/train.toml" || true)"
expect "pipelines" 1 "$(hodei pipeline list --output quiet | wc -l)"
hodei team put web --member ana > /dev/null
ana schedule put nightly --cron '* * * * *' --overlap replace --team web -- sleep 600 > /dev/null
ana schedule run nightly > /dev/null
hodei team put web --member bob > /dev/null 2>&1
is_refused() { [[ $(hodei schedule get nightly 2> /dev/null) == *problem*"not a member"* ]]; }
wait_for "the next run" is_refused
expect_in "the run that it would have replaced" Running "$(hodei job list | grep -m 1 nightly)"
