# shellcheck shell=bash disable=SC2154
# The steps of forge.sh for the bridge's record: its first poll after 0.7.0, killed polls and retention. Sourced, never executed.

readonly release_without_record=f3abc8bd

record_name() { hodei template list --all -o json | jq -r 'map(select(.name | startswith(".forge."))) | max_by(.at).name'; }
has_no_runs() { [[ -z $(hodei pipeline list --label "repo=team/$repo" -o quiet) ]]; }
deployments() { docker run --rm --network none --volume cache:/cache builder:1 cat /cache/deployments | paste -sd ' '; }

test_upgrade() {
  local repo=upgrade removed kept live record
  create_repo
  mkdir released
  git -C "$repository" -c safe.directory='*' archive "$release_without_record:deploy/forge" | tar -x -C released
  bridge=released put_bridge "team/$repo"
  push_job removed true
  removed=$commit
  push_job kept false
  kept=$commit
  settle
  expect "the bridge of 0.7.0" "success removed: succeeded" "$(status_of "$removed")"
  runs_of "$removed" | xargs hodei-node pipeline remove
  push_job live 'until test -e /cache/upgraded; do sleep 0.2; done'
  live=$commit
  poll

  push_job new true
  deploy/forge/setup < /dev/null > setup.log
  docker run --rm --network none --volume cache:/cache builder:1 touch /cache/upgraded
  settle
  expect "the runs of each branch" "0 1 1 1" "$(for it in "$removed" "$kept" "$live" "$commit"; do runs_of "$it" | wc -l; done | xargs)"
  expect "a run that 0.7.0 has started" "success live: succeeded" "$(status_of "$live")"
  expect "a push during the upgrade" "success new: succeeded" "$(status_of "$commit")"

  record=$(record_name)
  hodei template get "$record" -o quiet | sed 's/record of/changed record of/' | hodei template put "$record" -f - > /dev/null
  expect_failed_poll "a record of another user" "the bridge's record was written by first-admin"
  hodei template remove "$record" > /dev/null
  poll
  expect "runs after the record's removal" "" "$(runs_of "$removed")$(runs_of "$commit" | tail -n +2)"
}

# Each poll is killed right after it has submitted a run, or has posted a status.
test_kills() {
  local repo=kills method
  create_repo
  cp -r "$repository/deploy/forge" killed
  put_bridge "team/$repo"
  poll

  for method in cluster.Cluster.submit forge.Forge.post; do
    sed "/^if __name__/i import ${method%%.*}; done = $method; $method = lambda *them: (done(*them), os.kill(os.getpid(), 9))" \
      "$repository/deploy/forge/bridge.py" > killed/bridge.py
    bridge=killed put_bridge "team/$repo"
    push_job main true
    expect_failed_poll "a poll that dies after $method" ""

    put_bridge "team/$repo"
    settle
    expect "the runs" 1 "$(runs_of "$commit" | wc -l)"
    expect "the status" "success main: succeeded" "$(status_of "$commit")"
  done
}

# This step removes the runs of all others. Even the polls vanish, so the schedule's history tells their end.
test_retention() {
  local repo=retention first request
  create_repo
  put_bridge "team/$repo"
  hodei cluster retention --age 1s > /dev/null

  push_job main 'echo 1 >> /cache/deployments'
  first=$commit
  poll_and_forget
  push_job main 'echo 2 >> /cache/deployments'
  poll_and_forget
  poll_and_forget
  expect "deployments" "1 2" "$(deployments)"

  in_repo push --quiet --force origin "$first:refs/heads/main"
  poll_and_forget
  expect "a rollback" "1 2 1" "$(deployments)"

  request=$(request_build main)
  sleep 3
  expect "a request that waits" Active "$(state_of "$request")"
  poll_and_forget
  poll_and_forget
  expect "a requested build" "1 2 1 1" "$(deployments)"
  expect_like "a status without a run" "@(success main: succeeded|error main: removed: *)" "$(status_of "$first")"
  hodei cluster retention --age 7d > /dev/null
}

poll_and_forget() {
  as forge schedule run builds > /dev/null
  wait_for "the poll" is_idle builds
  expect "the poll" succeeded "$(hodei schedule get builds -o json | jq -r '.runs | max_by(.at).outcome')"
  wait_for "the removal of the runs" has_no_runs
}
