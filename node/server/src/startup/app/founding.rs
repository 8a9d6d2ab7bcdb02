//! Founds a cluster: the founder commits the `Init` command, the first administrator's name, and then the tokens that
//! `bootstrap` has created.

use std::time::Duration;

use hodei_api_types::{clock, convert::users::FIRST_ADMIN};
use hodei_client::failure::Failure;
use hodei_common::base32;
use hodei_raft::Handle;
use hodei_state::{
    access::ACCESS_LEVEL,
    command::{AccessCommand, Command, CreateToken, Envelope, Init},
    extensions::Extensions,
    ids::Caller,
    outcome::Outcome,
};

use crate::{
    data_dir::{DataDir, Identity},
    members::peers::hello::LocalNode,
    pki::credentials::Credentials,
};

const PROPOSE_TIMEOUT: Duration = Duration::from_secs(5);

/// Founds the cluster if this node is its founder and has not done so yet.
///
/// # Errors
/// Raft or the state refuses. This happens only if the data directory is damaged.
pub async fn complete(
    handle: &Handle,
    dir: &DataDir,
    identity: &Identity,
    credentials: &Credentials,
    myself: &LocalNode,
) -> Result<(), Failure> {
    let Some(founder) = &identity.founder else { return Ok(()) };

    let admin_key = base32::decode(&founder.admin_key)
        .ok_or_else(|| Failure::other(format!("{} is damaged", dir.join("identity.toml").display())))?;
    let init = Init {
        cluster: identity.cluster_id,
        ca: credentials.ca.der().to_vec(),
        address: myself.address(),
        key: credentials.key_hash,
        version: env!("CARGO_PKG_VERSION").to_owned(),
        feature_level: identity.level,
        admin: (founder.admin, admin_key),
    };
    handle.initialize().await.map_err(|error| refused(&error))?;
    commit(handle, Caller::Node(identity.node_id), Command::Init(init)).await?;

    // An older release may have prepared the data directory, at a feature level without names.
    let admin = Caller::Admin(founder.admin);
    if identity.level >= ACCESS_LEVEL && handle.inspect(|state| state.name_of(admin).is_none()) {
        let name = FIRST_ADMIN.to_owned();
        let rename = AccessCommand::RenameUser { user: founder.admin, name, extensions: Extensions::default() };
        commit(handle, admin, rename.into()).await?;
    }

    for token in &founder.tokens {
        let secret = base32::decode(&token.secret).ok_or_else(|| refused(&"a token is damaged"))?;
        let seconds_left = u64::try_from(token.expires_at - clock::unix_seconds()).unwrap_or_default();
        if seconds_left > 0 {
            let ttl_ms = seconds_left.saturating_mul(1_000);
            let uses = token.uses;
            let create = CreateToken { token: token.id, role: token.role, secret, ttl_ms, uses };
            commit(handle, admin, Command::CreateToken(create)).await?;
        }
    }

    // From here on, a missing log means that data was lost, and not that the cluster is still to be founded.
    dir.update_identity(|identity| identity.founder = None).map(drop)
}

/// Proposes a command until it is committed.
async fn commit(handle: &Handle, caller: Caller, command: Command) -> Result<(), Failure> {
    loop {
        let envelope = Envelope { caller, command: command.clone() };
        match handle.propose(envelope, handle.deadline(PROPOSE_TIMEOUT)).await {
            Ok(reply) => match reply.outcome {
                Outcome::Refused(refusal) => return Err(refused(&refusal)),
                _ => return Ok(()),
            },
            Err(error) => tracing::warn!(%error, "the cluster is not founded yet"),
        }
    }
}

fn refused(reason: &dyn std::fmt::Display) -> Failure {
    Failure::other(format!("the cluster cannot be founded: {reason}"))
}
