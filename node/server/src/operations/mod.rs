//! The operations of a node, and their lookup by request path. [`table`] alone defines who may call what at the ports.
//! The core checks the caller of each command again, because a command can come from any node.

mod table;

use hodei_state::{ids::Role, key::Scope};
use hodei_web::{error::HttpError, page};
use http::Method;

use self::table::OPERATIONS;
use crate::error;

/// The prefix of the HTTP API's paths.
pub const BASE: &str = "/api/v1";
/// The prefix of the paths at which machines download the agent. The handler asks for a worker's token.
pub const AGENTS: &str = "/agents/";

#[derive(Clone, Copy, Debug)]
pub struct Operation {
    /// `/package.Service/Method`. `None` if only the HTTP API has the operation.
    pub rpc: Option<&'static str>,
    pub access: Access,
    pub disclosure: Disclosure,
    /// Whether each call is written to the audit log. True for changes that users request.
    pub is_audited: bool,
    /// The operation in words, for the error message "role user may not …". Set for each operation that only
    /// administrators may call.
    pub action: Option<&'static str>,
    /// Whether a user's idle response stream ends when this node has no quorum, so that the client resumes on another
    /// node. True unless the table marks an exception.
    pub ends_without_quorum: bool,
    routes: &'static [Route],
}

impl Operation {
    /// The minimum scope that a caller of the operation's routes needs.
    pub fn scope(&self) -> Scope {
        match self.access {
            Access::Roles(roles) if roles.contains(&Role::User) => {
                if self.is_audited {
                    Scope::User
                } else {
                    Scope::Read
                }
            }
            _ => Scope::Admin,
        }
    }

    /// Who may use the operation's routes with a certificate. The HTTP API is not for nodes and agents.
    pub fn http_access(&self) -> Access {
        Access::Roles(if self.scope() == Scope::Admin { &[Role::Admin] } else { &[Role::User, Role::Admin] })
    }
}

/// How much an operation reveals to an authorized caller if the cluster's rights are set to `private`.
/// `api/request/privacy.rs` applies this.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Disclosure {
    /// Every authorized caller sees the same.
    Public,
    /// The caller sees every object, but sees an object's content only with permission to read it.
    Summary,
    /// Only objects that the caller may read. A streaming response ends when the caller loses any read permission.
    Content,
}

/// Who may call an operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Access {
    /// Everybody, with or without a certificate.
    Anyone,
    /// Callers in one of these roles that the state knows and that are not revoked.
    Roles(&'static [Role]),
    /// Nodes, by their certificate alone, unless this node knows that they were removed. The state need not know the
    /// node: a node that lags behind has to accept a leader that it has not heard of yet.
    Peers,
    /// As [`Access::Peers`], and also removed nodes as long as Raft counts them as members. Raft may need a node for
    /// the very change that removes it, even as the leader that makes the change.
    Members,
    /// Nodes, by their certificate alone, even if they were removed or replaced. The state decides what such a node may
    /// still ask for.
    AnyNode,
}

#[derive(Clone, Copy, Debug)]
pub struct Route {
    pub method: &'static str,
    /// The path below [`BASE`], with parameters in braces.
    pub path: &'static str,
    /// Whether the path also works without [`BASE`].
    is_short: bool,
}

/// Marks a streaming response that shutdown must not cut off. The stream answers the requests that it has accepted,
/// and then ends by itself.
#[derive(Clone, Copy, Debug)]
pub struct DrainsOnShutdown;

/// Marks a response to a user whose operation [ends without a quorum](Operation::ends_without_quorum).
#[derive(Clone, Copy, Debug)]
pub struct EndsWithoutQuorum;

pub fn rpcs() -> impl Iterator<Item = (&'static str, &'static Operation)> {
    OPERATIONS.iter().filter_map(|operation| Some((operation.rpc?, operation)))
}

pub fn routes() -> impl Iterator<Item = (&'static Route, &'static Operation)> {
    OPERATIONS.iter().flat_map(|operation| operation.routes.iter().map(move |route| (route, operation)))
}

/// Whether a path is that of an RPC: `/package.Service/Method`.
pub fn is_rpc(path: &str) -> bool {
    let service = path.strip_prefix('/').and_then(|path| path.split_once('/'));
    service.is_some_and(|(service, _)| service.contains('.'))
}

pub fn find_rpc(path: &str) -> Option<&'static Operation> {
    OPERATIONS.iter().find(|operation| operation.rpc == Some(path))
}

/// The route of a request. `None` for the dashboard's files, which are public, and for [`AGENTS`].
///
/// # Errors
/// There is no such path, or not with this method.
pub fn find_route(method: &Method, path: &str) -> Result<Option<(&'static Route, &'static Operation)>, HttpError> {
    let method = if method == Method::HEAD { "GET" } else { method.as_str() };
    if (page::has_file(path) || path.starts_with(AGENTS)) && method == "GET" {
        return Ok(None);
    }

    let mut candidates: Vec<_> = matching(path).collect();
    // Literal routes take precedence: `/jobs/check` must not match `/jobs/{id}`.
    let relative = path.strip_prefix(BASE).unwrap_or(path);
    if candidates.iter().any(|(route, _)| route.path == relative) {
        candidates.retain(|(route, _)| route.path == relative);
    }
    if let Some(route) = candidates.iter().find(|(route, _)| route.method == method) {
        return Ok(Some(*route));
    }

    if candidates.is_empty() {
        return Err(error::not_found("unknown_path", format!("there is no {path}")).into());
    }
    let allowed = |method: &&str| candidates.iter().any(|(route, _)| route.method == *method);
    Err(HttpError::method_not_allowed(["GET", "POST", "PUT", "PATCH", "DELETE"].into_iter().filter(allowed).collect()))
}

/// The RPC or the route that a path belongs to, as a label for metrics and spans.
pub fn label(path: &str) -> Option<&'static str> {
    if is_rpc(path) {
        return find_rpc(path)?.rpc;
    }
    matching(path).map(|(route, _)| route.path).min_by_key(|route| route.contains('{'))
}

fn matching(path: &str) -> impl Iterator<Item = (&'static Route, &'static Operation)> {
    let (relative, has_base) = path.strip_prefix(BASE).map_or((path, false), |relative| (relative, true));
    routes().filter(move |(route, _)| (route.is_short || has_base) && matches_route(route.path, relative))
}

/// Whether a path matches a route. A parameter in braces matches one non-empty segment.
fn matches_route(route: &str, path: &str) -> bool {
    let mut parts = path.split('/');
    let same = route
        .split('/')
        .all(|wanted| parts.next().is_some_and(|part| part == wanted || (wanted.starts_with('{') && !part.is_empty())));
    same && parts.next().is_none()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_listed_streams_of_users_stay_open_without_a_quorum() {
        let exceptions = rpcs().filter(|(_, operation)| !operation.ends_without_quorum);
        let methods: Vec<_> = exceptions.filter_map(|(rpc, _)| rpc.rsplit('/').next()).collect();
        assert_eq!(
            methods.join(" "),
            "QueueJobs SubscribeLogs GetLogs Upload ListBundles ListFiles ReadBundles StreamMetrics Open Watch \
             ServerReflectionInfo ServerReflectionInfo"
        );
    }

    #[test]
    fn a_path_has_one_answer() {
        let ask = |method: &str, path: &str| {
            find_route(&method.parse().unwrap(), path)
                .map(|candidates| candidates.map(|(_, operation)| operation.scope()))
                .map_err(|error| format!("{error:?}"))
        };
        assert_eq!(ask("GET", "/jobs/1"), Ok(Some(Scope::Read)));
        assert_eq!(ask("HEAD", "/api/v1/jobs/1"), Ok(Some(Scope::Read)));
        assert_eq!(ask("POST", "/api/v1/workers/1/drain"), Ok(Some(Scope::Admin)));
        assert_eq!(ask("POST", "/api/v1/bundles"), Ok(Some(Scope::User)));
        assert_eq!(ask("POST", "/api/v1/jobs/1/files/download"), Ok(Some(Scope::Read)));
        assert_eq!(ask("GET", "/"), Ok(None));
        assert!(ask("DELETE", "/api/v1/jobs").unwrap_err().contains("GET or POST"));
        assert!(ask("GET", "/api/v1/jobs/check").unwrap_err().contains("expected POST"));
        for unknown in ["/workers", "/api/v1", "/api/v1/jobs/", "/api/v1/jobs/1/2", "/api/v1/nothing", "/api/v1jobs"] {
            assert!(ask("GET", unknown).unwrap_err().contains("there is no"), "{unknown}");
        }
    }
}
