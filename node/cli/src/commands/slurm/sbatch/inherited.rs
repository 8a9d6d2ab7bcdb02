//! What a job inherits from its submitter besides ordinary variables.

use hodei_slurm::batch::Batch;

use super::{
    options::Settings,
    request::{Exports, Submitter},
};
use crate::commands::job::submission::here::{Variables, matches_any};

/// The `SLURM_*` variables that describe a job, a step or a real Slurm cluster. A new job gets its own, or none.
const JOB_VARIABLES: &str = "JOB* ARRAY_* STEP* SUBMIT_* SRUN_* LAUNCH_* TOPOLOGY_* PTY_* HET_* PMI* CLUSTER_NAME CONF \
    NODE* NNODES NPROCS NTASKS* TASKS_PER_NODE TASK_PID PROCID LOCALID GTIDS RESTART_COUNT PRIO_PROCESS CPUS_* CPU_BIND_* \
    GPUS* MEM_PER_* TRES_* THREADS_PER_CORE TIMELIMIT TMPDIR UMASK WORKING_CLUSTER";
/// Inside a job, these variables repeat that job's options. Elsewhere, they are the user's defaults.
const OPTION_VARIABLES: &str = "SLURM_DISTRIBUTION SLURM_GPU_BIND SLURM_OPEN_MODE SLURM_OVERCOMMIT SRUN_CPUS_PER_TASK";
/// Further names of credentials. They are sent only if `--export` names them.
const CREDENTIAL_VARIABLES: &str = "*TOKEN* *SECRET* *_KEY *JWT* *PASS*";

#[derive(Debug)]
pub struct Inherited {
    /// The user's own `SLURM*` and `SRUN_*` variables. As in Slurm, they arrive even with `--export=NONE`.
    pub variables: Variables,
    exported: Vec<String>,
    tmpdir: Option<String>,
    soft_limits: Vec<u64>,
}

impl Inherited {
    pub fn new(settings: &Settings, submitter: &Submitter, exports: &Exports) -> Self {
        let inherits_tmpdir = !exports.logs_in && exports.names().all(|name| name != "TMPDIR");
        Self {
            variables: users_slurm_variables(submitter.variables.clone()),
            exported: if exports.logs_in { exports.names().cloned().collect() } else { Vec::new() },
            tmpdir: submitter.variables.get("TMPDIR").filter(|_| inherits_tmpdir).cloned(),
            soft_limits: if settings.has("propagate") { Vec::new() } else { submitter.soft_limits.clone() },
        }
    }

    /// A batch job that has nothing but the inherited settings.
    pub fn batch(&self) -> Batch {
        Batch {
            exported: self.exported.clone(),
            tmpdir: self.tmpdir.clone(),
            soft_limits: self.soft_limits.clone(),
            ..Batch::default()
        }
    }
}

/// Keeps the `SLURM*` and `SRUN_*` variables that the user has set.
pub fn users_slurm_variables(mut variables: Variables) -> Variables {
    let is_inside_job = variables.contains_key("SLURM_JOB_ID");
    if is_inside_job {
        variables.retain(|name, _| !matches_any(OPTION_VARIABLES, name));
    }
    variables.retain(|name, _| is_users_slurm_variable(name));
    variables
}

fn is_users_slurm_variable(name: &str) -> bool {
    let describes_job = name.strip_prefix("SLURM_").is_some_and(|rest| matches_any(JOB_VARIABLES, rest));
    let is_secret = matches_any(CREDENTIAL_VARIABLES, name);
    matches_any("SLURM* SRUN_*", name) && !name.starts_with("SLURMD_") && !describes_job && !is_secret
}
