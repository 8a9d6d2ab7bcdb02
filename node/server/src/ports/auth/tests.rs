//! Walks the whole service list with each kind of identity, and with none, through the layer itself.

use std::{collections::BTreeSet, fmt::Write as _};

use hodei_client::pki::subject::Subject;
use hodei_state::ids::{Role, UserId, WorkerId};
use prost::Message as _;
use prost_types::FileDescriptorSet;
use tonic::Code;

use super::*;
use crate::{operations::Access, ports::anonymous::ConnectionActivity};

const OURS: ClusterId = ClusterId(1);

struct Known {
    caller_status: CallerStatus,
    quorum: bool,
}

impl Registry for Known {
    fn is_key_replaced(&self, _: [u8; 32]) -> bool {
        false
    }

    fn view_losses(&self, _: Caller) -> u64 {
        0
    }

    fn cluster(&self) -> ClusterId {
        OURS
    }

    fn caller_status(&self, _: Caller) -> CallerStatus {
        self.caller_status
    }

    fn has_key(&self, _: Caller, _: [u8; 32]) -> bool {
        true
    }

    fn vouches_for(&self, _: &Chain) -> bool {
        false
    }

    fn servers(&self) -> String {
        "a:1,b:1".to_owned()
    }

    async fn refresh(&self, by: Instant) -> Result<(), Status> {
        if self.quorum { Ok(()) } else { Err(error::no_quorum(format!("alone for {:?}", by - Instant::now()))) }
    }

    async fn authenticate(&self, _: &str, _: Instant) -> Result<KeyIdentity, Status> {
        Err(error::unauthenticated("there are no keys"))
    }

    fn check_key(&self, _: KeyId) -> Result<(), Status> {
        Ok(())
    }
}

fn certified(cluster: ClusterId, caller: Caller) -> CertifiedIdentity {
    let dates = Validity { role: hodei_client::pki::subject::role(caller), not_before: 0, not_after: i64::MAX };
    CertifiedIdentity { subject: Subject { cluster, caller }, key: [0; 32], dates }
}

/// Sends a request through the layer; the service behind it answers with who it saw.
async fn send(known: Known, path: &str, shown: Option<CertifiedIdentity>) -> Result<Option<Caller>, Status> {
    let inner = tower::service_fn(|request: http::Request<Body>| async move {
        let mut response = http::Response::new(Body::empty());
        response.extensions_mut().insert(request.extensions().get::<Peer>().copied());
        Ok::<_, !>(response)
    });
    let mut request = http::Request::new(Body::empty());
    *request.uri_mut() = path.parse().unwrap();
    request.headers_mut().insert("grpc-timeout", "3S".parse().unwrap());
    request.headers_mut().insert("content-type", "application/grpc".parse().unwrap());
    request.extensions_mut().insert(ConnInfo {
        certified: shown,
        chain: [].into(),
        remote_ip: None,
        activity: ConnectionActivity::default(),
    });
    // A caller cannot bring its own.
    request.extensions_mut().insert(Peer { caller: Caller::Node(99), key: [9; 32] });
    let response =
        AuthLayer::new(Arc::new(known), Origins::default(), Log::new().0).layer(inner).call(request).await.unwrap();
    match Status::from_header_map(response.headers()) {
        Some(status) => Err(status),
        None => Ok(response.extensions().get::<Option<Peer>>().unwrap().map(|peer| peer.caller)),
    }
}

fn access(path: &str) -> Option<Access> {
    operations::find_rpc(path).map(|operation| operation.access)
}

fn good() -> Known {
    Known { caller_status: CallerStatus::Active, quorum: true }
}

const CALLERS: [Caller; 4] =
    [Caller::Node(2), Caller::Agent(WorkerId(3)), Caller::User(UserId(4)), Caller::Admin(UserId(5))];

/// All RPCs that this node serves: ours by the descriptor set, and those of health and reflection.
fn every_path() -> Vec<String> {
    let mut paths = Vec::new();
    for set in [
        hodei_proto::DESCRIPTOR_SET,
        tonic_health::pb::FILE_DESCRIPTOR_SET,
        tonic_reflection::pb::v1::FILE_DESCRIPTOR_SET,
        tonic_reflection::pb::v1alpha::FILE_DESCRIPTOR_SET,
    ] {
        for file in FileDescriptorSet::decode(set).unwrap().file {
            for service in &file.service {
                for method in &service.method {
                    paths.push(format!("/{}.{}/{}", file.package(), service.name(), method.name()));
                }
            }
        }
    }
    paths
}

/// Reviewed by people: an RPC that is added, or a permission that changes, shows here.
const EXPECTED: &str = "\
/hodei.v1.ClusterService/Enroll: node agent user admin nobody
/hodei.v1.ClusterService/Replace: node
/hodei.v1.ClusterService/Status: node user admin
/hodei.v1.ClusterService/Members: user admin
/hodei.v1.ClusterService/Remove: admin
/hodei.v1.ClusterService/TransferLeader: admin
/hodei.v1.ClusterService/CreateToken: admin
/hodei.v1.ClusterService/ListTokens: admin
/hodei.v1.ClusterService/RevokeToken: admin
/hodei.v1.ClusterService/Renew: agent user admin
/hodei.v1.ClusterService/ListUsers: node admin
/hodei.v1.ClusterService/RevokeUser: admin
/hodei.v1.ClusterService/RenameUser: admin
/hodei.v1.ClusterService/SetAccount: admin
/hodei.v1.ClusterService/SetDefaultTeam: admin
/hodei.v1.ClusterService/SetEmail: admin
/hodei.v1.ClusterService/TransferWork: admin
/hodei.v1.ClusterService/SetRights: admin
/hodei.v1.ClusterService/SetRetention: admin
/hodei.v1.ClusterService/ListHoldings: user admin
/hodei.v1.ClusterService/PutTeam: admin
/hodei.v1.ClusterService/SetTeamMember: admin
/hodei.v1.ClusterService/ListTeams: user admin
/hodei.v1.ClusterService/RemoveTeam: admin
/hodei.v1.ClusterService/FinalizeUpgrade: admin
/hodei.v1.ClusterService/BackUp: admin
/hodei.v1.ClusterService/ListBackups: admin
/hodei.v1.ClusterService/ListFindings: user admin
/hodei.v1.ClusterService/GetNodeReport: admin
/hodei.v1.ClusterService/TestAlerts: admin
/hodei.v1.ClusterService/DeliverTestAlert: node
/hodei.v1.SecretService/PutSecret: admin
/hodei.v1.SecretService/PutRestrictedSecret: admin
/hodei.v1.SecretService/SetSecretUsers: admin
/hodei.v1.SecretService/LinkSecret: admin
/hodei.v1.SecretService/FetchLinkedSecret: node
/hodei.v1.SecretService/ListSecrets: admin
/hodei.v1.SecretService/RemoveSecret: admin
/hodei.v1.SecretService/ListSecretUses: admin
/hodei.v1.SecretsKeyService/RotateSecretsKey: admin
/hodei.v1.SecretsKeyService/GetSecretsKey: admin
/hodei.v1.AuditService/ReadAudit: admin
/hodei.v1.AuditService/ScanAudit: node
/hodei.v1.ProviderManagementService/RegisterProvider: admin
/hodei.v1.ProviderManagementService/ListProviders: user admin
/hodei.v1.ProviderManagementService/GetProviderHealth: user admin
/hodei.v1.ProviderManagementService/UpdateProvider: admin
/hodei.v1.ProviderManagementService/RemoveProvider: admin
/hodei.v1.ProviderManagementService/SetPool: admin
/hodei.v1.ProviderManagementService/ListPools: user admin
/hodei.v1.ProviderManagementService/RemovePool: admin
/hodei.v1.ProviderManagementService/GetServiceLogs: user admin
/hodei.v1.ProviderManagementService/GetWorkerLogs: admin
/hodei.v1.SchedulerService/ScheduleJob: user admin
/hodei.v1.SchedulerService/GetQueueStatus: user admin
/hodei.v1.SchedulerService/GetShares: user admin
/hodei.v1.SchedulerService/GetAvailableWorkers: user admin
/hodei.v1.SchedulerService/GetSchedulingDecision: user admin
/hodei.v1.SchedulerService/GetSchedulerConfig: user admin
/hodei.v1.SchedulerService/SchedulingDecisionStream: user admin
/hodei.v1.SchedulerService/ConfigureScheduler: admin
/hodei.v1.WorkerAgentService/Register: agent
/hodei.v1.WorkerAgentService/WorkerStream: agent
/hodei.v1.WorkerAgentService/UpdateWorkerStatus: agent admin
/hodei.v1.WorkerAgentService/UnregisterWorker: agent admin
/hodei.v1.JobExecutionService/QueueJob: user admin
/hodei.v1.JobExecutionService/QueueJobs: user admin
/hodei.v1.JobExecutionService/SubmitJob: user admin
/hodei.v1.JobExecutionService/SetPriority: user admin
/hodei.v1.JobExecutionService/UpdateJob: user admin
/hodei.v1.JobExecutionService/UpdateProgress: user admin
/hodei.v1.JobExecutionService/StartJob: user admin
/hodei.v1.JobExecutionService/AssignJob: user admin
/hodei.v1.JobExecutionService/CompleteJob: user admin
/hodei.v1.JobExecutionService/FailJob: user admin
/hodei.v1.JobExecutionService/GetJob: user admin
/hodei.v1.JobExecutionService/ListJobs: user admin
/hodei.v1.JobExecutionService/CancelJob: user admin
/hodei.v1.JobExecutionService/RemoveJob: user admin
/hodei.v1.JobExecutionService/AddEntries: user admin
/hodei.v1.JobExecutionService/ListTasks: user admin
/hodei.v1.JobExecutionService/RetryJob: user admin
/hodei.v1.JobExecutionService/WatchJobs: user admin
/hodei.v1.JobExecutionService/ExecutionEventStream: user admin
/hodei.v1.PipelineService/CreatePipeline: user admin
/hodei.v1.PipelineService/ListPipelines: user admin
/hodei.v1.PipelineService/CheckJob: user admin
/hodei.v1.PipelineService/RunPipeline: user admin
/hodei.v1.PipelineService/RetryPipeline: user admin
/hodei.v1.PipelineService/GetPipeline: user admin
/hodei.v1.PipelineService/CancelPipeline: user admin
/hodei.v1.PipelineService/RemovePipeline: user admin
/hodei.v1.PipelineService/SubmitJob: user admin
/hodei.v1.PipelineService/HoldJob: user admin
/hodei.v1.PipelineService/StartJob: user admin
/hodei.v1.PipelineService/StartRestored: user admin
/hodei.v1.KeyService/CreateKey: user admin
/hodei.v1.KeyService/ListKeys: user admin
/hodei.v1.KeyService/RevokeKey: user admin
/hodei.v1.CaService/ListCas: user admin
/hodei.v1.CaService/AddCa: admin
/hodei.v1.CaService/RequestCa: admin
/hodei.v1.CaService/UseCa: admin
/hodei.v1.CaService/RemoveCa: admin
/hodei.v1.LimitService/PutLimit: user admin
/hodei.v1.LimitService/PutResourceLimit: user admin
/hodei.v1.LimitService/ListLimits: user admin
/hodei.v1.LimitService/RemoveLimit: user admin
/hodei.v1.LimitService/GetUsage: user admin
/hodei.v1.ScheduleService/PutSchedule: user admin
/hodei.v1.ScheduleService/ListSchedules: user admin
/hodei.v1.ScheduleService/GetSchedule: user admin
/hodei.v1.ScheduleService/RunSchedule: user admin
/hodei.v1.ScheduleService/PauseSchedule: user admin
/hodei.v1.ScheduleService/RemoveSchedule: user admin
/hodei.v1.ScheduleService/TestSchedule: user admin
/hodei.v1.TemplateService/PutTemplate: user admin
/hodei.v1.TemplateService/ListTemplates: user admin
/hodei.v1.TemplateService/GetTemplate: user admin
/hodei.v1.TemplateService/RemoveTemplate: user admin
/hodei.v1.LogStreamService/SubscribeLogs: user admin
/hodei.v1.LogStreamService/GetLogs: user admin
/hodei.v1.LogStreamService/MergeLogs: user admin
/hodei.v1.FileService/Upload: agent user admin
/hodei.v1.FileService/FindParts: agent user admin
/hodei.v1.FileService/AddParts: agent user admin
/hodei.v1.FileService/ListParts: agent
/hodei.v1.FileService/ListBundles: agent user admin
/hodei.v1.FileService/ListFiles: user admin
/hodei.v1.FileService/ReadBundles: agent user admin
/hodei.v1.FileService/SaveCheckpoint: agent
/hodei.v1.HistoryService/GetJobHistory: user admin
/hodei.v1.HistoryService/GetTimeline: user admin
/hodei.v1.HistoryService/SaveHistory: agent
/hodei.v1.MetricsService/StreamMetrics: user admin
/hodei.v1.MetricsService/GetAggregatedMetrics: user admin
/hodei.v1.MetricsService/GetTimeSeriesMetrics: user admin
/hodei.v1.RaftService/Append: node
/hodei.v1.RaftService/Vote: node
/hodei.v1.RaftService/PreVote: node
/hodei.v1.RaftService/TransferLeader: node
/hodei.v1.RaftService/Snapshot: node
/hodei.v1.RaftService/SnapshotOffset: node
/hodei.v1.RaftService/Forward: node
/hodei.v1.RaftService/ReadIndex: node
/hodei.v1.RaftService/Probe: node
/hodei.v1.PeerService/Hello: node
/hodei.v1.PeerService/Liveness: node
/hodei.v1.PeerService/Explain: node
/hodei.v1.PeerService/QueueStatus: node
/hodei.v1.PeerService/Shares: node
/hodei.v1.PeerService/ExplainForUser: node
/hodei.v1.PeerService/Waits: node
/hodei.v1.PeerService/FindReservation: node
/hodei.v1.PeerService/PullLog: node
/hodei.v1.PeerService/PullSmallLogs: node
/hodei.v1.PeerService/CopyLogs: node
/hodei.v1.PeerService/MeasureLogs: node
/hodei.v1.PeerService/UndeliveredLogs: node
/hodei.v1.PeerService/FlushArchive: node
/hodei.v1.PeerService/CopyBundle: node
/hodei.v1.PeerService/CopySmallBundles: node
/hodei.v1.PeerService/PullBundles: node
/hodei.v1.PeerService/OpenTerminal: node
/hodei.v1.TerminalService/Open: user admin
/hodei.v1.TerminalService/AttachToRound: agent
/hodei.v1.WorkerAgentService/Terminal: agent
/hodei.v1.PeerService/CurrentMetrics: node
/hodei.v1.PeerService/MetricParts: node
/hodei.v1.PeerService/InspectProvider: node
/hodei.v1.PeerService/QueryEngine: node
/grpc.health.v1.Health/Check: node agent user admin
/grpc.health.v1.Health/Watch: node agent user admin
/grpc.reflection.v1.ServerReflection/ServerReflectionInfo: user admin
/grpc.reflection.v1alpha.ServerReflection/ServerReflectionInfo: user admin
";

#[tokio::test]
async fn who_may_call_what() {
    let mut found = String::new();
    for path in every_path() {
        write!(found, "{path}:").unwrap();
        for caller in CALLERS {
            match send(good(), &path, Some(certified(OURS, caller))).await {
                Ok(seen) => {
                    assert!(seen == Some(caller) || access(&path) == Some(Access::Anyone));
                    write!(found, " {}", hodei_client::pki::subject::role(caller)).unwrap();
                }
                Err(status) => assert_eq!(status.code(), Code::PermissionDenied, "{path} {caller}"),
            }
        }
        match send(good(), &path, None).await {
            Ok(seen) => {
                assert_eq!(seen, None);
                found.push_str(" nobody");
            }
            Err(status) => assert_eq!(status.code(), Code::Unauthenticated, "{path}"),
        }
        found.push('\n');
    }
    let sorted = |text: &str| text.lines().map(str::to_owned).collect::<BTreeSet<_>>();
    assert_eq!(sorted(&found), sorted(EXPECTED));
}

#[test]
fn the_table_names_nothing_that_does_not_exist() {
    let paths = every_path();
    for (path, _) in operations::rpcs() {
        assert!(paths.iter().any(|known| known == path), "{path}");
    }
}

#[tokio::test]
async fn identities_that_are_not_ours_or_not_any_more() {
    let judged = |access| !matches!(access, Some(Access::Anyone | Access::AnyNode));
    for path in every_path().iter().filter(|path| judged(access(path))) {
        let peers = matches!(access(path), Some(Access::Peers | Access::Members));
        for caller in CALLERS.into_iter().filter(|caller| match access(path) {
            Some(Access::Roles(roles)) => roles.contains(&hodei_client::pki::subject::role(*caller)),
            _ => matches!(caller, Caller::Node(_)),
        }) {
            let ours = certified(OURS, caller);
            let refused = |known, shown| async move { send(known, path, Some(shown)).await.unwrap_err().code() };
            assert_eq!(refused(good(), certified(ClusterId(2), caller)).await, Code::Unauthenticated);
            let expired =
                send(good(), path, Some(CertifiedIdentity { dates: Validity { not_after: 1, ..ours.dates }, ..ours }))
                    .await;
            match caller {
                Caller::Node(_) | Caller::Agent(_) => assert_eq!(expired.unwrap(), Some(caller)),
                Caller::User(_) | Caller::Admin(_) => {
                    assert_eq!(expired.unwrap_err().code(), Code::Unauthenticated);
                }
            }
            let revoked = Known { caller_status: CallerStatus::Revoked, quorum: true };
            assert_eq!(refused(revoked, ours).await, Code::Unauthenticated);

            // Who is removed, but still has a vote, takes part in Raft and in nothing else.
            let leaving = send(Known { caller_status: CallerStatus::Leaving, quorum: true }, path, Some(ours)).await;
            match access(path) {
                Some(Access::Members) => assert_eq!(leaving.unwrap(), Some(caller)),
                _ => assert_eq!(leaving.unwrap_err().code(), Code::Unauthenticated, "{path}"),
            }

            // Only a peer may be somebody that this node has not heard of yet.
            for (quorum, code) in [(true, Code::Unauthenticated), (false, Code::Unavailable)] {
                let answer = send(Known { caller_status: CallerStatus::Unknown, quorum }, path, Some(ours)).await;
                if peers {
                    assert_eq!(answer.unwrap(), Some(caller));
                } else {
                    assert_eq!(answer.unwrap_err().code(), code, "{path}");
                }
            }
        }
    }
}

#[test]
fn an_open_stream_takes_nothing_more_from_who_may_nothing_more() {
    let user = Caller::User(UserId(4));
    let shown = certified(OURS, user);
    let code = |known: Known, shown| {
        let (peer, CertifiedIdentity { dates, .. }) = (Peer { caller: user, key: [0; 32] }, shown);
        let allowed = AuthorizedCaller {
            peer,
            key: None,
            dates: Some(dates),
            scope: Scope::widest(user),
            trust_basis: None,
            view_losses: None,
            ends_without_quorum: false,
        };
        check_still_allowed(&known, allowed).map_err(|status| error::detail(&status).unwrap().code)
    };
    assert_eq!(code(good(), shown), Ok(()));
    let expired = CertifiedIdentity { dates: Validity { not_after: 1, ..shown.dates }, ..shown };
    assert_eq!(code(good(), expired), Err(error::code::EXPIRED.to_owned()));
    let revoked = Known { caller_status: CallerStatus::Revoked, quorum: true };
    assert_eq!(code(revoked, shown), Err(error::code::REVOKED.to_owned()));
}

#[tokio::test(start_paused = true)]
async fn who_is_not_known_here_is_answered_in_time() {
    let path = "/hodei.v1.ClusterService/Members";
    let user = certified(OURS, Caller::User(UserId(4)));
    let answer =
        send(Known { caller_status: CallerStatus::Unknown, quorum: false }, path, Some(user)).await.unwrap_err();
    // Less than the three seconds that the caller waits, of which some go by on the way back.
    assert!(answer.message().contains("alone for 2.7s"), "{}", answer.message());
}

#[tokio::test]
async fn a_node_that_was_removed_may_still_ask_to_be_replaced() {
    let node = Caller::Node(2);
    let path = "/hodei.v1.ClusterService/Replace";
    let revoked = || Known { caller_status: CallerStatus::Revoked, quorum: true };
    assert_eq!(send(revoked(), path, Some(certified(OURS, node))).await.unwrap(), Some(node));
    let foreign = send(revoked(), path, Some(certified(ClusterId(2), node))).await;
    assert_eq!(foreign.unwrap_err().code(), Code::Unauthenticated);
    let ours = certified(OURS, node);
    let expired = CertifiedIdentity { dates: Validity { not_after: 1, ..ours.dates }, ..ours };
    assert_eq!(send(revoked(), path, Some(expired)).await.unwrap(), Some(node));
}

#[tokio::test]
async fn what_is_not_in_the_table_does_not_exist() {
    let shown = certified(OURS, CALLERS[3]);
    for path in ["/hodei.v1.ClusterService/Format", "/hodei.v1.ClusterService/Enroll/"] {
        assert_eq!(send(good(), path, Some(shown)).await.unwrap_err().code(), Code::Unimplemented);
    }
}

#[tokio::test]
async fn a_refusal_says_what_one_may_not_do_and_which_role_may() {
    let user = certified(OURS, Caller::User(UserId(4)));
    let for_admins = |access: &Access| matches!(access, Access::Roles(roles) if roles.contains(&Role::Admin) && !roles.contains(&Role::User));
    let mut paths =
        operations::rpcs().filter(|(_, operation)| for_admins(&operation.access)).map(|(path, _)| path).peekable();
    assert!(paths.peek().is_some());
    for path in paths {
        let refused = send(good(), path, Some(user)).await.unwrap_err();
        let said = refused.message();
        assert!(
            said.starts_with("role user may not ") && said.contains("requires role") && said.contains("admin"),
            "{said}"
        );
        assert!(!said.contains("hodei.v1"), "{said}: name its action in the table");
    }
}
