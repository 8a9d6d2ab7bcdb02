//! `AuditService`: the audit logs of all nodes, merged by time.
//!
//! For each page, every member scans its audit files from the same cursor. The merged page ends at the earliest point
//! at which a member's scan has stopped. The page token holds that point, so any node can serve the next page.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::PathBuf,
    sync::Arc,
    time::Duration,
};

use async_recursion::async_recursion as boxed;
use futures::future::join_all;
use hodei_common::blocking::Budget;
use hodei_proto::{
    MAX_MESSAGE_BYTES,
    v1::{
        ReadAuditRequest, ReadAuditResponse, ScanAuditRequest, ScanAuditResponse, SilentNode,
        audit_service_client::AuditServiceClient,
    },
};
use hodei_raft::{Dialer, Handle};
use hodei_state::{
    SelectError, State,
    ids::{Caller, NodeId},
};
use tokio::time::{Instant, timeout};
use tonic::{Code, Status};

use crate::{
    api::{
        Call,
        request::{find, paging},
        storage::log_census::member_ids,
    },
    audit::scan::{self, Cursor, Excerpt},
    error,
};

const DEFAULT_LIMIT: u32 = 1_000;
const MAX_LIMIT: u32 = 10_000;
/// Maximum length of the filters by object (`on`) and by user (`who`), in bytes.
const MAX_FILTER_BYTES: usize = 1_024;
/// How long to wait for a linearizable read before using the local state. The audit log must not need a quorum.
const QUORUM_TIMEOUT: Duration = Duration::from_secs(1);

#[derive(Clone)]
pub struct Audit {
    handle: Handle,
    dialer: Arc<dyn Dialer>,
    directory: PathBuf,
}

impl Audit {
    /// `directory` holds this node's audit files.
    pub fn new(handle: Handle, dialer: Arc<dyn Dialer>, directory: PathBuf) -> Self {
        Self { handle, dialer, directory }
    }

    /// A page of the lines of all nodes, and the nodes whose lines are missing.
    #[boxed]
    pub async fn read_audit(&self, call: Call, request: ReadAuditRequest) -> Result<ReadAuditResponse, Status> {
        let PageToken { start, skipped } = PageToken::of(&request)?;
        let view = self.handle.read(call.deadline.min(self.handle.deadline(QUORUM_TIMEOUT))).await;
        let state = view.unwrap_or_else(|_| self.handle.view()).state;
        let scan = scan_request(&state, call.caller, &request, start)?;

        let members: BTreeSet<_> = member_ids(&state).into_iter().chain([self.handle.node_id()]).collect();
        let scans = members.into_iter().map(|node| {
            let scan = scan.clone();
            let is_skipped = skipped.contains(&node);
            async move {
                if is_skipped {
                    return (node, Err("it failed on an earlier page".to_owned()));
                }
                (node, self.scan_member(node, call, scan).await)
            }
        });

        let mut page = Excerpt::default();
        let mut silent_nodes = Vec::new();
        for (node, answer) in join_all(scans).await {
            match answer {
                Ok(answer) => page.merge(answer),
                Err(reason) => silent_nodes.push(SilentNode { node, reason }),
            }
        }

        use_current_names(&state, &mut page);
        page.truncate(scan.limit as usize);
        let skipped = silent_nodes.iter().map(|silent| silent.node).collect();
        Ok(ReadAuditResponse {
            lines: page.lines.into_values().collect(),
            next_page_token: page.next.map_or_default(|start| PageToken { start, skipped }.text()),
            silent_nodes,
            removed_nodes: removed_since(&state, request.since_ms),
        })
    }

    /// Scans this node's audit files.
    pub async fn scan_audit(&self, _: Call, request: ScanAuditRequest) -> Result<ScanAuditResponse, Status> {
        let request = ScanAuditRequest { limit: request.limit.clamp(1, MAX_LIMIT), ..request };
        let directory = self.directory.clone();
        let node = self.handle.node_id();
        let excerpt =
            Budget::Search.run(move || scan::scan(&directory, node, &request)).await.map_err(error::unavailable)?;
        excerpt
            .map(Into::into)
            .map_err(|error| error::failed_precondition(format!("cannot read its audit log: {error}")))
    }

    /// The lines of one member, or why they are missing. The member gets half of the time that is left.
    async fn scan_member(
        &self,
        node: NodeId,
        call: Call,
        request: ScanAuditRequest,
    ) -> Result<ScanAuditResponse, String> {
        let scanning = async {
            if node == self.handle.node_id() {
                return self.scan_audit(call, request).await;
            }
            let channel = self.dialer.channel(node).ok_or_else(|| error::unavailable("its address is not known"))?;
            let mut peer = AuditServiceClient::new(channel).max_decoding_message_size(MAX_MESSAGE_BYTES);
            peer.scan_audit(request).await.map(tonic::Response::into_inner)
        };

        let time_left = call.deadline.saturating_duration_since(Instant::now());
        let answer = timeout(time_left / 2, scanning).await.map_err(|_| "it did not answer in time".to_owned())?;
        answer.map_err(|status| match status.code() {
            Code::Unimplemented => "it runs an older release".to_owned(),
            Code::Unavailable | Code::Unknown => format!("it is unreachable ({})", status.message()),
            _ => status.message().to_owned(),
        })
    }
}

/// Where a page starts. Members that failed on an earlier page are skipped, so a hung member delays only one page.
struct PageToken {
    start: Cursor,
    skipped: Vec<NodeId>,
}

impl PageToken {
    fn of(request: &ReadAuditRequest) -> Result<Self, Status> {
        let token = paging::parse_token_with(&request.page_token, Self::parse)?;
        Ok(token.unwrap_or_else(|| Self { start: Cursor::at(request.since_ms), skipped: Vec::new() }))
    }

    fn parse(text: &str) -> Option<Self> {
        let (at_ms, numbers) = text.split_once('.')?;
        let numbers: Vec<u64> = numbers.split('.').map(|number| number.parse().ok()).collect::<Option<_>>()?;
        let (&[node, offset], skipped) = numbers.split_first_chunk::<2>()?;
        Some(Self { start: Cursor { at_ms: at_ms.parse().ok()?, node, offset }, skipped: skipped.to_vec() })
    }

    fn text(&self) -> String {
        let Cursor { at_ms, node, offset } = self.start;
        self.skipped.iter().fold(format!("{at_ms}.{node}.{offset}"), |text, node| format!("{text}.{node}"))
    }
}

fn scan_request(
    state: &State,
    caller: Caller,
    request: &ReadAuditRequest,
    start: Cursor,
) -> Result<ScanAuditRequest, Status> {
    let limit = if request.limit == 0 { DEFAULT_LIMIT } else { request.limit };
    let until_ms = if request.until_ms == 0 { i64::MAX } else { request.until_ms };
    for (is_valid, field, expected) in [
        (limit <= MAX_LIMIT, "limit", "at most 10,000"),
        (until_ms > request.since_ms, "until", "a time after `since`"),
        (request.on.len() <= MAX_FILTER_BYTES, "on", "at most 1,024 bytes"),
        (request.who.len() <= MAX_FILTER_BYTES, "who", "at most 1,024 bytes"),
    ] {
        if !is_valid {
            return Err(error::invalid(field, expected));
        }
    }

    let on = object_identifiers(state, caller, &request.on);
    let who = actor_id(state, &request.who)?;
    Ok(ScanAuditRequest { start: Some(start.into()), until_ms, on, who, limit })
}

/// All identifiers under which audit lines may refer to the object that `text` selects. They always include `text`
/// itself, because the audit log outlives the objects in the state.
fn object_identifiers(state: &State, caller: Caller, text: &str) -> Vec<String> {
    if text.is_empty() {
        return Vec::new();
    }
    let job = find::select_job(state, text, caller);
    // The selector `last` means the last job, so it matches a pipeline only if that pipeline is named "last".
    let pipeline = find::pipeline(state, text, caller).ok().filter(|pipeline| text != "last" || pipeline.name == text);
    let task = match &job {
        Ok(job) => state.task(*job),
        Err(SelectError::NoJob { array, number, .. }) => Some((*array, *number)),
        Err(_) => None,
    };

    let unprefixed = ["job_", "exec_", "pipe_", "worker_"].iter().find_map(|prefix| text.strip_prefix(prefix));
    let names = [
        Some(text.to_owned()),
        unprefixed.and_then(scan::hex_digits),
        job.ok().map(|job| job.to_string()),
        state.newest_named(text).map(|job| job.id.to_string()),
        task.map(|(array, number)| format!("{array}[{number}]")),
        task.map(|(array, number)| hodei_state::array::task_id(array, number).to_string()),
        pipeline.map(|pipeline| pipeline.id.to_string()),
        state.find_worker(text).ok().map(|worker| worker.to_string()),
        find::user(state, text, "on").ok().map(|user| user.to_string()),
    ];
    names.into_iter().flatten().collect()
}

/// Resolves the `who` filter to an id. An id that matches no user is accepted, because it may belong to an API key, or
/// to a user that was lost in a restore.
fn actor_id(state: &State, text: &str) -> Result<String, Status> {
    if text.is_empty() {
        return Ok(String::new());
    }
    let id = text.rsplit('/').next().and_then(scan::hex_digits);
    find::user(state, text, "who").map(|user| user.to_string()).or_else(|unknown| id.ok_or(unknown))
}

/// Puts each user's current name into all lines, including those written before a rename.
fn use_current_names(state: &State, page: &mut Excerpt) {
    let named = state.user_identities().filter_map(|user| Some((user.caller.to_string(), state.name_of(user.caller)?)));
    let names: BTreeMap<_, _> = named.collect();

    for line in page.lines.values_mut() {
        if let Some(name) = names.get(&line.who) {
            (*name).clone_into(&mut line.name);
        }
    }
}

/// The members that were removed since this time, and whose audit lines are therefore missing. A member that was
/// replaced is not listed, because its successor has its audit files.
fn removed_since(state: &State, since_ms: i64) -> Vec<NodeId> {
    let since = u64::try_from(since_ms).unwrap_or_default();
    let removed = state.members().filter(|member| member.removed_at.is_some_and(|at| at.0 >= since));
    removed.filter(|member| member.replaced_by.is_none()).map(|member| member.id).collect()
}
