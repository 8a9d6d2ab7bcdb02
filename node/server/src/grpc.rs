//! gRPC: a thin layer that unpacks requests for the handlers in [`crate::api`] and packs their answers.
//!
//! [`crate::ports`] has checked before that the caller may make the request. A request's deadline comes from its
//! `grpc-timeout` ([`deadline`]).

use std::{future::ready, pin::Pin};

use futures::TryFutureExt as _;
use hodei_proto::MAX_MESSAGE_BYTES;
use hodei_proto::{
    DESCRIPTOR_SET,
    v1::{
        audit_service_server::{AuditService, AuditServiceServer},
        ca_service_server::{CaService, CaServiceServer},
        cluster_service_server::{ClusterService, ClusterServiceServer},
        file_service_server::{FileService, FileServiceServer},
        history_service_server::{HistoryService, HistoryServiceServer},
        job_execution_service_server::{JobExecutionService, JobExecutionServiceServer},
        key_service_server::{KeyService, KeyServiceServer},
        limit_service_server::{LimitService, LimitServiceServer},
        log_stream_service_server::{LogStreamService, LogStreamServiceServer},
        metrics_service_server::{MetricsService, MetricsServiceServer},
        peer_service_server::{PeerService, PeerServiceServer},
        pipeline_service_server::{PipelineService, PipelineServiceServer},
        provider_management_service_server::{ProviderManagementService, ProviderManagementServiceServer},
        raft_service_server::RaftServiceServer,
        schedule_service_server::{ScheduleService, ScheduleServiceServer},
        scheduler_service_server::{SchedulerService, SchedulerServiceServer},
        secret_service_server::{SecretService, SecretServiceServer},
        secrets_key_service_server::{SecretsKeyService, SecretsKeyServiceServer},
        template_service_server::{TemplateService, TemplateServiceServer},
        terminal_service_server::{TerminalService, TerminalServiceServer},
        worker_agent_service_server::{WorkerAgentService, WorkerAgentServiceServer},
        *,
    },
};
use hodei_raft::Handle;
use tokio::time::Instant;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{
    Request, Response, Status, Streaming,
    codec::CompressionEncoding::Gzip,
    service::{Routes, RoutesBuilder},
};
use tonic_health::pb::health_server::HealthServer;

use crate::{
    api::request::claim::Fingerprint,
    api::{
        AccessCheck, Call, Services,
        cluster::Cluster,
        fleet::{providers::Providers, workers::Workers},
        jobs::Jobs,
        metrics::Metrics,
        peer::Peer,
        request::deadline,
        scheduling::{limits::Limits, scheduler::Scheduler},
        security::{audit::Audit, cas::Cas, keys::Keys, secrets::Secrets, secrets_key::SecretsKeys},
        storage::{files::Files, logs::Logs},
        submit::Submissions,
        terminals::Terminals,
        workflows::{pipelines::Pipelines, schedules::Schedules, templates::Templates},
    },
    operations::DrainsOnShutdown,
    ports::{
        auth::{self, chain},
        health,
    },
};

/// All gRPC services of a node: those of `services`, Raft's, health and reflection.
pub fn routes(services: &Services, raft: &Handle, unready: health::ReadinessCheck) -> Routes {
    let Services { cluster, files, jobs, keys, limits, logs, metrics, pipelines, peer, providers, .. } = services;
    let Services { schedules, scheduler, secrets, templates, terminals, workers, .. } = services;
    let raft = RaftServiceServer::new(raft.service());

    let mut routes = Routes::builder();
    routes.add_service(ClusterServiceServer::from_arc(cluster.clone()).accept_compressed(Gzip));
    routes.add_service(PeerServiceServer::new(peer.clone()).max_decoding_message_size(MAX_MESSAGE_BYTES));
    routes.add_service(raft.max_decoding_message_size(MAX_MESSAGE_BYTES).max_encoding_message_size(MAX_MESSAGE_BYTES));
    routes.add_service(FileServiceServer::new(files.clone()).accept_compressed(Gzip));
    routes.add_service(JobExecutionServiceServer::new(jobs.clone()).accept_compressed(Gzip));
    routes.add_service(HistoryServiceServer::new(jobs.clone()).accept_compressed(Gzip));
    routes.add_service(PipelineServiceServer::new(pipelines.clone()).accept_compressed(Gzip));
    routes.add_service(KeyServiceServer::new(keys.clone()).accept_compressed(Gzip));
    routes.add_service(CaServiceServer::new(services.cas.clone()).accept_compressed(Gzip));
    routes.add_service(LimitServiceServer::new(limits.clone()).accept_compressed(Gzip));
    routes.add_service(LogStreamServiceServer::new(logs.clone()).accept_compressed(Gzip));
    routes.add_service(MetricsServiceServer::new(metrics.clone()).accept_compressed(Gzip));
    routes.add_service(SecretServiceServer::new(secrets.clone()).accept_compressed(Gzip));
    routes.add_service(SecretsKeyServiceServer::new(services.secrets_keys.clone()).accept_compressed(Gzip));
    routes.add_service(AuditServiceServer::new(services.audit.clone()).accept_compressed(Gzip));
    routes.add_service(ProviderManagementServiceServer::new(providers.clone()).accept_compressed(Gzip));
    routes.add_service(ScheduleServiceServer::new(schedules.clone()).accept_compressed(Gzip));
    routes.add_service(SchedulerServiceServer::new(scheduler.clone()).accept_compressed(Gzip));
    routes.add_service(TemplateServiceServer::new(templates.clone()).accept_compressed(Gzip));
    routes.add_service(TerminalServiceServer::new(terminals.clone()));
    // A heartbeat lists every attempt of its worker, so it can be large.
    routes.add_service(WorkerAgentServiceServer::new(workers.clone()).max_decoding_message_size(MAX_MESSAGE_BYTES));

    routes.add_service(HealthServer::new(health::Service::new(unready)).accept_compressed(Gzip));
    add_reflection(&mut routes);
    routes.routes()
}

/// Adds gRPC reflection, with which generic clients list the services.
fn add_reflection(routes: &mut RoutesBuilder) {
    let builder = || {
        tonic_reflection::server::Builder::configure()
            .register_encoded_file_descriptor_set(DESCRIPTOR_SET)
            .register_encoded_file_descriptor_set(tonic_health::pb::FILE_DESCRIPTOR_SET)
    };
    let v1 = builder().build_v1();
    let v1alpha = builder().build_v1alpha();
    routes.add_service(v1.expect("the descriptor set was generated with this binary"));
    routes.add_service(v1alpha.expect("the descriptor set was generated with this binary"));
}

fn call<T>(request: &Request<T>) -> Result<Call, Status> {
    Call::new(auth::peer(request)?.caller, deadline::of(request)).with_request_id(request.metadata().as_ref())
}

/// Gives the call of a request with an id the fingerprint of its message.
fn unary_call<T: prost::Message>(rpc: &str, request: &Request<T>) -> Result<Call, Status> {
    let call = call(request)?;
    let fingerprint = call.request_id().map(|_| Fingerprint::new(rpc, &request.get_ref().encode_to_vec()));
    Ok(Call { fingerprint, ..call })
}

/// SHA-256 of the key of the client's certificate.
fn key<T>(request: &Request<T>) -> Result<[u8; 32], Status> {
    Ok(auth::peer(request)?.key)
}

/// Lets a streaming handler recheck the caller's rights for each further request.
fn rights<T>(request: &Request<T>) -> Result<AccessCheck, Status> {
    auth::rights(request)
}

/// Extracts a request's deadline without its caller, for an RPC that needs no certificate.
fn deadline_only<T>(request: &Request<T>) -> Result<Instant, Status> {
    Ok(deadline::of(request))
}

/// The return type of tonic's service methods.
type ResponseFuture<'a, T> = Pin<Box<dyn Future<Output = Result<Response<T>, Status>> + Send + 'a>>;

/// Applies an extractor to the request of an RPC without streams.
macro_rules! extract {
    (call, $rpc:ident, $request:expr) => {
        unary_call(stringify!($rpc), $request)
    };
    ($extractor:ident, $rpc:ident, $request:expr) => {
        $extractor($request)
    };
}

/// Implements a service: each RPC calls the handler of the same name. It avoids wrapping the handler's future in an
/// `async` block, which would store the request and that future twice.
///
/// RPCs have three forms, which must appear in this order. `extractors` are functions such as [`call`] that take the
/// handler's first arguments from the request, and `Name` is tonic's associated type for the response stream.
///
/// - `rpc(extractors; Request) -> Response;` has a single response.
/// - `[Name] rpc(extractors; Request) -> Item;` streams from a channel that the handler returns.
/// - `{Name = Type} rpc(extractors; Request);` returns the handler's own stream type, marked with [`DrainsOnShutdown`].
macro_rules! serve {
    ($service:ident for $handlers:ident {
        $($rpc:ident($($extractor:ident),+; $message:ty) -> $answer:ty;)*
        $([$stream:ident] $streaming:ident($($stream_extractor:ident),+; $request:ty) -> $item:ty;)*
        $({$custom_stream:ident = $type:ty} $custom_rpc:ident($($custom_extractor:ident),+; $requests:ty);)*
    }) => {
        impl $service for $handlers {
            $(fn $rpc<'s, 'a>(&'s self, request: Request<$message>) -> ResponseFuture<'a, $answer>
            where
                's: 'a,
            {
                fn answer(handlers: &$handlers, request: Request<$message>) -> ResponseFuture<'_, $answer> {
                    let begin = || Ok($handlers::$rpc(handlers, $(extract!($extractor, $rpc, &request)?),+, request.into_inner()));
                    match begin() {
                        Ok(answer) => Box::pin(answer.map_ok(Response::new)),
                        Err(status) => Box::pin(ready(Err(status))),
                    }
                }
                answer(self, request)
            })*
            $(type $stream = ReceiverStream<Result<$item, Status>>;

            fn $streaming<'s, 'a>(&'s self, request: Request<$request>) -> ResponseFuture<'a, Self::$stream>
            where
                's: 'a,
            {
                fn answer(handlers: &$handlers, request: Request<$request>) -> ResponseFuture<'_, ReceiverStream<Result<$item, Status>>> {
                    let begin = || Ok($handlers::$streaming(handlers, $($stream_extractor(&request)?),+, request.into_inner()));
                    match begin() {
                        Ok(answers) => Box::pin(answers.map_ok(|answers| Response::new(ReceiverStream::new(answers)))),
                        Err(status) => Box::pin(ready(Err(status))),
                    }
                }
                answer(self, request)
            })*
            $(type $custom_stream = $type;

            fn $custom_rpc<'s, 'a>(&'s self, request: Request<$requests>) -> ResponseFuture<'a, Self::$custom_stream>
            where
                's: 'a,
            {
                fn answer(handlers: &$handlers, request: Request<$requests>) -> Result<Response<$type>, Status> {
                    let mut response = Response::new($handlers::$custom_rpc(handlers, $($custom_extractor(&request)?),+, request.into_inner()));
                    response.extensions_mut().insert(DrainsOnShutdown);
                    Ok(response)
                }
                Box::pin(ready(answer(self, request)))
            })*
        }
    };
}

serve! {
    ClusterService for Cluster {
        enroll(deadline_only; EnrollRequest) -> EnrollResponse;
        replace(call; ReplaceRequest) -> EnrollResponse;
        status(call; StatusRequest) -> StatusResponse;
        members(call; MembersRequest) -> MembersResponse;
        remove(call; RemoveRequest) -> RemoveResponse;
        transfer_leader(call; TransferLeaderRequest) -> TransferLeaderResponse;
        create_token(call; CreateTokenRequest) -> CreateTokenResponse;
        list_tokens(call; ListTokensRequest) -> ListTokensResponse;
        revoke_token(call; RevokeTokenRequest) -> RevokeTokenResponse;
        renew(call, key, chain; RenewRequest) -> RenewResponse;
        list_users(call; ListUsersRequest) -> ListUsersResponse;
        revoke_user(call; RevokeUserRequest) -> RevokeUserResponse;
        rename_user(call; RenameUserRequest) -> RenameUserResponse;
        set_account(call; SetAccountRequest) -> SetAccountResponse;
        set_default_team(call; SetDefaultTeamRequest) -> SetDefaultTeamResponse;
        set_email(call; SetEmailRequest) -> SetEmailResponse;
        transfer_work(call; TransferWorkRequest) -> TransferWorkResponse;
        set_rights(call; SetRightsRequest) -> SetRightsResponse;
        set_retention(call; SetRetentionRequest) -> Retention;
        list_holdings(call; ListHoldingsRequest) -> ListHoldingsResponse;
        put_team(call; PutTeamRequest) -> PutTeamResponse;
        set_team_member(call; SetTeamMemberRequest) -> PutTeamResponse;
        list_teams(call; ListTeamsRequest) -> ListTeamsResponse;
        remove_team(call; RemoveTeamRequest) -> RemoveTeamResponse;
        finalize_upgrade(call; FinalizeUpgradeRequest) -> FinalizeUpgradeResponse;
        back_up(call; BackUpRequest) -> BackUpResponse;
        list_backups(call; ListBackupsRequest) -> ListBackupsResponse;
        list_findings(call; ListFindingsRequest) -> ListFindingsResponse;
        get_node_report(call; GetNodeReportRequest) -> GetNodeReportResponse;
        test_alerts(call; TestAlertsRequest) -> TestAlertsResponse;
        deliver_test_alert(call; DeliverTestAlertRequest) -> AlertDelivery;
    }
}

serve! {
    JobExecutionService for Jobs {
        queue_job(call; QueueJobRequest) -> QueueJobResponse;
        submit_job(call; JobSubmission) -> QueueJobResponse;
        set_priority(call; SetPriorityRequest) -> SetPriorityResponse;
        update_job(call; UpdateJobRequest) -> UpdateJobResponse;
        update_progress(call; UpdateProgressRequest) -> UpdateJobResponse;
        start_job(call; StartJobRequest) -> StartJobResponse;
        assign_job(call; AssignJobRequest) -> AssignJobResponse;
        complete_job(call; CompleteJobRequest) -> MarkJobResponse;
        fail_job(call; FailJobRequest) -> MarkJobResponse;
        get_job(call; GetJobRequest) -> GetJobResponse;
        list_jobs(call; ListJobsRequest) -> ListJobsResponse;
        list_tasks(call; ListTasksRequest) -> ListTasksResponse;
        add_entries(call; AddEntriesRequest) -> AddEntriesResponse;
        cancel_job(call; CancelJobRequest) -> CancelJobResponse;
        remove_job(call; RemoveJobRequest) -> RemoveJobResponse;
        retry_job(call; RetryJobRequest) -> RetryJobResponse;
        [ExecutionEventStreamStream]
        execution_event_stream(call; ExecutionEventStreamRequest) -> ExecutionEventStreamResponse;
        [WatchJobsStream] watch_jobs(call; WatchJobsRequest) -> WatchJobsResponse;
        {QueueJobsStream = Submissions<Streaming<QueueJobsRequest>>}
        queue_jobs(call, rights; Streaming<QueueJobsRequest>);
    }
}

serve! {
    HistoryService for Jobs {
        get_job_history(call; GetJobHistoryRequest) -> GetJobHistoryResponse;
        get_timeline(call; GetTimelineRequest) -> GetTimelineResponse;
        save_history(call; SaveHistoryRequest) -> SaveHistoryResponse;
    }
}

serve! {
    PipelineService for Pipelines {
        create_pipeline(call; CreatePipelineRequest) -> CreatePipelineResponse;
        list_pipelines(call; ListPipelinesRequest) -> ListPipelinesResponse;
        get_pipeline(call; GetPipelineRequest) -> GetPipelineResponse;
        cancel_pipeline(call; CancelPipelineRequest) -> CancelPipelineResponse;
        remove_pipeline(call; RemovePipelineRequest) -> RemovePipelineResponse;
        check_job(call; CheckJobRequest) -> CheckJobResponse;
        run_pipeline(call; RunPipelineRequest) -> RunPipelineResponse;
        retry_pipeline(call; RetryPipelineRequest) -> RunPipelineResponse;
        submit_job(call; SubmitJobRequest) -> QueueJobResponse;
        hold_job(call; HoldJobRequest) -> HoldJobResponse;
        start_job(call; StartJobRequest) -> StartJobResponse;
        start_restored(call; StartRestoredRequest) -> StartRestoredResponse;
    }
}

serve! {
    KeyService for Keys {
        create_key(call; CreateKeyRequest) -> CreateKeyResponse;
        list_keys(call; ListKeysRequest) -> ListKeysResponse;
        revoke_key(call; RevokeKeyRequest) -> RevokeKeyResponse;
    }
}

serve! {
    CaService for Cas {
        list_cas(call; ListCasRequest) -> ListCasResponse;
        add_ca(call; AddCaRequest) -> AddCaResponse;
        request_ca(call; RequestCaRequest) -> RequestCaResponse;
        use_ca(call; UseCaRequest) -> UseCaResponse;
        remove_ca(call; RemoveCaRequest) -> RemoveCaResponse;
    }
}

serve! {
    LimitService for Limits {
        put_limit(call; PutLimitRequest) -> PutLimitResponse;
        put_resource_limit(call; PutResourceLimitRequest) -> PutLimitResponse;
        list_limits(call; ListLimitsRequest) -> ListLimitsResponse;
        remove_limit(call; RemoveLimitRequest) -> RemoveLimitResponse;
        get_usage(call; GetUsageRequest) -> GetUsageResponse;
    }
}

serve! {
    ScheduleService for Schedules {
        put_schedule(call; PutScheduleRequest) -> GetScheduleResponse;
        list_schedules(call; ListSchedulesRequest) -> ListSchedulesResponse;
        get_schedule(call; GetScheduleRequest) -> GetScheduleResponse;
        run_schedule(call; RunScheduleRequest) -> RunScheduleResponse;
        pause_schedule(call; PauseScheduleRequest) -> GetScheduleResponse;
        remove_schedule(call; RemoveScheduleRequest) -> RemoveScheduleResponse;
        test_schedule(call; TestScheduleRequest) -> TestScheduleResponse;
    }
}

serve! {
    TemplateService for Templates {
        put_template(call; PutTemplateRequest) -> PutTemplateResponse;
        list_templates(call; ListTemplatesRequest) -> ListTemplatesResponse;
        get_template(call; GetTemplateRequest) -> GetTemplateResponse;
        remove_template(call; RemoveTemplateRequest) -> RemoveTemplateResponse;
    }
}

serve! {
    TerminalService for Terminals {
        [OpenStream] open(call; Streaming<TerminalInput>) -> TerminalOutput;
        [AttachToRoundStream] attach_to_round(call; Streaming<TerminalInput>) -> TerminalOutput;
    }
}

serve! {
    LogStreamService for Logs {
        get_logs(call; GetLogsRequest) -> GetLogsResponse;
        [SubscribeLogsStream] subscribe_logs(call; SubscribeLogsRequest) -> LogEvent;
        [MergeLogsStream] merge_logs(call; MergeLogsRequest) -> MergedLog;
    }
}

serve! {
    FileService for Files {
        save_checkpoint(call; SaveCheckpointRequest) -> SaveCheckpointResponse;
        find_parts(call; FindPartsRequest) -> FindPartsResponse;
        add_parts(call; AddPartsRequest) -> AddPartsResponse;
        list_parts(call; ListPartsRequest) -> ListPartsResponse;
        [UploadStream] upload(call; Streaming<UploadRequest>) -> UploadResponse;
        [ListBundlesStream] list_bundles(call; ListBundlesRequest) -> ListBundlesResponse;
        [ListFilesStream] list_files(call; ListFilesRequest) -> ListFilesResponse;
        [ReadBundlesStream] read_bundles(call; ReadBundlesRequest) -> ReadBundlesResponse;
    }
}

serve! {
    MetricsService for Metrics {
        get_aggregated_metrics(call; GetAggregatedMetricsRequest) -> GetAggregatedMetricsResponse;
        get_time_series_metrics(call; GetTimeSeriesMetricsRequest) -> GetTimeSeriesMetricsResponse;
        [StreamMetricsStream] stream_metrics(call; StreamMetricsRequest) -> StreamMetricsResponse;
    }
}

serve! {
    SchedulerService for Scheduler {
        schedule_job(call; ScheduleJobRequest) -> ScheduleJobResponse;
        get_shares(call; GetSharesRequest) -> GetSharesResponse;
        get_queue_status(call; GetQueueStatusRequest) -> GetQueueStatusResponse;
        get_available_workers(call; GetAvailableWorkersRequest) -> GetAvailableWorkersResponse;
        get_scheduling_decision(call; GetSchedulingDecisionRequest) -> GetSchedulingDecisionResponse;
        get_scheduler_config(call; GetSchedulerConfigRequest) -> GetSchedulerConfigResponse;
        configure_scheduler(call; ConfigureSchedulerRequest) -> ConfigureSchedulerResponse;
        [SchedulingDecisionStreamStream]
        scheduling_decision_stream(call; GetSchedulingDecisionRequest) -> GetSchedulingDecisionResponse;
    }
}

serve! {
    ProviderManagementService for Providers {
        register_provider(call; RegisterProviderRequest) -> RegisterProviderResponse;
        list_providers(call; ListProvidersRequest) -> ListProvidersResponse;
        get_provider_health(call; GetProviderHealthRequest) -> GetProviderHealthResponse;
        update_provider(call; UpdateProviderRequest) -> UpdateProviderResponse;
        remove_provider(call; RemoveProviderRequest) -> RemoveProviderResponse;
        set_pool(call; SetPoolRequest) -> SetPoolResponse;
        list_pools(call; ListPoolsRequest) -> ListPoolsResponse;
        remove_pool(call; RemovePoolRequest) -> RemovePoolResponse;
        get_worker_logs(call; GetWorkerLogsRequest) -> GetWorkerLogsResponse;
        get_service_logs(call; GetServiceLogsRequest) -> GetServiceLogsResponse;
    }
}

serve! {
    SecretService for Secrets {
        put_secret(call; PutSecretRequest) -> PutSecretResponse;
        put_restricted_secret(call; PutRestrictedSecretRequest) -> PutSecretResponse;
        set_secret_users(call; SetSecretUsersRequest) -> SetSecretUsersResponse;
        link_secret(call; LinkSecretRequest) -> LinkSecretResponse;
        fetch_linked_secret(call; FetchLinkedSecretRequest) -> FetchLinkedSecretResponse;
        list_secrets(call; ListSecretsRequest) -> ListSecretsResponse;
        remove_secret(call; RemoveSecretRequest) -> RemoveSecretResponse;
        list_secret_uses(call; ListSecretUsesRequest) -> ListSecretUsesResponse;
    }
}

serve! {
    WorkerAgentService for Workers {
        register(call; RegisterRequest) -> RegisterResponse;
        update_worker_status(call; UpdateWorkerStatusRequest) -> UpdateWorkerStatusResponse;
        unregister_worker(call; UnregisterWorkerRequest) -> UnregisterWorkerResponse;
        [WorkerStreamStream] worker_stream(call; Streaming<WorkerMessage>) -> NodeMessage;
        [TerminalStream] terminal(call; Streaming<TerminalOutput>) -> TerminalInput;
    }
}

serve! {
    PeerService for Peer {
        hello(call; HelloRequest) -> HelloResponse;
        explain(call; GetSchedulingDecisionRequest) -> GetSchedulingDecisionResponse;
        find_reservation(call; FindReservationRequest) -> FindReservationResponse;
        explain_for_user(call; ExplainForUserRequest) -> GetSchedulingDecisionResponse;
        shares(call; GetSharesRequest) -> GetSharesResponse;
        queue_status(call; GetQueueStatusRequest) -> GetQueueStatusResponse;
        waits(call; WaitsRequest) -> WaitsResponse;
        current_metrics(call; StreamMetricsRequest) -> StreamMetricsResponse;
        metric_parts(call; GetTimeSeriesMetricsRequest) -> MetricPartsResponse;
        inspect_provider(call; GetProviderHealthRequest) -> RegisterProviderResponse;
        query_engine(call; QueryEngineRequest) -> QueryEngineResponse;
        pull_small_logs(call; PullSmallLogsRequest) -> PullSmallLogsResponse;
        measure_logs(call; MeasureLogsRequest) -> MeasureLogsResponse;
        undelivered_logs(call; UndeliveredLogsRequest) -> UndeliveredLogsResponse;
        flush_archive(call; FlushArchiveRequest) -> FlushArchiveResponse;
        copy_small_bundles(call; CopySmallBundlesRequest) -> CopySmallBundlesResponse;
        pull_bundles(call; ReadBundlesRequest) -> PullBundlesResponse;
        [CopyBundleStream] copy_bundle(call; Streaming<UploadRequest>) -> UploadResponse;
        [LivenessStream] liveness(call; Streaming<LivenessRequest>) -> LivenessResponse;
        [PullLogStream] pull_log(call; PullLogRequest) -> PullLogResponse;
        [OpenTerminalStream] open_terminal(call; Streaming<TerminalInput>) -> TerminalOutput;
        [CopyLogsStream] copy_logs(call; Streaming<CopyLogsRequest>) -> CopyLogsResponse;
    }
}

serve! {
    SecretsKeyService for SecretsKeys {
        rotate_secrets_key(call; RotateSecretsKeyRequest) -> SecretsKeyStatus;
        get_secrets_key(call; GetSecretsKeyRequest) -> SecretsKeyStatus;
    }
}

serve! {
    AuditService for Audit {
        read_audit(call; ReadAuditRequest) -> ReadAuditResponse;
        scan_audit(call; ScanAuditRequest) -> ScanAuditResponse;
    }
}
