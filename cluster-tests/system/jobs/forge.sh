#!/usr/bin/env bash
# Follows docs/automate/forge.md with a real Gitea and Docker, and checks the forge bridge under private rights. Takes 20 minutes.
#
# usage: cluster-tests/system/jobs/forge.sh [STEP…]
#
# The steps are cjson, statuses, pushes, rejections, retries, outages, tags, pulls, database, requests, upgrade, kills, releases,
# images, github, faults, retention and obstacles.
#
# HODEI_SEED chooses the events of `faults`. The first run needs a Debian mirror, and Gitea or micromamba.
. "$(dirname "$0")/../harness.sh"
. cluster-tests/system/providers/common/manual.sh
. cluster-tests/system/providers/common/postgres.sh
. cluster-tests/system/jobs/forge/services.sh
. cluster-tests/system/jobs/forge/events.sh
. cluster-tests/system/jobs/forge/record.sh

need_root "to start a Docker engine"
need_all busybox:busybox-static dockerd:docker.io curl:curl git:git jq:jq python3:python3 strip:binutils
need docker docker-cli
need_conda gitea "$target/gitea" gitea
need_programs
is_isolated || fetch_inputs
isolate
readonly seed=${HODEI_SEED:-1}
use_home

# --- the page ---------------------------------------------------------------------------------------------------------

readonly leap_day='0 0 29 2 *'

# follow N [SED_OPTION…]: runs the page's n-th block with the suite's addresses.
follow() {
  eval "$(manual_block automate/forge "$1" | sed "${@:2}" -e "s/n1:50051[^ ]*/$servers/" -e "s|https://git.example|$gitea_url|" \
    -e "s|--kind gitea|& --set agent=$work/hodei-agent|")"
}

# put_bridge REPOS [NAME=VALUE…]: the schedule as the manual of 0.7.0 puts it, from the directory $bridge. Only `poll` runs it.
put_bridge() {
  local name param flags=()
  local -A params=([servers]=$servers [image]=python:3.13 [team]=dev [kind]=gitea [url]=$gitea_url [repos]=$1)
  for param in "${@:2}"; do params[${param%%=*}]=${param#*=}; done
  for name in "${!params[@]}"; do flags+=(--param "$name=${params[$name]}"); done
  for name in $(as forge schedule get "$schedule" -o json 2> /dev/null | jq -r '.work.params | keys[]'); do flags+=(--no-param "$name"); done

  as forge schedule put "$schedule" --cron "$leap_day" -f "$bridge/forge.yaml" --send "$bridge" --input-file "$identities/forge/ca.pem" \
    "${flags[@]}" > /dev/null
  wait_for "the last poll" is_idle "$schedule"
}

# --- polls and runs ---------------------------------------------------------------------------------------------------

as() { hodei --identity "$identities/$1" "${@:2}"; }
is_idle() { hodei schedule get "$1" -o json | jq -e '.live_runs == []'; }

# Its output goes to poll.log.
poll() {
  local run status=0
  run=$(as forge schedule run "$schedule" -o quiet) || return
  as forge pipeline wait "$run" --timeout 3m > "$work/poll.log" 2>&1 || status=$?
  as forge job logs --pipeline "$run" >> "$work/poll.log" 2>&1
  return "$status"
}

# Polls, and prints the number of requests to Gitea's API.
requests_of_poll() {
  local before
  before=$(wc -l < gitea.log)
  poll
  gitea_api /version > /dev/null
  wait_for "Gitea's log" is_logged_after "$before" /api/v1/version
  tail -n "+$((before + 1))" gitea.log | grep -c '"[A-Z]* /api/v1/repos/' || true
}
is_logged_after() { tail -n "+$(($1 + 1))" gitea.log | grep -F "$2"; }

# expect_failed_poll WHAT MESSAGE
expect_failed_poll() {
  ! poll || die "$1: the poll has succeeded"
  expect_in "$1" "$2" "$(< "$work/poll.log")"
}

# runs_of COMMIT [FLAG…]: their ids, newest first.
runs_of() { hodei pipeline list --label "forge=$schedule" --label "commit=$1" "${@:2}" -o quiet; }
state_of() { hodei pipeline get "$1" -o json | jq -r .state; }
has_ended() { hodei pipeline list --label "repo=team/$repo" -o json | jq -e 'all(.jobs_ended == .job_count)'; }

# Submits the heads, and reports their results.
settle() {
  poll
  wait_for "the builds" has_ended
  poll
}

# --- commits ----------------------------------------------------------------------------------------------------------

in_repo() { git -C "$work/$repo" "$@" 2>> "$work/git.log"; }

# push BRANCH [MESSAGE]: commits all files, and sets $commit.
push() {
  in_repo add --all
  in_repo commit --quiet --allow-empty --message "${2:-$repo}"
  in_repo push --quiet --force origin "HEAD:refs/heads/$1"
  commit=$(in_repo rev-parse HEAD)
}

# push_job BRANCH SCRIPT [LINE]: pushes a pipeline of one job, with a further line for that job.
push_job() {
  cat > "$work/$repo/.hodei.yaml" << END
name: $repo
params: {branch: {type: string}}
jobs:
  check:
    pool: $pool
    image: builder:1
    env: {BRANCH: "\${params.branch}"}
    run: '$2'
    ${3:-}
END
  push "$1"
}

# status_of COMMIT [EVENT]: what Gitea shows, as "STATE DESCRIPTION".
status_of() {
  gitea_api "/repos/team/$repo/commits/$1/status" |
    jq -r --arg context "hodei/$schedule${2:+/$2}" '.statuses[]? | select(.context == $context) | "\(.status) \(.description)"'
}
is_green() { status_of "$1" | grep '^success'; }

# --- steps ------------------------------------------------------------------------------------------------------------

# Here the schedule polls by itself.
test_cjson() {
  local repo=cjson run
  follow 1 -e "s|--team dev|& --cron '* * * * *'|" > /dev/null
  tar -x -f "$cjson_archive" -C cjson --strip-components 1
  manual_block automate/forge 2 > cjson/.hodei.yaml
  in_repo add --all
  (cd cjson && follow 3 > /dev/null)
  commit=$(in_repo rev-parse HEAD)
  wait_for "a green commit" is_green "$commit"

  follow 4
  expect_in "the package" libcjson.so "$(tar -t -f "out/package/cjson-$commit.tar.gz")"
  expect "containers" 3 "$(hodei job list --user ci --limit 3 -o json | jq 'map(.worker_id) | unique | length')"
  expect_in "the link" "https://$node_subnet.1:$port/#/pipelines/pipe_$run" "$(gitea_api "/repos/team/cjson/commits/$commit/status")"

  push main
  settle
  expect "the second push" "success main: succeeded" "$(status_of "$commit")"
  expect_like "the cache" "*Hits:+( )[1-9]*" "$(as ci job logs build)"
  follow 8 > /dev/null
}

test_statuses() {
  local repo=statuses first
  create_repo
  put_bridge "team/$repo" 'branches=*,!wip/*'
  push no-file
  first=$commit
  push_job wip/a/b true
  poll
  expect "heads that are ignored" "" "$(status_of "$first")$(status_of "$commit")"

  push_job main 'sleep 600'
  first=$commit
  poll
  expect "a live run" "pending main: running" "$(status_of "$first")"

  push_job main 'test $BRANCH = main; git log --format=%H; git status --short; cat .git/config; env'
  settle
  expect_like "a replaced run" "error main: cancelled: replaced by pipeline *" "$(status_of "$first")"
  expect "its successor" "success main: succeeded" "$(status_of "$commit")"
  as ci job logs check > build-output
  expect_like "a clean, shallow clone" "$commit"$'\n\\[core*' "$(< build-output)"
  expect "credentials in a build" "" "$(grep -iE "$(< token)|authorization|FORGE_" build-output)"

  in_repo push --quiet origin 'HEAD:refs/heads/fix/a,b=ñ#1'
  settle
  expect "the worst of two branches" "failure fix/a,b=ñ#1: failed: check" "$(status_of "$commit")"

  runs_of "$commit" | xargs -n 1 hodei-node pipeline remove
  poll
  expect "runs after their removal" "" "$(runs_of "$commit")"
  expect "posts without a change" "" "$(grep "team/$repo" poll.log)"
}

test_pushes() {
  local repo=pushes first
  create_repo
  put_bridge "team/$repo"
  push_job hangs 'sleep 600'
  first=$commit
  poll
  push hangs 'Release 2 [skip ci]'
  poll
  expect "a head that skips CI" "" "$(runs_of "$commit")$(status_of "$commit")"
  expect "the run before it" "pending hangs: running" "$(status_of "$first")"

  mv "$repo"/.hodei.{yaml,yml}
  sed -i 's|run: .*|run: "true"\n    matrix: {size: [1]}\n    if: ${matrix.size} != 2|' "$repo/.hodei.yml"
  push main
  gitea_api "/repos/team/$repo" --request PATCH --json '{"default_branch": "main"}' > /dev/null
  in_repo push --quiet origin :hangs
  settle
  expect "the run of a deleted branch" "error hangs: cancelled: hangs was deleted" "$(status_of "$first")"
  expect "a .hodei.yml with a warning" "success main: succeeded: 1 warning" "$(status_of "$commit")"
  expect_like "the warning" "*warning*jobs.check*" "$(as ci pipeline get "$(runs_of "$commit")")"
  expect "the API requests of an idle poll" 0 "$(requests_of_poll)"
}

test_rejections() {
  local repo=rejections run
  create_repo
  put_bridge "team/$repo"
  push_job invalid true 'timeout: soon'
  push_job secret true 'secrets: [{name: forge/token, env: TOKEN}]'
  push_job choice true
  sed -i 's/type: string/&, one_of: [main], default: main/' "$repo/.hodei.yaml"
  push choice
  mv "$repo/.hodei.yaml" "$repo/other.yaml"
  ln -s other.yaml "$repo/.hodei.yaml"
  push link

  poll
  expect_like "an invalid file" "error invalid: rejected: jobs.check.timeout*" "$(status_of invalid)"
  expect_like "the bridge's secret" "error secret: rejected: *forge/token*" "$(status_of secret)"
  expect_like "a branch that the file excludes" "error choice: rejected: params.branch*" "$(status_of choice)"
  expect_like "a symlink" "error link: rejected: *regular file*" "$(status_of link)"
  poll
  expect "a second try" "" "$(grep "team/$repo" poll.log)"

  run=$(hodei pipeline list --label "repo=team/$repo" --label branch=invalid -o quiet)
  expect_like "the run of a rejection" "*jobs.check.timeout: expected*Failed*" "$(as ci pipeline get "$run")"
  as ci pipeline retry "$run" --detach > /dev/null
  hodei limit put user:ci --max-timeout 1h > /dev/null
  rm "$repo/.hodei.yaml"
  push_job long true 'timeout: 2h'
  poll
  expect_in "the retry of a rejection" "is rejected: jobs.check.timeout" "$(< poll.log)"
  expect_like "a timeout above the limit" "error long: rejected: *at most 1h*" "$(status_of long)"

  hodei limit put user:ci --max-timeout any > /dev/null
  settle
  expect "after the limit was raised" "success long: succeeded" "$(status_of long)"
}

test_retries() {
  local repo=retries flaky
  create_repo
  put_bridge "team/$repo"
  push_job main 'test -e /cache/tried || { touch /cache/tried; exit 1; }'
  flaky=$commit
  settle
  expect "the first run" "failure main: failed: check" "$(status_of "$flaky")"

  push_job main 'exit 1'
  settle
  as ci pipeline retry "$(runs_of "$flaky")" --force
  sed 's/exit 1/exit 0/' "$repo/.hodei.yaml" > mended.yaml
  as ci pipeline retry "$(runs_of "$commit")" --force -f mended.yaml
  hodei pipeline run -f mended.yaml --param branch=main --team dev --label={forge=builds,"repo=team/$repo",branch=main,"commit=$commit"}

  poll
  expect "the retry of a superseded commit" "success main: succeeded" "$(status_of "$flaky")"
  expect "a changed retry, and another user's run" "failure main: failed: check" "$(status_of "$commit")"
}

test_outages() {
  local repo=outages
  create_repo
  push_job main true
  put_bridge "team/$repo" team=typo
  expect_failed_poll "an unknown team" "team: expected an existing team"

  hodei secret put other/token --for forge < token
  as ci key create --name reader --scope read | hodei secret put other/key --for forge
  put_bridge "team/$repo" secrets=other
  expect_failed_poll "a key that cannot submit" "key: expected an API key of scope user"

  put_bridge "team/missing,team/$repo"
  expect_failed_poll "a missing repository" "error: team/missing: git ls-remote failed"
  expect "runs of the other repository" 1 "$(runs_of "$commit" | wc -l)"
  expect_in "the page's log of a poll" "error: team/missing" "$(follow 8 2>&1)"
  expect_in "doctor" schedule/builds "$(hodei doctor -o json)"

  put_bridge "team/$repo"
  push main
  stop gitea
  expect_failed_poll "a stopped forge" "error: team/$repo:"
  start_gitea
  settle
  expect "after the outage" "success main: succeeded" "$(status_of "$commit")"

  gitea_api "/repos/team/$repo" --request PATCH --json '{"name": "renamed"}' > /dev/null
  expect_failed_poll "a renamed repository" "the repository has moved to $gitea_url/team/renamed; change \`repos\`"
  put_bridge team/renamed
  poll
  expect "runs under the new name" "" "$(runs_of "$commit" --label repo=team/renamed)"
}

test_releases() {
  local repo=releases schedule=releases pool=releases first skipped request
  create_repo
  schedule=builds put_bridge "team/$repo" depth=5
  follow 7 -e "s|team/cjson|team/$repo|" -e "s|--overlap wait|& --cron '$leap_day'|" > /dev/null
  expect "the parameters of a repeated setup" '5 *,!main' \
    "$(hodei schedule get builds -o json | jq -r '.work.params | "\(.depth) \(.branches)"')"
  expect "valid keys" 1 "$(hodei key list -o json | jq 'map(select(.name == "builds" and .state == "valid")) | length')"

  push_job main 'until test -e /cache/deployed; do sleep 0.2; done'
  first=$commit
  poll
  push_job main true
  skipped=$commit
  poll
  expect "a deployment after a push" "pending main: running" "$(status_of "$first")"
  expect "a head that waits" "pending main: queued: behind pipeline $(runs_of "$first")" "$(status_of "$skipped")"

  push main
  request=$(request_build main)
  poll
  expect "a request that waits" Active "$(state_of "$request")"
  hodei pipeline cancel "$request" > /dev/null

  docker run --rm --network none --volume releases-cache:/cache builder:1 touch /cache/deployed
  wait_for "the deployment" has_ended
  settle
  expect "the deployment" "success main: succeeded" "$(status_of "$first")"
  expect "a head that was superseded while it waited" "error main: cancelled: replaced by a later push" "$(status_of "$skipped")"
  expect "the newest head" "success main: succeeded" "$(status_of "$commit")"
  expect "runs of the third user" 1 "$(runs_of "$commit" --owner releases | wc -l)"

  # This pool is smaller, so it would come first. It has the cache that any branch can write.
  hodei pool set open --provider docker --cpu 1 --memory 1GiB > /dev/null
  printf '%s\n' 'name: releases' 'jobs: {deploy: {image: "builder:1", run: test -e /cache/deployed}}' > "$repo/.hodei.yaml"
  push main
  settle
  expect "a job that names no pool" "success main: succeeded" "$(status_of "$commit")"
  hodei pipeline wait "$(as releases pipeline retry "$(runs_of "$commit")" --all --detach -o quiet)" --timeout 2m
  hodei pool remove open > /dev/null
}

# Follows the recipe of docs/workers/images.md.
test_images() {
  local confined=(job run --pool "$pool" --image buildah:1 --send . -- buildah build --isolation chroot --storage-driver vfs)
  mkdir image
  cp /bin/busybox image
  printf '%s\n' 'FROM scratch' 'COPY busybox /' 'RUN ["/busybox", "sh", "-c", "echo built > /proof"]' > image/Dockerfile
  docker tag builder:1 buildah:1

  (
    cd image
    expect_in "Buildah under seccomp" "not permitted" "$(hodei "${confined[@]}" 2>&1 || true)"
    eval "$(manual_block 'workers/images#Build images' 1 | sed "s|--kind docker|& --set agent=$work/hodei-agent|")"
  )
  expect "the built image" built "$(docker run --rm --network none app:1 /busybox cat /proof)"

  (
    cd image
    install -D "$(command -v docker)" cli/usr/bin/docker
    install -D busybox cli/bin/sh
    tar -c -C cli . | docker import - docker:cli > /dev/null
    rm -r cli
    eval "$(manual_block 'workers/images#Use Docker in jobs' 1 | sed -e "s|--kind docker|& --set agent=$work/hodei-agent|" \
      -e 's/--provider engine/& --pull never/')"
  )
  expect "an image that a job has built on the engine" built "$(docker run --rm --network none app:2 /busybox cat /proof)"
}

# Containers cannot reach the mock, so this bridge runs without an image, on a worker of its team.
test_github() {
  local repo=github schedule=github url=http://127.0.0.1:$((port + 2))
  git init --quiet --bare "mock/team/$repo.git"
  git clone --quiet "mock/team/$repo.git" "$repo"
  start_ready github python3 -u "$repository/cluster-tests/system/jobs/forge/github.py" $((port + 2)) "$work/mock" "$(< token)"
  hodei team put bridge --member forge
  start agent hodei-agent --server "$servers" --token "$(hodei token create --role agent --team bridge -o quiet)" --data-dir "$HOME/agent"
  as forge schedule put github --cron "$leap_day" --team bridge -f deploy/forge/forge.yaml --send deploy/forge \
    --input-file "$identities/forge/ca.pem" --param={"servers=$servers",kind=github,"url=$url","repos=team/$repo",pulls=true} > /dev/null

  push no-file
  push_job main 'test $BRANCH = main'
  settle
  expect "a success" "$commit success main: succeeded" "$(tail -n 1 github.log)"

  in_repo push --quiet origin "HEAD:refs/heads/🚀$(printf 'long%.0s' {1..40})"
  echo 60 > mock/rate-limited
  expect_failed_poll "the rate limit" "API rate limit exceeded"
  rm mock/rate-limited
  : > mock/requests
  expect_failed_poll "a poll during the rate limit" "rate limit lasts another"
  expect "its requests" "" "$(< mock/requests)"
  wait_for "the end of the rate limit" poll
  settle
  expect_like "a long name" "$commit failure ?long*: failed: check" "$(tail -n 1 github.log)"

  : > mock/requests
  poll
  expect "the requests of an idle poll" "304 GET team/$repo/pulls" "$(< mock/requests)"
  stop github
  stop agent
}

# Each fault begins at a random moment of a poll.
test_faults() {
  local repo=faults round branch code leader state run
  local -A wanted=() heads=()
  local -r states=(success failure)
  create_repo
  put_bridge "team/$repo"
  say "seed: HODEI_SEED=$seed"
  RANDOM=$seed

  for round in {1..9}; do
    for branch in "a$((RANDOM % 2))" "b$((RANDOM % 2))"; do
      code=$((RANDOM % 2))
      push_job "$branch" "sleep $((RANDOM % 15)); exit $code"
      wanted[$commit]=${states[code]}
      heads[$branch]=$commit
    done

    leader=$(hodei cluster status -o json | jq -r .leader)
    run=$(as forge schedule run builds -o quiet)
    sleep "$((RANDOM % 3)).$((RANDOM % 10))"
    if ((round % 3 == 0)); then
      as forge pipeline cancel "$run" > /dev/null
    elif ((round % 3 == 1)); then
      stop "node$leader" KILL
      start_node "$leader" run
    else
      stop gitea KILL
      start_gitea
    fi
    wait_for "the poll" is_idle builds
  done

  settle
  for commit in "${heads[@]}"; do expect_like "the head $commit" "${wanted[$commit]} *" "$(status_of "$commit")"; done
  for commit in "${!wanted[@]}"; do
    state=$(hodei pipeline list --label "commit=$commit" -o json | jq -r '.[].state')
    case $state in
      "") expect "the skipped $commit" "" "$(status_of "$commit")" ;;
      Cancelled) expect_like "the replaced $commit" "error *" "$(status_of "$commit")" ;;
      Succeeded | Failed) expect_like "the built $commit" "${wanted[$commit]} *" "$(status_of "$commit")" ;;
      *) die "expected one ended run of $commit, got: $state"
    esac
  done
}

# Nothing listens at the image's registry.
test_obstacles() {
  start setup deploy/forge/setup --image 127.0.0.1:9/none:1
  wait_for "the reason of setup's wait" grep -q '^the poll waits: pool ' setup.log
  expect_in "that reason" 127.0.0.1:9/none:1 "$(grep '^the poll waits: pool ' setup.log)"

  hodei pipeline cancel "$(hodei pipeline list --owner forge --limit 1 -o quiet)" > /dev/null
  finish setup || true
  expect_in "a cancelled poll" "the poll has not succeeded" "$(< setup.log)"
}

# --- the setup --------------------------------------------------------------------------------------------------------

cd "$work"
ln -s "$repository/deploy" deploy
schedule=builds bridge=deploy/forge pool=reused
add_addresses
start_engine
install_gitea
repo=cjson create_repo
start_cluster
export HODEI_SERVER=$servers

identities=$HOME/.config/hodei/forge/$(hodei cluster status -o json | jq -r .cluster_id)

hodei cluster set --rights owners > /dev/null
expect_in "other rights" "a build could read the forge's token" "$(follow 1 2>&1 || true)"
hodei cluster set --rights private > /dev/null

# The first poll finds an empty repository.
follow 1 -e "s|--team dev|& --cron '$leap_day'|" > setup.log
expect "warnings about mounts" 0 "$(hodei doctor -o json | grep -c open_mounts || true)"
expect "the default timeout" 1h "$(hodei limit list -o json | jq -r '.[] | select(.user_name == "ci").default_timeout')"
expect "the listed templates" builds "$(hodei template list -o quiet)"
expect "warnings about a request" "" "$(request_build main 2>&1 > request)"
hodei pipeline cancel "$(< request)" > /dev/null
hodei pool set reused --provider docker --image builder:1 --on-request --jobs-per-worker 0 --max 3 > /dev/null

run_steps cjson statuses pushes rejections retries outages tags pulls database requests upgrade kills releases images github faults retention \
  obstacles
