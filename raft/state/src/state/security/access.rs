//! Reads and writes names, the users of secrets, and the cluster's rights. Checks whether an API key may be used.

use std::collections::BTreeMap;

use crate::format::extensions::Extensions;
use crate::model::{
    access::{Rights, RightsSetting, SecretUsers, User, UserName, user_name_key},
    ids::{Caller, KeyId, Millis, Role, TokenId, UserId},
    key::{ApiKey, KeyRefusal},
    provider::name_key,
    secret::ADMINISTRATORS,
};
use crate::state::State;

impl State {
    /// The current name of a user or an administrator.
    pub fn name_of(&self, caller: Caller) -> Option<&str> {
        self.users.get(&caller.user()?).map(|user| user.name.as_str())
    }

    /// The name by which messages refer to a caller: the user name, or else `role/id`.
    pub fn display_name(&self, caller: Caller) -> String {
        self.name_of(caller).map_or_else(|| caller.to_string(), str::to_owned)
    }

    /// The user who has or had a name. The comparison ignores case.
    pub fn user_named(&self, name: &str) -> Option<UserId> {
        self.user_names.get(&user_name_key(name)).map(|name| name.user)
    }

    /// The user that a named token was created for.
    pub fn user_of_token(&self, token: TokenId) -> Option<&User> {
        // Skip the search for agent tokens, of which pools create thousands.
        self.token(token).filter(|token| matches!(token.role, Role::User | Role::Admin))?;
        self.users.iter().map(|(_, user)| user).find(|user| user.token == Some(token))
    }

    /// The user or administrator with this id; `None` if no such user has enrolled.
    pub fn enrolled_user(&self, user: UserId) -> Option<Caller> {
        [Caller::Admin(user), Caller::User(user)].into_iter().find(|caller| self.identity(*caller).is_some())
    }

    /// The users whose jobs may use a secret; `None` if the secret is unrestricted.
    pub fn secret_users(&self, secret: &str) -> Option<&[UserId]> {
        self.secret_users.get(&name_key(secret)).map(|row| row.users.as_slice())
    }

    /// Whether a secret is restricted to other users. A revoked user is denied even if still listed: that user's jobs
    /// may still run, and must not see a rotated value.
    pub(crate) fn is_secret_denied(&self, secret: &str, user: Caller) -> bool {
        let includes_user = |id: &UserId| {
            user.user() == Some(*id)
                || (*id == ADMINISTRATORS && matches!(user, Caller::Admin(_)))
                || self.team_with_id(*id).is_some_and(|team| team.has_member(user))
        };
        self.secret_users(secret).is_some_and(|users| self.is_revoked(user) || !users.iter().any(includes_user))
    }

    pub fn has_restricted_secrets(&self) -> bool {
        self.secret_users.len() > 0
    }

    pub fn rights(&self) -> Rights {
        self.rights_setting.get(&()).map_or_default(|row| row.rights)
    }

    /// A hash that changes whenever a user's name or profile, a team, the users of a secret or the cluster's rights
    /// change.
    pub fn rights_hash(&self) -> u128 {
        [self.secret_users.hash(), self.rights_setting.hash(), self.teams.hash(), self.profiles.hash()]
            .into_iter()
            .fold(self.users.hash(), u128::wrapping_add)
    }

    pub(crate) fn put_user(&mut self, user: User) {
        self.user_names.put(
            user_name_key(&user.name),
            UserName { user: user.id, extensions: Extensions::default() },
            &mut self.dirty,
        );
        self.users.put(user.id, user, &mut self.dirty);
    }

    /// Deletes a user who has not enrolled. Such a user has no former names, so only the current name is deleted.
    pub(crate) fn delete_user(&mut self, id: UserId) {
        let Some(key) = self.users.get(&id).map(|user| user_name_key(&user.name)) else { return };
        self.user_names.remove(&key, &mut self.dirty);
        self.users.remove(&id, &mut self.dirty);
    }

    pub(crate) fn put_secret_users(&mut self, secret: &str, users: Option<Vec<UserId>>) {
        let key = name_key(secret);
        match users {
            Some(users) => {
                self.secret_users.put(key, SecretUsers { users, extensions: Extensions::default() }, &mut self.dirty);
            }
            None => self.secret_users.remove(&key, &mut self.dirty),
        }
    }

    pub(crate) fn put_rights(&mut self, rights: Rights) {
        self.rights_setting.put((), RightsSetting { rights, extensions: Extensions::default() }, &mut self.dirty);
    }

    pub fn api_key(&self, key: KeyId) -> Option<&ApiKey> {
        self.api_keys.get(&key)
    }

    /// All API keys, including recently expired or revoked ones.
    pub fn api_keys(&self) -> impl Iterator<Item = &ApiKey> {
        self.api_keys.iter().map(|(_, key)| key)
    }

    /// The keys that were created with `key`, directly or indirectly. Includes expired and revoked ones.
    pub fn key_descendants(&self, key: KeyId) -> Vec<&ApiKey> {
        let mut children = BTreeMap::<_, Vec<_>>::new();
        for child in self.api_keys() {
            children.entry(child.parent()).or_default().push(child);
        }

        let mut descendants = Vec::new();
        let mut parents = vec![key];
        while let Some(parent) = parents.pop() {
            let next = children.remove(&Some(parent)).unwrap_or_default();
            parents.extend(next.iter().map(|child| child.id));
            descendants.extend(next);
        }
        descendants
    }

    /// Finds an API key by the hash of its secret, and checks that it may be used at `now`.
    ///
    /// # Errors
    /// If the key is unknown, expired or revoked, or its owner is revoked.
    pub fn usable_key(&self, secret: &[u8; 32], now: Millis) -> Result<&ApiKey, KeyRefusal> {
        let key = self.indexes.key_secrets.get(secret).and_then(|id| self.api_key(*id)).ok_or(KeyRefusal::Unknown)?;
        self.check_key_use(key, now).map(|()| key)
    }

    /// Checks that an API key may be used at `now`.
    ///
    /// # Errors
    /// If the key is expired or revoked, or its owner is revoked.
    pub fn check_key_use(&self, key: &ApiKey, now: Millis) -> Result<(), KeyRefusal> {
        if let Some(at) = key.revoked_at {
            return Err(KeyRefusal::Revoked { at });
        }
        if self.is_revoked(key.owner) {
            return Err(KeyRefusal::OwnerRevoked { owner: key.owner });
        }
        if key.expires_at <= now { Err(KeyRefusal::Expired { at: key.expires_at }) } else { Ok(()) }
    }
}
