//! `ListHoldings`: who holds how much of the space for logs and files.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
};

use hodei_proto::v1::{Holding, JobHolding, ListHoldingsResponse};
use hodei_scheduler::Holdings;
use hodei_state::{
    State,
    ids::{Caller, JobId, UserId},
};

use crate::api::Call;

const LARGEST_JOBS: usize = 3;

/// Reads all ended jobs and all bundles. Blocking.
pub fn list(state: &State, call: Call, over_share: &BTreeSet<UserId>) -> ListHoldingsResponse {
    let mut users = BTreeMap::<UserId, (Holding, BTreeMap<JobId, u64>)>::new();
    for item in Holdings::of(state, state.stamp()).items {
        let Some(owner) = item.owner else { continue };
        let (holding, jobs) = users.entry(owner).or_default();
        holding.bytes += item.bytes;
        holding.kept_bytes += if item.is_kept { item.bytes } else { 0 };
        if let Some(job) = item.job {
            *jobs.entry(job).or_default() += item.bytes;
        }
    }

    let describe_job = |(job, bytes): (JobId, u64)| JobHolding {
        id: job.to_string(),
        name: state.spec(job).and_then(|spec| spec.name).unwrap_or_default(),
        bytes,
    };
    let mut holdings = Vec::new();
    for (user, (holding, jobs)) in users {
        let mut jobs: Vec<_> = jobs.into_iter().filter(|(job, _)| state.may_read_job(call.viewer(), *job)).collect();
        jobs.sort_by_key(|(_, bytes)| Reverse(*bytes));

        let largest_jobs = jobs.into_iter().take(LARGEST_JOBS).map(describe_job).collect();
        let is_over_share = over_share.contains(&user);
        holdings.push(Holding { user: state.display_name(Caller::User(user)), is_over_share, largest_jobs, ..holding });
    }

    holdings.sort_by_key(|holding| Reverse(holding.bytes));
    ListHoldingsResponse { holdings }
}
