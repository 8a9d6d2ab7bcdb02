//! Further keys of a user, such as that of a second laptop, and the replacement of all keys by one.

use std::result::Result as StdResult;

use super::Context;
use crate::format::{invalid::check, more::More};
use crate::model::{
    access::{MAX_USER_KEYS, TokenBinding, UserKey},
    events::Event,
    ids::{Caller, TokenId, UserId},
    key::ApiKey,
    outcome::Refusal,
    registry::Token,
};
use crate::state::State;

impl State {
    /// The enrolled user who is to get a further key.
    pub(super) fn key_holder(&self, user: UserId, replace: bool) -> StdResult<Caller, Refusal> {
        let who = self.person(user).ok_or(Refusal::UnknownPerson { person: user })?;
        check(!self.is_revoked(who), "user", "a user who is not revoked")?;
        check(
            replace || self.keys_of(who).count() < MAX_USER_KEYS,
            "user",
            "a user with fewer than 32 keys, or --replace",
        )?;
        Ok(who)
    }

    pub(super) fn add_user_key(&mut self, who: Caller, key: [u8; 32]) {
        self.user_keys.put(key, UserKey { who, revoked_at: None, more: More::default() }, &mut self.dirty);
    }

    /// Revokes a user's keys, and all that the holder of one could have made to get in again: API keys, and tokens but `spared`.
    pub(super) fn revoke_user_keys(
        &mut self,
        context: Context,
        who: Caller,
        spared: TokenId,
    ) -> StdResult<(), Refusal> {
        for key in self.keys_of(who).collect::<Vec<_>>() {
            self.user_keys.put(
                key,
                UserKey { who, revoked_at: Some(self.stamp()), more: More::default() },
                &mut self.dirty,
            );
        }
        let is_for_user = |token: &Token| matches!(token.binding(), Some(TokenBinding::User { user, .. }) if who.user() == Some(user));
        let tokens =
            self.tokens().filter(|token| token.id != spared && (token.created_by == who || is_for_user(token)));
        for token in tokens.map(|token| token.id).collect::<Vec<_>>() {
            self.revoke_token(context, token)?;
        }
        for key in
            self.api_keys().filter(|key| key.owner == who && key.revoked_at.is_none()).cloned().collect::<Vec<_>>()
        {
            self.emit(&Event::KeyRevoked { key: key.id, by: context.caller });
            self.put_api_key(ApiKey { revoked_at: Some(self.stamp()), ..key });
        }
        Ok(())
    }
}
