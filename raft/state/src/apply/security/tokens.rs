//! Commands for enrollment tokens: create, revoke and use.

use crate::{
    apply::{
        Context, Result,
        cluster::{members::NewNode, providers::IfBusy},
    },
    command::{CreateToken, UseToken},
    format::{extensions::Extensions, invalid::check},
    model::{
        access::TokenBinding,
        events::Event,
        ids::{Caller, ClusterId, NodeId, Role, TokenId, UserId, WorkerId},
        outcome::{Outcome, Refusal},
        provider::{POOL_SHAPES_LEVEL, ProvisionedWorker},
        registry::{Identity, Token, TokenUse},
    },
    state::State,
};

const MAX_USES: u32 = 10_000;
const MAX_TTL_MS: u64 = 366 * 24 * 3_600_000;

impl State {
    /// Creates a token. A repeated command with the same content succeeds again and does not extend the token's
    /// validity.
    pub(in crate::apply) fn create_token(&mut self, context: Context, create: &CreateToken) -> Result {
        check((1..=MAX_USES).contains(&create.uses), "uses", "1 to 10,000")?;
        check((1..=MAX_TTL_MS).contains(&create.ttl_ms), "ttl", "1 ms to 366 days")?;

        if let Some(token) = self.token(create.token) {
            let same = token.role == create.role
                && token.secret_hash == create.secret
                && token.uses == create.uses
                && token.created_by == context.caller;
            check(same, "token", "an id that is not already in use")?;
            return Ok(Outcome::TokenCreated { expires_at: token.expires_at });
        }
        check(
            !self.indexes.token_secrets.contains_key(&create.secret),
            "secret",
            "a secret that is not already in use",
        )?;

        let now = self.stamp();
        let expires_at = now.plus(create.ttl_ms);
        self.put_token(Token {
            id: create.token,
            role: create.role,
            secret_hash: create.secret,
            created_by: context.caller,
            created_at: now,
            expires_at,
            uses: create.uses,
            used: 0,
            revoked_at: None,
            used_up_at: None,
            extensions: Extensions::default(),
        });
        self.emit(&Event::TokenCreated { token: create.token, role: create.role, by: context.caller });
        Ok(Outcome::TokenCreated { expires_at })
    }

    /// Creates a token for a team's workers, or for an additional key of a user.
    ///
    /// With `replace`, the user's old keys are revoked at once, because a lost key must stop working now. The caller's
    /// own keys are revoked only when the token is used, because the answer with the token may be lost.
    pub(in crate::apply) fn create_bound_token(
        &mut self,
        context: Context,
        create: &CreateToken,
        binding: &TokenBinding,
    ) -> Result {
        if self.token(create.token).is_some() {
            return self.create_token(context, create);
        }

        let mut replaced_user = None;
        match *binding {
            TokenBinding::Team(ref team) => {
                check(create.role == Role::Agent, "role", "agent, because the token has a team")?;
                self.check_team_exists(team)?;
            }
            TokenBinding::User { user, replace } => {
                let party = self.key_holder(user, replace)?;
                let role = if matches!(party, Caller::Admin(_)) { Role::Admin } else { Role::User };
                check(create.role == role, "role", &format!("{}, the role of the user", role.as_str()))?;
                check(create.uses == 1, "uses", "1, because the token is for one user")?;
                replaced_user = replace.then_some(party);
            }
        }

        let outcome = self.create_token(context, create)?;
        if let Some(token) = self.token(create.token).cloned() {
            self.put_token(token.with(Token::BINDING, binding));
        }
        if let Some(party) = replaced_user {
            self.pause_after_key_loss(party, context.caller);
            if party != context.caller {
                self.revoke_user_keys(context, party, create.token)?;
            }
        }
        Ok(outcome)
    }

    pub(in crate::apply) fn revoke_token(&mut self, context: Context, id: TokenId) -> Result {
        let token = self.token(id).ok_or(Refusal::TokenUnknown)?;
        if token.revoked_at.is_some() {
            return Ok(Outcome::Unchanged);
        }

        let token = Token { revoked_at: Some(self.stamp()), ..token.clone() };
        self.put_token(token);
        self.emit(&Event::TokenRevoked { token: id, by: context.caller });

        // A provisioned worker cannot enroll without its token, and its jobs would fail. Let its pool replace it.
        let worker = WorkerId(id.0);
        if self.feature_level() >= POOL_SHAPES_LEVEL
            && self.provisioned_worker(worker).is_some_and(ProvisionedWorker::is_starting)
        {
            self.release_worker(worker, IfBusy::Refuse)?;
        }
        Ok(Outcome::Done)
    }

    /// Enrolls a node, agent or user with a token, and records the request's nonce, its key and the issued id. A
    /// repeated request gets the same answer, because the first answer may have been lost. This works even after the
    /// token is used up or has expired, until the token is deleted ([`Token::RETENTION_MS`]).
    pub(in crate::apply) fn use_token(&mut self, context: Context, request: &UseToken) -> Result {
        let cluster = self.cluster().ok_or(Refusal::WrongClusterState)?.id;
        let token = self.indexes.token_secrets.get(&request.secret).and_then(|id| self.token(*id));
        let token = token.ok_or(Refusal::TokenUnknown)?.clone();
        if token.revoked_at.is_some() {
            return Err(Refusal::TokenRevoked);
        }
        if token.role != request.role {
            return Err(Refusal::TokenRole);
        }

        if let Some(earlier_use) = self.token_uses.get(&(token.id, request.nonce))
            && !crate::armed!("bug::nonce-ignored")
        {
            return self.repeat_use(earlier_use, request, cluster);
        }

        if token.expires_at <= self.stamp() {
            return Err(Refusal::TokenExpired);
        }
        if token.used >= token.uses && !crate::armed!("bug::token-uses-unchecked") {
            return Err(Refusal::TokenUsed);
        }
        self.check_key(request.key)?;

        let issued = self.issue_identity(context, &token, request)?;
        self.put_token_use(&token, TokenUse { nonce: request.nonce, key: request.key, issued });
        let use_count = token.used.saturating_add(1);
        let used_up_at = (use_count >= token.uses).then(|| self.stamp());
        self.emit(&Event::TokenUsed { token: token.id, issued });
        if let Caller::Node(node) = issued {
            self.emit(&Event::NodeJoined { node });
        }
        self.put_token(Token { used: use_count, used_up_at, ..token });
        if let Caller::Agent(worker) = issued {
            self.record_worker_enrollment(worker);
        }
        Ok(Outcome::Enrolled { issued, cluster })
    }

    fn repeat_use(&self, before: &TokenUse, used: &UseToken, cluster: ClusterId) -> Result {
        if before.key != used.key {
            return Err(Refusal::NonceReused);
        }
        if self.is_revoked(before.issued) || self.is_key_replaced(&used.key) {
            return Err(Refusal::CallerRevoked { caller: before.issued });
        }
        Ok(Outcome::Enrolled { issued: before.issued, cluster })
    }

    /// Refuses the key of a removed or revoked node, agent or user, which must not enroll again under another id.
    fn check_key(&self, key: [u8; 32]) -> Result<()> {
        if let Some(row) = self.user_keys.get(&key).filter(|row| row.revoked_at.is_some() || self.is_revoked(row.owner))
        {
            return Err(Refusal::CallerRevoked { caller: row.owner });
        }

        let first = (key, Caller::Node(0));
        let mut holders = self.indexes.identity_keys.range(first..).take_while(|(of, _)| *of == key);
        match holders.find(|(_, party)| self.is_revoked(*party)) {
            Some(&(_, caller)) => Err(Refusal::CallerRevoked { caller }),
            None => Ok(()),
        }
    }

    /// Creates the identity that a token grants, and returns it. A token for an existing user only adds a key to that
    /// user.
    fn issue_identity(&mut self, context: Context, token: &Token, request: &UseToken) -> Result<Caller> {
        let team = match token.binding() {
            Some(TokenBinding::User { user, replace }) => {
                let party = self.key_holder(user, replace)?;
                check(!self.is_key_known(request.key), "csr_der", "a request for a new key")?;
                if replace {
                    self.revoke_user_keys(context, party, token.id)?;
                }
                // The keys of the token's own creator have worked until now, also for a thief.
                if replace && token.created_by == party {
                    self.pause_after_key_loss(party, party);
                }
                self.add_user_key(party, request.key);
                return Ok(party);
            }
            Some(TokenBinding::Team(team)) => Some(team),
            None => None,
        };

        let user = || self.user_of_token(token.id).map_or(UserId(request.id), |named| named.id);
        let party = match token.role {
            Role::Node => return self.issue_node(request).map(Caller::Node),
            // A provisioned worker has the same id as its token, and cannot choose another.
            Role::Agent if self.provisioned_worker(WorkerId(token.id.0)).is_some() => {
                Caller::Agent(WorkerId(token.id.0))
            }
            Role::Agent => Caller::Agent(WorkerId(request.id)),
            Role::User => Caller::User(user()),
            Role::Admin => Caller::Admin(user()),
        };

        check(request.id != 0 && self.identity(party).is_none(), "id", "an id that is not already in use")?;
        self.put_identity(Identity::new(party, request.key, self.stamp()).with(Identity::TEAM, &team));
        Ok(party)
    }

    fn issue_node(&mut self, used: &UseToken) -> Result<NodeId> {
        self.admit_node(&NewNode {
            key: used.key,
            address: &used.address,
            version: &used.version,
            feature_level: used.feature_level,
            replaces: None,
        })
    }

    /// Whether any node, agent or user has this key, or had it before it was revoked.
    pub(in crate::apply) fn is_key_known(&self, key: [u8; 32]) -> bool {
        let first = (key, Caller::Node(0));
        self.user_keys.contains(&key)
            || self.indexes.identity_keys.range(first..).next().is_some_and(|(of, _)| *of == key)
    }
}
