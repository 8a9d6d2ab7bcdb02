//! Enrollment: the exchange of a token for a certificate.

use std::collections::BTreeMap;

use hodei_api_types::convert::to_proto;
use hodei_client::pki::{lineage::Lineage, subject::Subject};
use hodei_common::{sha256, token::Token};
use hodei_proto::v1::{EnrollRequest, EnrollResponse, ReplaceRequest};
use hodei_state::{
    command::{Command, ReplaceNode, UseToken},
    ids::{Caller, WorkerId},
    outcome::{Outcome, Refusal},
};
use tokio::time::{Instant, timeout_at};
use tonic::Status;
use uuid::Uuid;

use super::Cluster;
use crate::{api::Call, audit, error, pki::request::Request};

impl Cluster {
    /// Enrolls the holder of a token. A retry with the same token, nonce and key succeeds again, with the same id.
    pub async fn enroll(&self, by: Instant, request: EnrollRequest) -> Result<EnrollResponse, Status> {
        let busy = || error::unavailable("too many concurrent enrollments");
        let _permit = timeout_at(by, self.enrollments.acquire()).await.map_err(|_| busy())?.map_err(|_| busy())?;

        let has_requested_id = !request.worker_id.is_empty();
        let (token, csr, mut command) = self.parse_enrollment(request)?;
        self.check_known(&token, by).await?;
        if let Some(reserved) = self.reserved(&token).filter(|_| !has_requested_id) {
            command.id = reserved;
        }

        let call = Call::new(Caller::Node(self.myself.node), by);
        self.admit(call, Command::UseToken(command), &csr).await.inspect_err(|status| {
            // Not worth an audit line: a joining node tries feature levels in turn until it finds the cluster's.
            if error::detail(status).is_some_and(|detail| detail.code == error::code::FEATURE_LEVEL) {
                audit::omit();
            }
        })
    }

    /// Gives a node a new id. Only the node itself can ask for this.
    ///
    /// # Errors
    /// The caller is not a node; bad input, a refused command, no quorum.
    pub async fn replace(&self, call: Call, request: ReplaceRequest) -> Result<EnrollResponse, Status> {
        let Caller::Node(node) = call.caller else { return Err(error::not_allowed("only a node can be replaced")) };
        let csr = parse_csr(&request.csr_der)?;
        let command = ReplaceNode {
            node,
            nonce: parse_nonce(request.nonce)?,
            key: csr.key_hash,
            address: request.address,
            version: request.version,
            feature_level: request.feature_level,
        };
        self.admit(call, Command::ReplaceNode(command), &csr).await
    }

    /// Commits the command that issues an identity, and returns its certificate. A node also gets the CA's private key
    /// and the secrets key.
    async fn admit(&self, call: Call, command: Command, csr: &Request) -> Result<EnrollResponse, Status> {
        hodei_state::failpoint!("token::before-use");
        let (outcome, position) = self.commit(call, command).await?;
        hodei_state::failpoint!("token::after-use");
        let Outcome::Enrolled { issued, cluster } = outcome else {
            return Err(error::internal(format_args!("unexpected outcome of an enrollment: {outcome:?}")));
        };

        let issuer = self.ca_tracker.current();
        let certificate = issuer.issue(Subject { cluster, caller: issued }, &csr.public_key);
        let mut answer = EnrollResponse {
            cluster_id: cluster.to_string(),
            identity: Some(to_proto::identity(&issued)),
            certificate_pem: certificate.map_err(error::internal)?,
            ca_bundle_pem: issuer.bundle_pem().to_owned(),
            ca_key_pem: String::new(),
            members: self.addresses(),
            position: Some(position),
            secrets_key: Vec::new(),
            warnings: Vec::new(),
        };
        if matches!(issued, Caller::User(_)) {
            answer.warnings.extend(super::users::missing_worker_warning(&self.handle.view().state, issued));
        }
        if matches!(issued, Caller::Node(_)) {
            issuer.key_pem().clone_into(&mut answer.ca_key_pem);
            answer.secrets_key = self.key_ring.first_key().to_vec();
        }

        hodei_state::failpoint!("token::before-answer");
        tracing::info!(who = %issued, "enrolled");
        Ok(answer)
    }

    fn parse_enrollment(&self, request: EnrollRequest) -> Result<(Token, Request, UseToken), Status> {
        let token: Token = request.token.parse().map_err(|_| error::invalid("token", "hodei1.ROLE.HASH.SECRET"))?;
        let csr = parse_csr(&request.csr_der)?;
        let nonce = parse_nonce(request.nonce)?;
        let id = match request.worker_id.as_str() {
            "" => Uuid::now_v7().as_u128(),
            // Only agents may choose their id. A user could otherwise take another user's id and secrets.
            _ if token.role != hodei_state::ids::Role::Agent => Uuid::now_v7().as_u128(),
            text => text.parse::<WorkerId>().map_err(|error| error::invalid("worker_id", expected(&error)))?.0,
        };

        let command = UseToken {
            secret: token.secret_hash(),
            role: token.role,
            nonce,
            key: csr.key_hash,
            id,
            address: request.address,
            version: request.version,
            feature_level: request.feature_level,
        };
        Ok((token, csr, command))
    }

    /// Rejects an unknown token before anything is written to the log, because `Enroll` is unauthenticated.
    async fn check_known(&self, token: &Token, by: Instant) -> Result<(), Status> {
        let secret = token.secret_hash();
        let known = |view: &hodei_raft::View| view.state.tokens().any(|token| token.secret_hash == secret);
        let trusted = || check_ca(self.ca_tracker.current().lineage(), token);

        // A stale view is enough to accept a token: if it has been removed since, `apply` refuses the command.
        if known(&self.handle.view()) && trusted().is_ok() {
            return Ok(());
        }

        // Rejecting a token needs a linearizable read, because the token or its CA may have just been created.
        let view = self.handle.read(by).await.map_err(error::read)?;
        trusted()?;
        if known(&view) {
            return Ok(());
        }

        if !self.founded.is_cancelled() {
            return Err(error::unavailable("the cluster is being bootstrapped"));
        }
        Err(error::refusal(&Refusal::TokenUnknown))
    }

    /// The addresses of all members by their ids.
    fn addresses(&self) -> BTreeMap<u64, String> {
        let view = self.handle.view();
        let members = view.state.members().filter(|member| member.removed_at.is_none());
        members.map(|member| (member.id, member.address.clone())).collect()
    }
}

/// Checks that the CA that a token pins is still trusted, because the token's holder will rely on that CA.
fn check_ca(lineage: &Lineage, token: &Token) -> Result<(), Status> {
    if lineage.trusted().iter().any(|ca| sha256(ca) == token.ca_hash) {
        Ok(())
    } else if lineage.removed().any(|ca| sha256(ca) == token.ca_hash) {
        Err(error::not_allowed("the token names a CA that was removed; create a new token"))
    } else {
        Err(error::refusal(&Refusal::TokenUnknown))
    }
}

pub(super) fn parse_csr(der: &[u8]) -> Result<Request, Status> {
    Request::verify(der).map_err(|expected| error::invalid("csr_der", expected))
}

fn parse_nonce(nonce: Vec<u8>) -> Result<[u8; 16], Status> {
    nonce.try_into().map_err(|_| error::invalid("nonce", "16 bytes"))
}

/// What an id's parser expected, without the word "expected".
fn expected(error: &hodei_state::ids::ParseIdError) -> String {
    error.to_string().trim_start_matches("expected ").to_owned()
}
