//! Additional keys of a user, such as the key of a second laptop, and the replacement of all keys by a new one.

use crate::{
    apply::{Context, Result},
    format::{extensions::Extensions, invalid::check},
    model::{
        access::{MAX_USER_KEYS, TokenBinding, UserKey},
        events::Event,
        ids::{Caller, TokenId, UserId},
        key::ApiKey,
        outcome::Refusal,
        registry::Token,
    },
    state::State,
};

/// From this feature level on, replacing a user's keys pauses the user's schedules.
const PAUSING_LEVEL: u32 = 9;

impl State {
    /// Checks that a user is enrolled and may get another key, and returns the user's identity.
    pub(in crate::apply) fn key_holder(&self, user: UserId, replace: bool) -> Result<Caller> {
        let holder = self.enrolled_user(user).ok_or(Refusal::UnknownUser { user })?;
        check(!self.is_revoked(holder), "user", "a user who is not revoked")?;
        check(
            replace || self.keys_of(holder).count() < MAX_USER_KEYS,
            "user",
            "a user with fewer than 32 keys, or --replace",
        )?;
        Ok(holder)
    }

    pub(in crate::apply) fn add_user_key(&mut self, holder: Caller, key: [u8; 32]) {
        self.user_keys.put(
            key,
            UserKey { owner: holder, revoked_at: None, extensions: Extensions::default() },
            &mut self.dirty,
        );
    }

    /// Pauses a user's schedules, because a thief of a key may have put them.
    pub(in crate::apply) fn pause_after_key_loss(&mut self, holder: Caller, by: Caller) {
        if self.feature_level() >= PAUSING_LEVEL {
            self.pause_schedules_of(holder, by);
        }
    }

    /// Revokes a user's keys, and every credential with which a thief of a key could regain access: the user's API
    /// keys, and all tokens by or for the user except `spared`.
    pub(in crate::apply) fn revoke_user_keys(
        &mut self,
        context: Context,
        holder: Caller,
        spared: TokenId,
    ) -> Result<()> {
        for key in self.keys_of(holder).collect::<Vec<_>>() {
            self.user_keys.put(
                key,
                UserKey { owner: holder, revoked_at: Some(self.stamp()), extensions: Extensions::default() },
                &mut self.dirty,
            );
        }

        let is_for_user = |token: &Token| match token.binding() {
            Some(TokenBinding::User { user, .. }) => holder.user() == Some(user),
            _ => false,
        };
        let tokens =
            self.tokens().filter(|token| token.id != spared && (token.created_by == holder || is_for_user(token)));
        for token in tokens.map(|token| token.id).collect::<Vec<_>>() {
            self.revoke_token(context, token)?;
        }

        let api_keys = self.api_keys().filter(|key| key.owner == holder && key.revoked_at.is_none());
        for key in api_keys.cloned().collect::<Vec<_>>() {
            self.emit(&Event::KeyRevoked { key: key.id, by: context.caller });
            self.put_api_key(ApiKey { revoked_at: Some(self.stamp()), ..key });
        }
        Ok(())
    }
}
