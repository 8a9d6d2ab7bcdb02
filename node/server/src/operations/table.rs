//! Every operation of a node: its RPC, its HTTP routes, who may call it, and what it reveals. Calls that are not
//! listed here are refused.

use hodei_state::ids::Role;

use super::{
    Access::{self, AnyNode, Anyone, Members, Peers, Roles},
    Disclosure::{self, Content, Public, Summary},
    Operation, Route,
};

const ALL: Access = Roles(&[Role::Node, Role::Agent, Role::User, Role::Admin]);
const AGENTS: Access = Roles(&[Role::Agent]);
const AGENTS_AND_USERS: Access = Roles(&[Role::Agent, Role::User, Role::Admin]);
const USERS: Access = Roles(&[Role::User, Role::Admin]);
const AGENTS_AND_ADMINS: Access = Roles(&[Role::Agent, Role::Admin]);
const ADMINS: Access = Roles(&[Role::Admin]);
const NODES_AND_USERS: Access = Roles(&[Role::Node, Role::User, Role::Admin]);
const NODES_AND_ADMINS: Access = Roles(&[Role::Node, Role::Admin]);

#[rustfmt::skip]
pub const OPERATIONS: &[Operation] = &[
    write("/hodei.v1.ClusterService/Enroll", Anyone),
    internal("/hodei.v1.ClusterService/Replace", AnyNode),
    read("/hodei.v1.ClusterService/Status", NODES_AND_USERS, Summary).at(&[route("GET", "/cluster")]),
    read("/hodei.v1.ClusterService/Members", USERS, Public),
    write("/hodei.v1.ClusterService/Remove", ADMINS).to("remove nodes"),
    write("/hodei.v1.ClusterService/TransferLeader", ADMINS).to("transfer leadership"),
    write("/hodei.v1.ClusterService/CreateToken", ADMINS).to("create tokens")
        .at(&[short("POST", "/workers/register"), route("POST", "/users/{id}/tokens")]),
    read("/hodei.v1.ClusterService/ListTokens", ADMINS, Public).to("list tokens"),
    write("/hodei.v1.ClusterService/RevokeToken", ADMINS).to("revoke tokens"),
    write("/hodei.v1.ClusterService/Renew", AGENTS_AND_USERS),
    read("/hodei.v1.ClusterService/ListUsers", NODES_AND_ADMINS, Public).to("list users").at(&[route("GET", "/users")]),
    write("/hodei.v1.ClusterService/RevokeUser", ADMINS).to("revoke users"),
    write("/hodei.v1.ClusterService/RenameUser", ADMINS).to("rename users").at(&[route("PATCH", "/users/{id}")]),
    write("/hodei.v1.ClusterService/SetRights", ADMINS).to("change the cluster's rights").at(&[route("PATCH", "/cluster")]),
    write("/hodei.v1.ClusterService/SetRetention", ADMINS).to("change the retention").at(&[route("PATCH", "/cluster/retention")]),
    read("/hodei.v1.ClusterService/ListHoldings", USERS, Summary),
    write("/hodei.v1.ClusterService/SetAccount", ADMINS).to("set the accounts of users").at(&[route("PUT", "/users/{id}/account")]),
    write("/hodei.v1.ClusterService/SetDefaultTeam", ADMINS).to("set the default teams of users").at(&[route("PUT", "/users/{id}/team")]),
    write("/hodei.v1.ClusterService/SetEmail", ADMINS).to("set the email addresses of users").at(&[route("PUT", "/users/{id}/email")]),
    write("/hodei.v1.ClusterService/TransferWork", ADMINS).to("transfer the work of users").at(&[route("POST", "/users/{id}/transfer")]),
    write("/hodei.v1.ClusterService/PutTeam", ADMINS).to("change teams").at(&[route("PUT", "/teams/{name}")]),
    write("/hodei.v1.ClusterService/SetTeamMember", ADMINS).to("change teams")
        .at(&[route("PUT", "/teams/{name}/members/{user}"), route("DELETE", "/teams/{name}/members/{user}")]),
    read("/hodei.v1.ClusterService/ListTeams", USERS, Public).at(&[route("GET", "/teams")]),
    write("/hodei.v1.ClusterService/RemoveTeam", ADMINS).to("remove teams").at(&[route("DELETE", "/teams/{name}")]),
    write("/hodei.v1.ClusterService/FinalizeUpgrade", ADMINS).to("finalize upgrades"),
    write("/hodei.v1.ClusterService/BackUp", ADMINS).to("create backups"),
    read("/hodei.v1.ClusterService/ListBackups", ADMINS, Public).to("list backups"),
    read("/hodei.v1.ClusterService/ListFindings", USERS, Summary),
    read("/hodei.v1.ClusterService/GetNodeReport", ADMINS, Public).to("see the settings and the log of a node"),
    write("/hodei.v1.ClusterService/TestAlerts", ADMINS).to("send test alerts").at(&[route("POST", "/cluster/test-alert")]),
    internal("/hodei.v1.ClusterService/DeliverTestAlert", Peers),
    read("/hodei.v1.CaService/ListCas", USERS, Public).at(&[route("GET", "/cas")]),
    write("/hodei.v1.CaService/AddCa", ADMINS).to("add CAs").at(&[route("POST", "/cas")]),
    write("/hodei.v1.CaService/RequestCa", ADMINS).to("add CAs").at(&[route("POST", "/cas/request")]),
    write("/hodei.v1.CaService/UseCa", ADMINS).to("rotate the CA").at(&[route("POST", "/cas/{number}/use")]),
    write("/hodei.v1.CaService/RemoveCa", ADMINS).to("remove CAs").at(&[route("DELETE", "/cas/{number}")]),
    write("/hodei.v1.SecretService/PutSecret", ADMINS).to("set secrets"),
    write("/hodei.v1.SecretService/PutRestrictedSecret", ADMINS).to("set secrets"),
    write("/hodei.v1.SecretService/SetSecretUsers", ADMINS).to("change the users of secrets").at(&[route("POST", "/secrets/users")]),
    write("/hodei.v1.SecretService/LinkSecret", ADMINS).to("link secrets").at(&[route("POST", "/secrets/links")]),
    internal("/hodei.v1.SecretService/FetchLinkedSecret", Roles(&[Role::Node])),
    read("/hodei.v1.SecretService/ListSecrets", ADMINS, Public).to("list secrets").at(&[route("GET", "/secrets")]),
    write("/hodei.v1.SecretService/RemoveSecret", ADMINS).to("remove secrets"),
    read("/hodei.v1.SecretService/ListSecretUses", ADMINS, Public).to("list the uses of secrets"),
    write("/hodei.v1.SecretsKeyService/RotateSecretsKey", ADMINS).to("rotate the secrets key").at(&[route("POST", "/secrets-key/rotate")]),
    read("/hodei.v1.SecretsKeyService/GetSecretsKey", ADMINS, Public).to("see the state of the secrets key").at(&[route("GET", "/secrets-key")]),
    read("/hodei.v1.AuditService/ReadAudit", ADMINS, Public).to("read the audit log").at(&[route("GET", "/audit")]),
    internal("/hodei.v1.AuditService/ScanAudit", Peers),
    write("/hodei.v1.ProviderManagementService/RegisterProvider", ADMINS).to("add providers").at(&[route("PUT", "/providers/{name}")]),
    read("/hodei.v1.ProviderManagementService/ListProviders", USERS, Summary).at(&[route("GET", "/providers")]),
    read("/hodei.v1.ProviderManagementService/GetProviderHealth", USERS, Summary).at(&[route("GET", "/providers/{name}")]),
    write("/hodei.v1.ProviderManagementService/UpdateProvider", ADMINS).to("change providers").at(&[route("PATCH", "/providers/{name}")]),
    write("/hodei.v1.ProviderManagementService/RemoveProvider", ADMINS).to("remove providers").at(&[route("DELETE", "/providers/{name}")]),
    write("/hodei.v1.ProviderManagementService/SetPool", ADMINS).to("change pools").at(&[route("PUT", "/pools/{name}")]),
    read("/hodei.v1.ProviderManagementService/ListPools", USERS, Public).at(&[route("GET", "/pools")]),
    write("/hodei.v1.ProviderManagementService/RemovePool", ADMINS).to("remove pools").at(&[route("DELETE", "/pools/{name}")]),
    read("/hodei.v1.ProviderManagementService/GetServiceLogs", USERS, Content).at(&[route("GET", "/jobs/{id}/services/{name}/logs")]),
    read("/hodei.v1.ProviderManagementService/GetWorkerLogs", ADMINS, Public).to("read the output of agents")
        .at(&[route("GET", "/workers/{id}/logs")]),
    write("/hodei.v1.SchedulerService/ScheduleJob", USERS),
    read("/hodei.v1.SchedulerService/GetQueueStatus", USERS, Summary).at(&[route("GET", "/queue")]),
    read("/hodei.v1.SchedulerService/GetShares", USERS, Summary).at(&[route("GET", "/scheduler/shares")]),
    read("/hodei.v1.SchedulerService/GetAvailableWorkers", USERS, Public).at(&[route("GET", "/workers"), route("GET", "/workers/{id}")]),
    read("/hodei.v1.SchedulerService/GetSchedulingDecision", USERS, Summary).at(&[route("GET", "/jobs/{id}/explain")]),
    read("/hodei.v1.SchedulerService/SchedulingDecisionStream", USERS, Summary),
    read("/hodei.v1.SchedulerService/GetSchedulerConfig", USERS, Public).at(&[route("GET", "/scheduler")]),
    write("/hodei.v1.SchedulerService/ConfigureScheduler", ADMINS).to("configure the scheduler").at(&[route("PATCH", "/scheduler")]),
    write("/hodei.v1.JobExecutionService/QueueJob", USERS),
    write("/hodei.v1.JobExecutionService/QueueJobs", USERS).outlasts_quorum(),
    write("/hodei.v1.JobExecutionService/SubmitJob", USERS),
    write("/hodei.v1.JobExecutionService/SetPriority", USERS).at(&[route("POST", "/jobs/{id}/priority")]),
    write("/hodei.v1.JobExecutionService/UpdateJob", USERS).at(&[route("PATCH", "/jobs/{id}")]),
    write("/hodei.v1.JobExecutionService/UpdateProgress", USERS),
    write("/hodei.v1.JobExecutionService/StartJob", USERS),
    write("/hodei.v1.JobExecutionService/AssignJob", USERS).at(&[short("POST", "/assign-job")]),
    write("/hodei.v1.JobExecutionService/CompleteJob", USERS).at(&[route("POST", "/jobs/{id}/complete")]),
    write("/hodei.v1.JobExecutionService/FailJob", USERS).at(&[route("POST", "/jobs/{id}/fail")]),
    read("/hodei.v1.JobExecutionService/GetJob", USERS, Summary).at(&[short("GET", "/jobs/{id}"), short("GET", "/executions/{id}")]),
    read("/hodei.v1.JobExecutionService/ListJobs", USERS, Summary).at(&[short("GET", "/jobs")]),
    read("/hodei.v1.JobExecutionService/ListTasks", USERS, Summary).at(&[route("GET", "/jobs/{id}/tasks")]),
    write("/hodei.v1.JobExecutionService/AddEntries", USERS),
    write("/hodei.v1.JobExecutionService/CancelJob", USERS).at(&[route("POST", "/jobs/{id}/cancel")]),
    write("/hodei.v1.JobExecutionService/RemoveJob", USERS).at(&[route("POST", "/jobs/{id}/remove")]),
    write("/hodei.v1.JobExecutionService/RetryJob", USERS).at(&[route("POST", "/jobs/{id}/retry")]),
    read("/hodei.v1.JobExecutionService/WatchJobs", USERS, Summary).at(&[route("POST", "/jobs/wait")]),
    read("/hodei.v1.JobExecutionService/ExecutionEventStream", USERS, Public).at(&[route("GET", "/events"), route("GET", "/events/stream")]),
    write("/hodei.v1.PipelineService/CreatePipeline", USERS).at(&[short("POST", "/pipelines")]),
    read("/hodei.v1.PipelineService/ListPipelines", USERS, Summary).at(&[short("GET", "/pipelines")]),
    read("/hodei.v1.PipelineService/GetPipeline", USERS, Summary).at(&[short("GET", "/pipelines/{id}"), route("GET", "/pipelines/{id}/jobs")]),
    write("/hodei.v1.PipelineService/CancelPipeline", USERS).at(&[route("POST", "/pipelines/{id}/cancel")]),
    write("/hodei.v1.PipelineService/RemovePipeline", USERS).at(&[route("POST", "/pipelines/{id}/remove")]),
    read("/hodei.v1.PipelineService/CheckJob", USERS, Public),
    write("/hodei.v1.PipelineService/RunPipeline", USERS).at(&[route("POST", "/pipelines/run")]),
    write("/hodei.v1.PipelineService/RetryPipeline", USERS).at(&[route("POST", "/pipelines/{id}/retry")]),
    write("/hodei.v1.PipelineService/SubmitJob", USERS).at(&[short("POST", "/jobs"), short("POST", "/execute")]),
    write("/hodei.v1.PipelineService/HoldJob", USERS),
    write("/hodei.v1.PipelineService/StartJob", USERS).at(&[short("POST", "/jobs/{id}/execute")]),
    write("/hodei.v1.PipelineService/StartRestored", USERS),
    write("/hodei.v1.KeyService/CreateKey", USERS).at(&[route("POST", "/keys")]),
    read("/hodei.v1.KeyService/ListKeys", USERS, Public).at(&[route("GET", "/keys")]),
    write("/hodei.v1.KeyService/RevokeKey", USERS).at(&[route("DELETE", "/keys/{id}")]),
    write("/hodei.v1.LimitService/PutLimit", USERS).at(&[route("PUT", "/limits/{name}")]),
    write("/hodei.v1.LimitService/PutResourceLimit", USERS),
    read("/hodei.v1.LimitService/ListLimits", USERS, Public).at(&[route("GET", "/limits")]),
    write("/hodei.v1.LimitService/RemoveLimit", USERS).at(&[route("DELETE", "/limits/{name}")]),
    read("/hodei.v1.LimitService/GetUsage", USERS, Summary).at(&[route("GET", "/usage")]),
    write("/hodei.v1.ScheduleService/PutSchedule", USERS).at(&[route("PUT", "/schedules/{name}")]),
    read("/hodei.v1.ScheduleService/ListSchedules", USERS, Summary).at(&[route("GET", "/schedules")]),
    read("/hodei.v1.ScheduleService/GetSchedule", USERS, Summary).at(&[route("GET", "/schedules/{name}")]),
    write("/hodei.v1.ScheduleService/RunSchedule", USERS).at(&[route("POST", "/schedules/{name}/run")]),
    write("/hodei.v1.ScheduleService/PauseSchedule", USERS)
        .at(&[route("POST", "/schedules/{name}/pause"), route("POST", "/schedules/{name}/resume")]),
    write("/hodei.v1.ScheduleService/RemoveSchedule", USERS).at(&[route("DELETE", "/schedules/{name}")]),
    read("/hodei.v1.ScheduleService/TestSchedule", USERS, Public).at(&[route("POST", "/schedules/test")]),
    write("/hodei.v1.TemplateService/PutTemplate", USERS).at(&[route("PUT", "/templates/{name}")]),
    read("/hodei.v1.TemplateService/ListTemplates", USERS, Public).at(&[route("GET", "/templates")]),
    read("/hodei.v1.TemplateService/GetTemplate", USERS, Content).at(&[route("GET", "/templates/{name}")]),
    write("/hodei.v1.TemplateService/RemoveTemplate", USERS).at(&[route("DELETE", "/templates/{name}")]),
    read("/hodei.v1.LogStreamService/SubscribeLogs", USERS, Content).outlasts_quorum()
        .at(&[short("GET", "/executions/{id}/logs/stream"), route("GET", "/jobs/{id}/logs/stream")]),
    read("/hodei.v1.LogStreamService/MergeLogs", USERS, Content).at(&[route("GET", "/logs")]),
    read("/hodei.v1.LogStreamService/GetLogs", USERS, Content).outlasts_quorum().at(&[
        short("GET", "/executions/{id}/logs"),
        route("GET", "/executions/{id}/logs/lines"),
        route("GET", "/executions/{id}/logs/search"),
        route("GET", "/executions/{id}/logs/numbers"),
        route("POST", "/executions/{id}/logs/download"),
    ]),
    write("/hodei.v1.FileService/Upload", AGENTS_AND_USERS).outlasts_quorum().at(&[route("POST", "/bundles")]),
    read("/hodei.v1.FileService/FindParts", AGENTS_AND_USERS, Public),
    write("/hodei.v1.FileService/AddParts", AGENTS_AND_USERS),
    internal("/hodei.v1.FileService/ListParts", AGENTS),
    internal("/hodei.v1.FileService/SaveCheckpoint", AGENTS),
    read("/hodei.v1.FileService/ListBundles", AGENTS_AND_USERS, Content).outlasts_quorum(),
    read("/hodei.v1.FileService/ListFiles", USERS, Content).outlasts_quorum().at(&[route("GET", "/jobs/{id}/files"), route("GET", "/pipelines/{id}/files")]),
    read("/hodei.v1.FileService/ReadBundles", AGENTS_AND_USERS, Content).outlasts_quorum().at(&[
        route("GET", "/jobs/{id}/files/download"),
        route("POST", "/jobs/{id}/files/download"),
        route("GET", "/pipelines/{id}/files/download"),
        route("POST", "/pipelines/{id}/files/download"),
    ]),
    read("/hodei.v1.HistoryService/GetJobHistory", USERS, Content).at(&[route("GET", "/jobs/{id}/history")]),
    read("/hodei.v1.HistoryService/GetTimeline", USERS, Summary).at(&[route("GET", "/timeline")]),
    internal("/hodei.v1.HistoryService/SaveHistory", AGENTS),
    read("/hodei.v1.MetricsService/StreamMetrics", USERS, Public).outlasts_quorum().at(&[route("GET", "/metrics/stream")]),
    read("/hodei.v1.MetricsService/GetAggregatedMetrics", USERS, Public).at(&[route("GET", "/metrics/aggregated")]),
    read("/hodei.v1.MetricsService/GetTimeSeriesMetrics", USERS, Public).at(&[route("GET", "/metrics/series")]),
    internal("/hodei.v1.WorkerAgentService/Register", AGENTS),
    internal("/hodei.v1.WorkerAgentService/WorkerStream", AGENTS),
    write("/hodei.v1.WorkerAgentService/UpdateWorkerStatus", AGENTS_AND_ADMINS).to("drain or undrain workers")
        .at(&[
            route("POST", "/workers/{id}/drain"), route("POST", "/workers/{id}/undrain"),
            route("POST", "/workers/{id}/gpus/{gpu}/drain"), route("POST", "/workers/{id}/gpus/{gpu}/undrain"),
        ]),
    write("/hodei.v1.WorkerAgentService/UnregisterWorker", AGENTS_AND_ADMINS).to("remove workers"),
    internal("/hodei.v1.WorkerAgentService/Terminal", AGENTS),
    internal("/hodei.v1.RaftService/Append", Members),
    internal("/hodei.v1.RaftService/Vote", Members),
    internal("/hodei.v1.RaftService/PreVote", Members),
    internal("/hodei.v1.RaftService/TransferLeader", Members),
    internal("/hodei.v1.RaftService/Snapshot", Members),
    internal("/hodei.v1.RaftService/SnapshotOffset", Members),
    internal("/hodei.v1.RaftService/Forward", Peers),
    internal("/hodei.v1.RaftService/ReadIndex", Peers),
    internal("/hodei.v1.RaftService/Probe", Peers),
    internal("/hodei.v1.PeerService/Hello", Members),
    internal("/hodei.v1.PeerService/Liveness", Peers),
    internal("/hodei.v1.PeerService/Explain", Peers),
    internal("/hodei.v1.PeerService/QueueStatus", Peers),
    internal("/hodei.v1.PeerService/Shares", Peers),
    internal("/hodei.v1.PeerService/ExplainForUser", Peers),
    internal("/hodei.v1.PeerService/Waits", Peers),
    internal("/hodei.v1.PeerService/FindReservation", Peers),
    internal("/hodei.v1.PeerService/PullLog", Peers),
    internal("/hodei.v1.PeerService/PullSmallLogs", Peers),
    internal("/hodei.v1.PeerService/CopyLogs", Peers),
    internal("/hodei.v1.PeerService/MeasureLogs", Peers),
    internal("/hodei.v1.PeerService/UndeliveredLogs", Peers),
    internal("/hodei.v1.PeerService/FlushArchive", Peers),
    internal("/hodei.v1.PeerService/CopyBundle", Peers),
    internal("/hodei.v1.PeerService/CopySmallBundles", Peers),
    internal("/hodei.v1.PeerService/PullBundles", Peers),
    internal("/hodei.v1.PeerService/OpenTerminal", Peers),
    internal("/hodei.v1.PeerService/CurrentMetrics", Peers),
    internal("/hodei.v1.PeerService/MetricParts", Peers),
    internal("/hodei.v1.PeerService/InspectProvider", Peers),
    internal("/hodei.v1.PeerService/QueryEngine", Peers),
    write("/hodei.v1.TerminalService/Open", USERS).outlasts_quorum(),
    internal("/hodei.v1.TerminalService/AttachToRound", AGENTS),
    read("/grpc.health.v1.Health/Check", ALL, Public),
    read("/grpc.health.v1.Health/Watch", ALL, Public).outlasts_quorum(),
    read("/grpc.reflection.v1.ServerReflection/ServerReflectionInfo", USERS, Public).outlasts_quorum(),
    read("/grpc.reflection.v1alpha.ServerReflection/ServerReflectionInfo", USERS, Public).outlasts_quorum(),
    Operation { rpc: None, ..read("", USERS, Public) }
        .at(&[route("POST", "/jobs/check"), route("POST", "/pipelines/check"), route("POST", "/pipelines/params"), short("GET", "/metrics"), route("GET", "/openapi.json")]),
];

const fn read(rpc: &'static str, access: Access, disclosure: Disclosure) -> Operation {
    Operation {
        rpc: Some(rpc),
        access,
        disclosure,
        is_audited: false,
        action: None,
        ends_without_quorum: true,
        routes: &[],
    }
}

/// An operation with which a user changes something. Each call is written to the audit log.
const fn write(rpc: &'static str, access: Access) -> Operation {
    Operation { is_audited: true, ..read(rpc, access, Public) }
}

/// A call that only nodes or agents make.
const fn internal(rpc: &'static str, access: Access) -> Operation {
    read(rpc, access, Public)
}

const fn route(method: &'static str, path: &'static str) -> Route {
    Route { method, path, is_short: false }
}

/// A route that also works without the API's path prefix.
const fn short(method: &'static str, path: &'static str) -> Route {
    Route { method, path, is_short: true }
}

impl Operation {
    const fn to(self, action: &'static str) -> Self {
        Self { action: Some(action), ..self }
    }

    /// Keeps an idle stream open without a quorum. This is for streams that have their own timer (a job's log,
    /// submissions, uploads), that cannot resume (terminals), or that need no quorum (downloads, metrics, health).
    const fn outlasts_quorum(self) -> Self {
        Self { ends_without_quorum: false, ..self }
    }

    const fn at(self, routes: &'static [Route]) -> Self {
        Self { routes, ..self }
    }
}
