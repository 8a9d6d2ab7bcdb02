#!/usr/bin/env bash
# Runs the commands of the users' pages in a terminal, and compares their output with what the pages show. manual/page.py says how
# to write a page. Needs root, to give the workers their host names.
#
# Each page gets an empty directory and a new cluster, in which the reader is the administrator ana. The workers gpu1 and gpu2 each
# offer 8 cores, 32 GiB and 2 GPUs, and have the label zone=a or zone=b.
#
# usage: cluster-tests/system/docs/manual.sh [PAGE…]     PAGE: a name such as run-jobs/jobs, or the path of a Markdown file; default: all
# UPDATE_GOLDENFILES=1: writes each output that differs into the page.
# shellcheck disable=SC2016
. "$(dirname "$0")/../harness.sh"

readonly pages=(run-jobs/{jobs,gpus,arrays,files,long-jobs,manage-jobs,job-files,python} automate/pipelines share/scheduling reference/command-line)
readonly runner=$repository/cluster-tests/system/docs/manual/run.py

need_root "to give the workers their host names"
need_all jq:jq make:make git:git unshare:util-linux
need_programs
need_venv "$target/manual-test" cluster-tests/system/docs/manual/requirements.txt
PATH=$target/manual-test/bin:$PATH

# A page that is wrong in one of these ways must fail.
check_the_runner() {
  local block
  for block in '$ echo 1\n2' '$ echo 1' '$ true\n1' '$ false' '$ true # exits 1' '$ seq 3\n1\n…\n2' '$ echo 5s\n5 GiB'; do
    printf '```console\n%b\n```\n' "$block" > "$work/wrong.md"
    expect_in "the page '$block'" "wrong.md:2:" "$(UPDATE_GOLDENFILES='' python3 -B "$runner" "$work/wrong.md" 2>&1 && echo passed)"
  done
}

start_worker() {
  launcher=(unshare --uts sh -c 'hostname "$0"; exec "$@"' "$1")
  start_agent "$1" --capacity 8 --cpus 8 --memory-mb 32768 --gpus 2 --label "zone=$2"
  launcher=()
  wait_for "the worker $1" has_worker "$1"
}
has_worker() { [[ $(hodei worker list) == *"$1"* ]]; }

run_page() {
  local page=$1
  [[ $page == *.md ]] || page=docs/$page.md
  [[ -f $page ]] || die "there is no page $page"
  page=$(realpath "$page")
  say "==> ${page#"$repository"/}"
  use_home
  start_cluster
  # The workers sample this machine's load at different times, which must not decide between them.
  hodei scheduler set --load 0 > /dev/null
  start_worker gpu1 a
  start_worker gpu2 b
  mkdir -p "$work/ana/project"
  HOME=$work/ana hodei-node enroll "$servers" --token "$(hodei token create --role admin --name ana --output quiet)" &> "$work/enroll.log"
  cd "$work/ana/project"
  show_logs=no
  HOME=$work/ana PYTHONPATH=$repository/node/python PYTHONDONTWRITEBYTECODE=1 python3 "$runner" "$page"
}

if (($# == 1)); then
  run_page "$1"
  exit
fi
(($# > 0)) || set -- "${pages[@]}"
check_the_runner
failed=()
for page; do "$suite_file" "$page" || failed+=("$page"); done
((${#failed[@]} == 0)) || die "these pages have failed: ${failed[*]}"
