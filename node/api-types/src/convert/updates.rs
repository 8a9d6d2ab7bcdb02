//! Converts the update of a job, and checks it against the job's body, which the core cannot read.

use hodei_proto::v1::UpdateJobRequest;
use hodei_state::{
    command::UpdateJob,
    ids::JobId,
    spec::{Action, Execution, JobSpec},
    validate,
};

use super::{from_proto::FieldError, gpu_fractions};

/// The command for a request, without a clearance.
///
/// # Errors
/// The request changes nothing, or has an invalid fraction of a GPU.
pub fn update(job: JobId, request: &UpdateJobRequest) -> Result<UpdateJob, FieldError> {
    let UpdateJobRequest {
        job: _,
        timeout_ms,
        priority,
        cpu_millis,
        memory_mb,
        gpu,
        gpu_hundredths,
        max_parallel,
        ref progress,
    } = *request;
    let timeout_ms = timeout_ms.map(|ms| (ms > 0).then_some(ms));
    let gpu_fraction = gpu_fractions::from_wire(gpu_hundredths)?;
    if gpu_fraction.is_some() && gpu != Some(1) {
        return Err(FieldError::new("gpu", "1, because gpu_hundredths is set"));
    }

    let empty = UpdateJob { job, ..UpdateJob::default() };
    let mut update =
        UpdateJob { timeout_ms, priority, cpu_millis, memory_mb, gpu, gpu_fraction, max_parallel, ..empty.clone() };
    if let Some(progress) = progress {
        update.extensions = update.extensions.with(UpdateJob::PROGRESS, progress);
    }
    if update == empty {
        return Err(FieldError::new("update", "a timeout, a priority, resources, max_parallel or progress"));
    }
    Ok(update)
}

/// Whether a request changes nothing that affects where or how the job runs.
pub fn is_only_progress(request: &UpdateJobRequest) -> bool {
    let rest = UpdateJobRequest { job: None, progress: None, ..*request };
    rest == UpdateJobRequest::default()
}

/// Checks that a job's command and variables agree with its updated spec.
///
/// # Errors
/// The body has a copy of a changed value, or sets a variable that Hodei would now set.
pub fn check_execution(update: &UpdateJob, old: &JobSpec, execution: &Execution) -> Result<(), FieldError> {
    let new = update.applied_to(old.clone());
    let is_batch_job = execution.env.get("SLURM_CLUSTER_NAME").is_some_and(|name| name == "hodei");

    // For agents before 0.6, `sbatch` writes the time limit into a wrapper script.
    let is_script = matches!(execution.action, Action::Script { .. });
    let is_wrapped = is_batch_job && is_script && !execution.env.contains_key("HODEI_SLURM_BATCH");
    if is_wrapped && new.timeout_ms != old.timeout_ms {
        return Err(FieldError::new("timeout", "no change, because the batch script was submitted for an older agent"));
    }

    if new.resources == old.resources && update.gpu_fraction.is_none() {
        return Ok(());
    }
    if is_batch_job {
        return Err(FieldError::new("resources", "no change, because the job is a batch script; submit it again"));
    }
    Ok(validate::variables(execution, &new.resources, &new.extras.unwrap_or_default())?)
}
