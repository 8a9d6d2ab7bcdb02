# shellcheck shell=bash disable=SC2154
# Slurm's commands inside a batch job, other than `srun` and `scontrol`. output.sh has their rule.

hodei_node() {
  hodei_program=$(PATH=$hodei_path type -P hodei-node) || hodei_refuse "hodei-node is not in the PATH on $SLURMD_NODENAME"
  PATH=$hodei_path exec "$hodei_program" "$@"
}
# Returns only if the script survives SIGTERM.
hodei_cancel() { hodei_end cancelled && sleep 2; }
hodei_others=${*//$SLURM_JOB_ID/}

case ${0##*/} in
  sbatch) hodei_node sbatch "$@" ;;
  # After a refusal that concerns other jobs, a script would wait for ever, or take them for ended. So its job ends at once.
  scancel)
    hodei_ends=false
    [[ " $* " =~ ^(\ +([0-9]+(_[0-9]+)?|-[Qv]|--quiet|--verbose))*\ +$ ]] || (hodei_refuse "$*") || { hodei_cancel; exit 1; }
    [[ $* == *[0-9]* ]] || hodei_fail "expected a job id"
    for hodei_job in $(tr -c '0-9_' ' ' <<< "$*"); do
      if hodei_is_own "$hodei_job" || [[ $hodei_job == "$SLURM_ARRAY_JOB_ID" ]]; then hodei_ends=true; fi
      ! hodei_is_own "$hodei_job" || [[ $hodei_job == "$SLURM_ARRAY_JOB_ID" ]] || continue
      [[ $hodei_job != *_* ]] || hodei_job="${hodei_job/_/[}]"
      hodei_answer=$(hodei_node job cancel "$hodei_job" --reason "scancel in job $SLURM_JOB_ID" 2>&1) ||
        [[ $hodei_answer == *'already ended'* ]] || (hodei_refuse "$hodei_job: $hodei_answer") || hodei_ends=true
    done
    "$hodei_ends" || exit 0
    echo "scancel: job $SLURM_JOB_ID is cancelled" >&2
    hodei_cancel
    ;;
  squeue | sacct | sstat | seff)
    if [[ $hodei_others != "$*" && ! $hodei_others =~ [0-9]{8} ]]; then
      # A job's own statistics in a file are a log, too.
      [[ ${0##*/} == squeue || ! -f /dev/stdout ]] || hodei_ignore "$*"
      hodei_query "$*"
    fi
    # The exit code of `squeue -j` is an answer.
    (if [[ ${0##*/} == squeue && $* =~ [0-9]{8} ]]; then hodei_refuse "$*"; else hodei_query "$*"; fi) || { hodei_cancel; exit 1; }
    ;;
  sinfo | sprio | sshare | sreport | sdiag) hodei_query "$*" ;;
  sacctmgr) if [[ " $* " =~ \ (show|list)\  ]]; then hodei_query "$*"; else hodei_refuse "$*"; fi ;;
  sbcast)
    hodei_flags=()
    while [[ $1 =~ ^(-[fpv]+|--force|--preserve)$ ]]; do hodei_flags+=("$1") && shift; done
    [[ $# == 2 && $1 != -* && $2 != -* ]] || hodei_refuse "$*"
    [[ ! -e $2 || ${hodei_flags[*]} == *f* ]] || hodei_fail "$2 exists"
    [[ $1 -ef $2 ]] || cp -fT --preserve=mode,timestamps -- "$1" "$2"
    ;;
  *) hodei_refuse "$*" ;;
esac
