//! Findings about workers that decline jobs which other workers can run.

use std::collections::BTreeMap;

use hodei_proto::v1::Finding;
use hodei_state::{State, ids::JobId};

use super::{Severity::Warning, finding};

/// Reports each connected worker in `defects`, which maps a worker's id to a job that it could not start. All users can
/// read findings, so the message names only the job, and not its directory, account or program.
pub fn examine(state: &State, defects: BTreeMap<String, JobId>) -> Vec<Finding> {
    let findings = defects.into_iter().filter_map(|(id, job)| {
        let host = &state.worker(id.parse().ok()?).filter(|worker| worker.gateway.is_some())?.hostname;
        let message = format!(
            "worker {id} ({host}) declines jobs that other workers can run: it lacks the working directory, the account or the \
             program of job {job}"
        );
        Some(finding("worker_declines", Warning, format!("worker/{id}"), message, &format!("hodei-node job get {job}")))
    });
    findings.collect()
}
