# shellcheck shell=bash disable=SC2154
# The steps of forge.sh for tags, pull requests and requests. Sourced, never executed.

# write_reporter EVENTS: a pipeline for these events, whose job prints what it knows in one line.
write_reporter() {
  cat > "$repo/.hodei.yaml" << END
name: $repo
params: {event: {one_of: [$1]}, branch: {}, tag: {}, target: {}}
jobs:
  report:
    pool: $pool
    env: {CI_REPO: own, PARAMS: "\${params.event},\${params.branch},\${params.tag},\${params.target}"}
    run: >-
      echo params=\$PARAMS commits=\$(git rev-list --count HEAD) tags=\$(git tag | paste -sd,) changed=\$(paste -sd, .git/changed)
      ci=\${CI-},\$CI_REPO,\${CI_PIPELINE_EVENT-},\${CI_COMMIT_BRANCH-},\${CI_COMMIT_TAG-},\${CI_COMMIT_PULL_REQUEST-},\
\${CI_COMMIT_TARGET_BRANCH-}
END
}

# report_of COMMIT [FLAG…]: the line of its newest run.
report_of() { as ci job logs --pipeline "$(runs_of "$@" --limit 1)" | grep -o 'params=.*'; }

# request_build REF [FLAG…]: prints the request's id.
request_build() { hodei pipeline submit --template "$schedule" --param "ref=$1" "${@:2}" -o quiet; }

# open_pull SOURCE [TARGET]: Gitea handles pushes and forks in a queue, and answers 404 until then.
open_pull() { wait_for "the pull request of $1" try_open_pull "$@"; }
try_open_pull() { gitea_api "/repos/team/$repo/pulls" --json "{\"title\": \"$1\", \"head\": \"$1\", \"base\": \"${2:-main}\"}" > /dev/null; }

test_tags() {
  local repo=tags old
  create_repo
  manual_block automate/forge 5 | sed "s/^defaults: {/&pool: $pool, /" > "$repo/.hodei.yaml"
  printf '#!/bin/sh\necho tested\n' > "$repo/test"
  cat > "$repo/publish" << 'END'
#!/bin/sh -e
mkdir -p /tmp/app/DEBIAN
printf '%s\n' 'Package: app' "Version: ${CI_COMMIT_TAG#v}" 'Architecture: all' 'Maintainer: team' 'Description: app' > /tmp/app/DEBIAN/control
dpkg-deb --build /tmp/app . > /dev/null
echo "published $(git describe --tags) for $CI_COMMIT_SHA"
END
  sed -i 's|run: ./publish|&\n    outputs: ["*.deb"]|' "$repo/.hodei.yaml"
  chmod +x "$repo"/{test,publish}
  push main '[ci skip]'
  in_repo tag v1
  in_repo push --quiet --tags
  put_bridge "team/$repo" 'tags=v*' variables=true
  poll
  expect "runs of an old tag" "" "$(runs_of "$commit")"

  old=$commit
  push main 'Release 2 [skip ci]'
  in_repo tag --annotate --message 2 v2
  in_repo tag other
  in_repo tag v-tree 'HEAD^{tree}'
  in_repo push --quiet --tags
  settle
  expect "a new tag" "success v2: succeeded" "$(status_of "$commit")$(status_of "$commit" tag)"
  expect "the page's release" "published v2 for $commit" "$(as ci job logs publish)"
  as ci job download publish --to release > /dev/null
  expect "the package's version" 2 "$(dpkg-deb --field release/app_2_all.deb Version)"

  put_bridge "team/$repo" 'tags=*' depth=0
  write_reporter tag
  push main
  in_repo tag v3
  in_repo push --quiet --tags
  settle
  expect "runs of a newly selected tag" "" "$(runs_of "$old")$(hodei pipeline list --label tag=other -o quiet)"
  expect "runs of an unlisted push" 1 "$(runs_of "$commit" | wc -l)"
  expect "all history, without variables" \
    "params=tag,,v3, commits=3 tags=other,v-tree,v1,v2,v3 changed=.hodei.yaml,publish,test ci=,own,,,,," "$(report_of "$commit")"
}

test_pulls() {
  local repo=pulls main fix unselected number
  create_repo
  put_bridge "team/$repo" pulls=true variables=true 'branches=*,!wip/*'
  write_reporter 'push, pull_request'
  touch "$repo/old"
  push main
  main=$commit
  settle

  mv "$repo"/{old,ñew}
  push main
  main=$commit
  touch "$repo/fix"
  push fix
  fix=$commit
  open_pull fix
  settle
  expect "a push after a success" "params=push,main,, commits=1 tags= changed=old,ñew ci=true,own,push,main,,," "$(report_of "$main")"
  expect_in "a new branch" "changed=.hodei.yaml,fix,ñew " "$(report_of "$fix" --label branch=fix)"
  expect "a pull request" "params=pull_request,,,main commits=1 tags= changed=fix ci=true,own,pull_request,,,1,main" \
    "$(report_of "$fix" --label pull=1)"
  expect "its statuses" "success fix: succeeded, success #1: succeeded" "$(status_of "$fix"), $(status_of "$fix" pull_request)"

  # None of these runs. They also push the first pull request onto the second page.
  push wip/a
  unselected=$commit
  open_pull wip/a
  in_repo commit --quiet --allow-empty --message AGit
  in_repo push --quiet origin HEAD:refs/for/main/fix
  gitea_api /orgs --json '{"username": "others"}' > /dev/null
  gitea_api "/repos/team/$repo/forks" --json '{"organization": "others"}' > /dev/null
  open_pull others:fix
  expect "open pull requests" 1 "$(gitea_api "/repos/team/$repo/pulls?page=2" | jq length)"
  poll
  for number in 2 3 4; do expect "runs of #$number" "" "$(hodei pipeline list --label "pull=$number" -o quiet)"; done
  expect "the API requests of an idle poll" 1 "$(requests_of_poll)"

  in_repo reset --quiet --hard "$fix"
  sed -i 's/echo params/sleep 600; &/' "$repo/.hodei.yaml"
  push fix
  poll
  expect "a push to a pull request" "pending #1: running" "$(status_of "$commit" pull_request)"

  gitea_api "/repos/team/$repo/pulls/1" --request PATCH --json '{"state": "closed"}' > /dev/null
  poll
  expect "a closed pull request" "error #1: cancelled: the pull request was closed" "$(status_of "$commit" pull_request)"
  expect "the run of its branch" "pending fix: running" "$(status_of "$commit")"
  hodei pipeline cancel "$(runs_of "$commit" --label branch=fix)" > /dev/null

  # Only main is built, and every pull request, whose changes do not include the later ones of main.
  in_repo reset --quiet --hard "$main"
  touch "$repo/later"
  push main
  put_bridge "team/$repo" pulls=all branches=main
  settle
  expect_in "a pull request from an unselected branch" " changed=fix " "$(report_of "$unselected" --label pull=2)"
  expect "its push" "" "$(status_of "$unselected")"
  for number in 3 4; do expect "runs of #$number" "" "$(hodei pipeline list --label "pull=$number" -o quiet)"; done
  expect "the API requests of an idle poll" 1 "$(requests_of_poll)"
}

# The page's pipeline tests a pull request against PostgreSQL. Only the database's image has `psql`, so the test runs in that too.
test_database() {
  local repo=database
  create_repo
  put_bridge "team/$repo" pulls=true
  manual_block automate/forge 5 | sed -e "s/^defaults: {/&pool: $pool, /" -e 's|^    run: ./test|&\n    image: "postgres:17"|' \
    -e 's/\[push, /[/' > "$repo/.hodei.yaml"
  postgres_test_script | install /dev/stdin "$repo/test"
  push main

  mkdir "$repo/src"
  touch "$repo/src/feature"
  push feature
  open_pull feature
  settle
  expect "a pull request with a database" "success #1: succeeded" "$(status_of "$commit" pull_request)"
  expect "its query" 42 "$(as ci job logs test)"
  expect_in "the database's log" "ready to accept connections" "$(as ci job logs test --service db)"

  sed -i 's/, env: {POSTGRES_PASSWORD: test}//' "$repo/.hodei.yaml"
  push feature
  settle
  expect "a database that does not start" "failure #1: failed: test" "$(status_of "$commit" pull_request)"
  expect_in "the reason" "the service db exited with code 1: error: POSTGRES_PASSWORD is not set" "$(as ci job get test)"
  wait_for "the removal of the databases" has_no_services
}
has_no_services() { [[ -z $(docker ps --all --quiet --filter label=hodei.service) ]]; }

test_requests() {
  local repo=requests manual cron unselected elsewhere foreign
  create_repo
  put_bridge "team/$repo" branches=main
  write_reporter 'push, cron'
  push other
  push main '[skip ci]'
  follow 6 -e "s|team/cjson|team/$repo|" -e "s/@daily/'$leap_day'/" -e 's/pipeline run/pipeline submit -o quiet/' > requested
  manual=$(head -n 1 requested)
  cron=$(hodei schedule run nightly -o quiet)
  unselected=$(request_build other)
  elsewhere=$(request_build main --param repo=team/cjson)

  # Another user runs a template that has no team.
  hodei enroll "$servers" --identity "$identities/bob" --token "$(hodei token create --role user --name bob -o quiet)" > /dev/null
  hodei template remove builds > /dev/null 2>&1
  hodei template put builds -f deploy/forge/request.yaml > /dev/null
  foreign=$(as bob pipeline submit --template builds --param ref=main --param event=cron -o quiet)
  hodei template remove builds > /dev/null 2>&1
  hodei template put builds -f deploy/forge/request.yaml --team dev > /dev/null

  settle
  expect "a nightly build" "success main: succeeded" "$(status_of "$commit" cron)"
  expect_in "its parameters" "params=cron,main,, " "$(report_of "$commit" --label event=cron)"
  expect "its runs" 1 "$(runs_of "$commit" --label event=cron | wc -l)"
  expect "its request" Succeeded "$(state_of "$cron")"
  expect_like "an unlisted event" "error main: rejected: params.event*" "$(status_of "$commit" manual)"
  expect "its request" Failed "$(state_of "$manual")"
  expect_in "an unselected branch" "ref: expected a branch or tag" "$(hodei pipeline get "$unselected" -o json)"
  expect_in "another repository" "repo: expected one of team/$repo" "$(hodei pipeline get "$elsewhere" -o json)"
  expect "another user's request" Active "$(state_of "$foreign")"
}
