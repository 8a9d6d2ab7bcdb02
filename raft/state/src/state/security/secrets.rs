//! Reads secrets, their links, and the keys that seal them.

use crate::model::{
    ids::SecretId,
    secret::{Secret, SecretUse},
    secret_link::SecretLink,
    secrets_key::{SealedItem, SecretsKey, SecretsKeyId},
};
use crate::state::State;

impl State {
    /// A secret by the id of its newest version. The ids of older versions yield `None`.
    pub fn secret(&self, secret: SecretId) -> Option<&Secret> {
        self.secrets.get(&secret)
    }

    pub fn secret_named(&self, name: &str) -> Option<&Secret> {
        self.indexes.secret_names.get(name).and_then(|id| self.secret(*id))
    }

    /// All secrets, ordered by name.
    pub fn secrets(&self) -> impl Iterator<Item = &Secret> {
        self.indexes.secret_names.values().filter_map(|id| self.secret(*id))
    }

    pub fn sealed_value(&self, secret: SecretId) -> Vec<u8> {
        let parts = self.secret_parts.range((secret, 0)..=(secret, u32::MAX));
        parts.flat_map(|(_, part)| part.bytes.iter().copied()).collect()
    }

    /// Which secrets were given to which attempts, newest first.
    pub fn secret_uses(&self) -> impl Iterator<Item = &SecretUse> {
        self.secret_uses.iter().rev().map(|(_, used)| used)
    }

    /// The link of a secret, by the id of its newest version; `None` if the secret is not linked.
    pub fn secret_link(&self, secret: SecretId) -> Option<&SecretLink> {
        self.secret_links.get(&secret)
    }

    pub fn secret_links(&self) -> impl Iterator<Item = &SecretLink> {
        self.secret_links.iter().map(|(_, link)| link)
    }

    /// The keys that rotations have added, oldest first.
    pub fn secrets_keys(&self) -> impl DoubleEndedIterator<Item = &SecretsKey> {
        self.secrets_keys.iter().map(|(_, key)| key)
    }

    /// The key with which new values are sealed; `None` before the first rotation.
    pub fn newest_secrets_key(&self) -> Option<&SecretsKey> {
        self.secrets_keys().next_back()
    }

    /// All sealed items, each with the id of its key.
    pub fn seals(&self) -> impl Iterator<Item = (SealedItem, SecretsKeyId)> {
        let ca_keys = self.sealed_ca_keys().map(|(number, _, sealed)| (SealedItem::CaKey(number), sealed.key));
        // A secret that is linked to a source has no value here.
        let secrets = self.secrets().filter(|secret| !secret.is_linked());
        ca_keys.chain(secrets.map(|secret| (SealedItem::Secret(secret.id), secret.key)))
    }

    /// The items that are still sealed with an old key.
    pub fn stale_seals(&self) -> impl Iterator<Item = SealedItem> {
        let newest = self.newest_secrets_key().map(|key| key.link.new_id());
        newest
            .into_iter()
            .flat_map(move |newest| self.seals().filter(move |(_, key)| *key != newest))
            .map(|(item, _)| item)
    }
}
