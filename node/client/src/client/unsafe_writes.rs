//! The requests that are safe to repeat only for a limited time ([`hodei_state::request`]).

use hodei_proto::{Rpc as _, v1};

/// The RPCs that only a pinned name keeps from acting on a newer object.
pub const PINNED_WRITES: &[&str] = &[v1::CancelJobRequest::PATH, v1::CancelPipelineRequest::PATH];

/// The RPCs that lead to an unsafe command.
pub const UNSAFE_WRITES: &[&str] = &[
    v1::AddCaRequest::PATH,
    v1::AssignJobRequest::PATH,
    v1::CompleteJobRequest::PATH,
    v1::ConfigureSchedulerRequest::PATH,
    v1::CreateTokenRequest::PATH,
    v1::FailJobRequest::PATH,
    v1::HoldJobRequest::PATH,
    v1::LinkSecretRequest::PATH,
    v1::PauseScheduleRequest::PATH,
    v1::PutLimitRequest::PATH,
    v1::PutResourceLimitRequest::PATH,
    v1::PutRestrictedSecretRequest::PATH,
    v1::PutScheduleRequest::PATH,
    v1::PutSecretRequest::PATH,
    v1::PutTeamRequest::PATH,
    v1::PutTemplateRequest::PATH,
    v1::RegisterProviderRequest::PATH,
    v1::RemoveCaRequest::PATH,
    v1::RemoveLimitRequest::PATH,
    v1::RemovePoolRequest::PATH,
    v1::RemoveProviderRequest::PATH,
    v1::RemoveScheduleRequest::PATH,
    v1::RemoveSecretRequest::PATH,
    v1::RemoveTeamRequest::PATH,
    v1::RemoveTemplateRequest::PATH,
    v1::RenameUserRequest::PATH,
    v1::RequestCaRequest::PATH,
    v1::SetAccountRequest::PATH,
    v1::SetDefaultTeamRequest::PATH,
    v1::SetEmailRequest::PATH,
    v1::SetPoolRequest::PATH,
    v1::SetPriorityRequest::PATH,
    v1::SetRetentionRequest::PATH,
    v1::SetRightsRequest::PATH,
    v1::SetSecretUsersRequest::PATH,
    v1::SetTeamMemberRequest::PATH,
    v1::StartJobRequest::PATH,
    v1::TransferWorkRequest::PATH,
    v1::UpdateJobRequest::PATH,
    v1::UpdateProgressRequest::PATH,
    v1::UpdateProviderRequest::PATH,
    v1::UpdateWorkerStatusRequest::PATH,
    v1::UseCaRequest::PATH,
];
