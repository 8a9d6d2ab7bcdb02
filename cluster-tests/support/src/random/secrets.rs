//! Random commands about secrets, their keys, and who may use them.

use hodei_state::{
    State,
    access::Rights,
    command::{AccessCommand, AddSecretsKey, Command, LinkSecret, PutSecret, Reseal, UsersChange},
    extensions::Extensions,
    ids::{Caller, SecretId, UserId},
    secrets_key::{KeyLink, Sealed, SealedItem},
};

use super::{ADMIN, Dice};

impl Dice {
    pub(super) fn secrets(&self, state: &State) -> (Caller, Command) {
        let (secret, name, extensions) =
            (SecretId(u128::from(self.a % 9)), format!("s{}", self.b % 3), Extensions::default());
        let user = UserId(u128::from(2 + self.a % 3));
        let users: Vec<_> =
            state.user_identities().filter_map(|person| person.caller.user()).take(usize::from(self.a % 3)).collect();
        let newest = state.newest_secrets_key().map_or([0; 8], |key| key.link.new_id());
        let command = match self.c % 8 {
            0 => {
                let link = KeyLink {
                    new: Sealed { key: newest, bytes: vec![1] },
                    old: Sealed { key: [self.a; 8], bytes: vec![2] },
                };
                Command::AddSecretsKey(Box::new(AddSecretsKey { request: self.b.into(), link, extensions }))
            }
            1 => {
                let item = state.stale_seals().next().unwrap_or(SealedItem::Secret(secret));
                let length = match item {
                    SealedItem::Secret(secret) => state.sealed_value(secret).len(),
                    SealedItem::CaKey(_) => 1,
                };
                let sealed = Sealed { key: newest, bytes: vec![9; length] };
                return (Caller::Node(1), Command::Reseal(Box::new(Reseal { item, sealed, extensions })));
            }
            2 => {
                let (source, reference, users) = ("vault".to_string(), "kv/db#key".to_string(), Some(users));
                Command::LinkSecret(Box::new(LinkSecret { secret, name, source, reference, users, extensions }))
            }
            3 => {
                let put = PutSecret { secret, name, key: [0; 8], sealed: vec![7; 40] };
                AccessCommand::PutRestrictedSecret { put, users, extensions }.into()
            }
            4 => AccessCommand::SetSecretUsers { name, change: UsersChange::Deny(users), extensions }.into(),
            5 => AccessCommand::SetSecretUsers { name, change: UsersChange::Everybody, extensions }.into(),
            6 => AccessCommand::RenameUser { user: users.first().copied().unwrap_or(user), name, extensions }.into(),
            _ => AccessCommand::SetRights {
                rights: [Rights::Shared, Rights::Owners][usize::from(self.a % 2)],
                extensions,
            }
            .into(),
        };
        (ADMIN, command)
    }
}
