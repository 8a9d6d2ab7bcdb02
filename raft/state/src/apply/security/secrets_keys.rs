//! Commands that rotate the secrets key ([`crate::secrets_key`]).

use crate::{
    apply::{Context, Result},
    command::{AddSecretsKey, Reseal},
    format::{extensions::Extensions, invalid::check},
    model::{
        outcome::Outcome,
        secret::{MAX_SEAL_OVERHEAD, Secret},
        secrets_key::{FIRST_KEY, MAX_KEYS, SealedItem, SecretsKey},
    },
    state::State,
};

/// Maximum size of a 256-bit key after encryption, in bytes.
const MAX_SEALED_KEY: usize = 32 + MAX_SEAL_OVERHEAD;

impl State {
    /// Adds a new key for encrypting secrets, as the successor of the newest one. A repeated request changes nothing.
    pub(in crate::apply) fn add_secrets_key(&mut self, context: Context, add: &AddSecretsKey) -> Result {
        let AddSecretsKey { request, link, extensions: _ } = add;
        if self.secrets_keys().any(|key| key.request == *request) {
            return Ok(Outcome::Unchanged);
        }

        let newest = self.newest_secrets_key();
        let number = newest.map_or(FIRST_KEY, |key| key.number) + 1;
        check(number <= MAX_KEYS, "key", "at most 10,000 keys")?;
        check(newest.is_none_or(|key| key.link.new_id() == link.old_id()), "key", "a successor of the newest key")?;
        let was_used =
            link.new_id() == link.old_id() || self.secrets_keys().any(|key| key.link.old_id() == link.new_id());
        check(!was_used, "key", "a key that was not used before")?;
        let fits = [&link.new, &link.old].iter().all(|sealed| (1..=MAX_SEALED_KEY).contains(&sealed.bytes.len()));
        check(fits, "key", "a sealed key of 256 bits")?;

        let added_at = self.stamp();
        let added_by = context.caller;
        let key = SecretsKey {
            number,
            request: *request,
            link: link.clone(),
            added_at,
            added_by,
            extensions: Extensions::default(),
        };
        self.secrets_keys.put(number, key, &mut self.dirty);
        Ok(Outcome::Done)
    }

    /// Replaces an encrypted secret or CA key by the same value encrypted with the newest secrets key. Does nothing if
    /// the value was replaced or removed, or the key was rotated again, since the command was proposed.
    pub(in crate::apply) fn reseal(&mut self, Reseal { item, sealed, extensions: _ }: &Reseal) -> Result {
        if self.newest_secrets_key().is_none_or(|key| key.link.new_id() != sealed.key) {
            return Ok(Outcome::Unchanged);
        }

        let check_length = |old: usize| check(old == sealed.bytes.len(), "sealed", "a value of the same length");
        match *item {
            SealedItem::Secret(id) => {
                let stale = self.secret(id).filter(|secret| !secret.is_linked() && secret.key != sealed.key);
                let Some(secret) = stale.cloned() else { return Ok(Outcome::Unchanged) };
                check_length(secret.len as usize)?;
                // The value is stored in several rows. Its length is unchanged, so this overwrites all of the old rows.
                self.insert_secret(Secret { key: sealed.key, ..secret }, &sealed.bytes);
            }
            SealedItem::CaKey(number) => {
                let stale = self.sealed_ca_keys().find(|(of, _, old)| *of == number && old.key != sealed.key);
                let Some(length) = stale.map(|(.., old)| old.bytes.len()) else { return Ok(Outcome::Unchanged) };
                check_length(length)?;
                self.set_sealed_ca_key(number, sealed.clone());
            }
        }
        Ok(Outcome::Done)
    }

    /// Deletes all secrets keys, when a backup is restored as a separate cluster that gets a key of its own.
    pub(in crate::apply) fn forget_secrets_keys(&mut self) {
        for number in self.secrets_keys().map(|key| key.number).collect::<Vec<_>>() {
            self.secrets_keys.remove(&number, &mut self.dirty);
        }
    }
}
