//! `LimitService`: limits and usage.

use async_recursion::async_recursion as boxed;
use hodei_api_types::{clock, convert::limits, usage};
use hodei_common::blocking::Budget;
use hodei_proto::v1::{
    GetUsageRequest, GetUsageResponse, ListLimitsRequest, ListLimitsResponse, PutLimitRequest, PutLimitResponse,
    PutResourceLimitRequest, RemoveLimitRequest, RemoveLimitResponse,
};
use hodei_raft::Handle;
use hodei_state::{
    State,
    access::OwnedObject,
    command::{Command, RemoveByName},
    extensions::Extensions,
    ids::{UserId, WallTime},
    limit::EACH_USER,
};
use tonic::{Code, Status};

use crate::{
    api::{Call, request::find},
    describe, error,
};

const EXPECTED_USER: &str =
    "user:*, or user:ID with a name or an id from `user list`, or at least four of its last hex digits";

#[derive(Clone)]
pub struct Limits {
    handle: Handle,
}

impl Limits {
    pub fn new(handle: Handle) -> Self {
        Self { handle }
    }

    /// Sets a limit, or changes it.
    ///
    /// # Errors
    /// Bad input, the caller may not limit queues and users, no quorum.
    pub async fn put_limit(&self, call: Call, request: PutLimitRequest) -> Result<PutLimitResponse, Status> {
        self.put_resource_limit(call, PutResourceLimitRequest { limit: Some(request), ..Default::default() }).await
    }

    /// Sets or changes a limit that may include resource quotas.
    ///
    /// # Errors
    /// As [`Self::put_limit`], or the cluster's upgrade is not finalized.
    #[boxed]
    pub async fn put_resource_limit(
        &self,
        call: Call,
        request: PutResourceLimitRequest,
    ) -> Result<PutLimitResponse, Status> {
        let name = request.limit.as_ref().map_or("", |limit| &limit.name);
        let name = self.row_names(call, name).await?.pop().unwrap_or_default();
        let put = limits::put_limit(name.clone(), request, self.handle.inspect(State::feature_level));
        let (_, position) = call.commit(&self.handle, Command::PutLimit(Box::new(put))).await?;

        call.wait_applied(&self.handle, position).await?;
        let limit = self.handle.inspect(|state| state.limit(&name).map(|limit| limits::limit(state, limit)));
        Ok(PutLimitResponse { limit, position: Some(position) })
    }

    /// Lists the limits that were set.
    #[boxed]
    pub async fn list_limits(&self, call: Call, _: ListLimitsRequest) -> Result<ListLimitsResponse, Status> {
        let view = call.view(&self.handle, false).await?;
        let mut limits: Vec<_> = view.state.limits().map(|limit| limits::limit(&view.state, limit)).collect();
        limits.sort_by(|a, b| a.name.cmp(&b.name));
        Ok(ListLimitsResponse { limits, position: Some(describe::position(view.position)) })
    }

    /// Removes a configured limit.
    #[boxed]
    pub async fn remove_limit(&self, call: Call, request: RemoveLimitRequest) -> Result<RemoveLimitResponse, Status> {
        let mut position = None;
        for name in self.row_names(call, &request.name).await? {
            let step = call.for_step(&name);
            let command = Command::RemoveLimit(RemoveByName { name, extensions: Extensions::default() });
            position = Some(step.commit(&self.handle, command).await?.1);
        }
        Ok(RemoveLimitResponse { position })
    }

    /// Sums the usage over a range of days.
    ///
    /// # Errors
    /// Bad input, the cluster's upgrade is not finalized, no quorum.
    #[boxed]
    pub async fn get_usage(&self, call: Call, request: GetUsageRequest) -> Result<GetUsageResponse, Status> {
        let view = call.view(&self.handle, false).await?;
        let now = self
            .handle
            .majority_clock()
            .await
            .unwrap_or_else(|| WallTime(clock::unix_seconds().unsigned_abs() * 1_000));

        let position = Some(describe::position(view.position));
        let report = Budget::Report.run(move || usage::report(&view.state, call.viewer(), &request, now));
        Ok(GetUsageResponse { position, ..report.await.map_err(error::unavailable)?? })
    }

    /// The names under which the state stores a limit. Returns at least one name, and the last is the one in effect.
    ///
    /// A user's limit may be stored under several spellings of the user's id. Existing names are reused, because below
    /// feature level 4 the replicas diverge if a user gets a second limit row.
    async fn row_names(&self, call: Call, name: &str) -> Result<Vec<String>, Status> {
        let Some(typed) = name.strip_prefix("user:").filter(|_| name != EACH_USER) else {
            return Ok(vec![limits::stored_name(name)]);
        };

        let state = call.view(&self.handle, false).await?.state;
        // The permission is the same for every user's limit, so check it with a placeholder id.
        call.check_owner(&state, OwnedObject::Limit(&format!("user:{}", UserId::default())))?;

        let user = match typed.parse() {
            Ok(user) if !state.limits_of_user(user).is_empty() => user,
            _ => find::user(&state, typed, "name").map_err(|status| match status.code() {
                Code::NotFound => error::invalid("name", EXPECTED_USER),
                _ => status,
            })?,
        };

        let names = state.limits_of_user(user);
        Ok(if names.is_empty() { vec![format!("user:{user}")] } else { names })
    }
}
