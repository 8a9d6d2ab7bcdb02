//! Commands for API keys: create and revoke.

use crate::{
    apply::{Context, Result},
    command::CreateKey,
    format::{
        extensions::Extensions,
        invalid::{check, is_plain_text},
    },
    model::{
        events::Event,
        ids::{Caller, KeyId},
        key::{ApiKey, MAX_KEYS, Scope},
        outcome::{Outcome, Refusal},
    },
    state::State,
};

const MAX_TTL_MS: u64 = 366 * 24 * 3_600_000;

impl State {
    /// Creates an API key that acts for the caller. A repeated command with the same content succeeds again and does
    /// not extend the key's validity.
    pub(in crate::apply) fn create_key(&mut self, context: Context, create: &CreateKey) -> Result {
        let owner = context.caller;
        check(create.key != KeyId(0), "id", "a UUIDv7")?;
        check(is_plain_text(&create.name, 128), "name", "1 to 128 bytes without control characters")?;
        check((1..=MAX_TTL_MS).contains(&create.ttl_ms), "ttl", "1 ms to 366 days")?;
        check(
            Some(create.scope) <= Scope::widest(owner),
            "scope",
            "read or user, because the role of its owner is user",
        )?;

        if let Some(key) = self.api_key(create.key) {
            let same = key.secret_hash == create.secret
                && key.name == create.name
                && key.scope == create.scope
                && key.owner == owner;
            check(same, "id", "an id that is not already in use")?;
            return Ok(Outcome::KeyCreated { expires_at: key.expires_at });
        }

        check(!self.indexes.key_secrets.contains_key(&create.secret), "secret", "a secret that is not already in use")?;
        let parent = create.extensions.get(CreateKey::PARENT)?;
        // If the request was made with another API key, check that key again: it may have been revoked since the node
        // authenticated the request.
        let is_valid = |key: &ApiKey| key.owner == owner && key.revoked_at.is_none();
        if let Some(parent_id) = parent
            && !self.api_key(parent_id).is_some_and(is_valid)
        {
            return Err(Refusal::Forbidden { reason: "this API key was revoked".to_owned() });
        }

        let now = self.stamp();
        let usable_keys = self.api_keys().filter(|key| key.owner == owner && self.check_key_use(key, now).is_ok());
        check(usable_keys.count() < MAX_KEYS, "key", "at most 100 keys per user; revoke one first")?;

        let expires_at = now.plus(create.ttl_ms);
        let key = ApiKey {
            id: create.key,
            secret_hash: create.secret,
            name: create.name.clone(),
            scope: create.scope,
            owner,
            created_at: now,
            expires_at,
            revoked_at: None,
            extensions: Extensions::default(),
        };
        self.put_api_key(key.with(ApiKey::PARENT, parent.as_ref()));
        self.emit(&Event::KeyCreated { key: create.key, by: owner });
        Ok(Outcome::KeyCreated { expires_at })
    }

    /// Revokes an API key. Users may revoke their own keys, administrators all.
    pub(in crate::apply) fn revoke_key(&mut self, context: Context, id: KeyId, with_descendants: bool) -> Result {
        // Report another user's key as unknown, so that the refusal does not reveal that it exists.
        let may_revoke = |key: &&ApiKey| key.owner == context.caller || matches!(context.caller, Caller::Admin(_));
        let key = self.api_key(id).filter(may_revoke).ok_or(Refusal::UnknownKey { key: id })?;

        let descendants = if with_descendants { self.key_descendants(id) } else { Vec::new() };
        let keys: Vec<_> =
            [key].into_iter().chain(descendants).filter(|key| key.revoked_at.is_none()).cloned().collect();
        if keys.is_empty() {
            return Ok(Outcome::Unchanged);
        }

        for key in keys {
            self.emit(&Event::KeyRevoked { key: key.id, by: context.caller });
            self.put_api_key(ApiKey { revoked_at: Some(self.stamp()), ..key });
        }
        Ok(Outcome::Done)
    }
}
