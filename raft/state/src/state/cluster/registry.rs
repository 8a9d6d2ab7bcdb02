//! Reads tokens, members and identities.

use crate::model::{
    ids::{Caller, NodeId, TokenId, UserId},
    registry::{Identity, Member, Token, TokenUse},
};
use crate::state::State;

impl State {
    pub fn token(&self, token: TokenId) -> Option<&Token> {
        self.tokens.get(&token)
    }

    /// All tokens, including those that are no longer valid.
    pub fn tokens(&self) -> impl Iterator<Item = &Token> {
        self.tokens.iter().map(|(_, token)| token)
    }

    /// The enrollments that have used a token.
    pub fn token_uses(&self, token: TokenId) -> impl Iterator<Item = &TokenUse> {
        self.token_uses.range((token, [0; 16])..=(token, [0xff; 16])).map(|(_, used)| used)
    }

    /// A member, even if it was removed.
    pub fn member(&self, node: NodeId) -> Option<&Member> {
        self.members.get(&node)
    }

    /// Whether the node is a member now.
    pub fn is_member(&self, node: NodeId) -> bool {
        self.member(node).is_some_and(|member| member.removed_at.is_none())
    }

    /// Finds an older member with the same address as `newcomer`. Two nodes cannot share an address, so if `newcomer`
    /// is reachable there, the older member has lost its disk and has joined again as `newcomer`.
    pub fn predecessor_at_address(&self, newcomer: NodeId) -> Option<&Member> {
        let newcomer = self.member(newcomer).filter(|member| member.removed_at.is_none())?;
        let mut older = self.members().take_while(|member| member.id < newcomer.id);
        older.find(|old| old.removed_at.is_none() && old.address.eq_ignore_ascii_case(&newcomer.address))
    }

    /// All members, including removed ones.
    pub fn members(&self) -> impl Iterator<Item = &Member> {
        self.members.iter().map(|(_, member)| member)
    }

    /// The identity of an enrolled node, agent or user.
    pub fn identity(&self, caller: Caller) -> Option<&Identity> {
        self.identities.get(&caller)
    }

    /// All identities, including revoked ones.
    pub fn identities(&self) -> impl Iterator<Item = &Identity> {
        self.identities.iter().map(|(_, identity)| identity)
    }

    /// Users and administrators, including revoked ones.
    pub fn user_identities(&self) -> impl Iterator<Item = &Identity> {
        // Users and administrators sort after nodes and agents.
        self.identities.range(Caller::User(UserId(0))..).map(|(_, identity)| identity)
    }

    /// Whether a public key belongs to the caller and is not revoked. Does not check whether the caller is revoked.
    pub fn has_key(&self, caller: Caller, key: &[u8; 32]) -> bool {
        match self.user_keys.get(key) {
            Some(row) if row.owner == caller => row.revoked_at.is_none(),
            _ => self.identity(caller).is_some_and(|identity| identity.key == *key),
        }
    }

    /// The keys for which [`State::has_key`] holds.
    pub fn keys_of(&self, caller: Caller) -> impl Iterator<Item = [u8; 32]> {
        let first = self.identity(caller).map(|identity| identity.key);
        let further = self.user_keys.iter().map(|(key, _)| *key).filter(move |key| Some(*key) != first);
        first.into_iter().chain(further).filter(move |key| self.has_key(caller, key))
    }

    /// Whether another key has replaced this key of a user.
    pub fn is_key_replaced(&self, key: &[u8; 32]) -> bool {
        self.user_keys.get(key).is_some_and(|row| row.revoked_at.is_some())
    }

    /// Whether this caller's requests must be refused, because its identity is unknown or was revoked.
    pub fn is_revoked(&self, caller: Caller) -> bool {
        self.identity(caller).is_none_or(|identity| identity.revoked_at.is_some())
    }
}
