//! Converts users that the state knows by their id alone.

use hodei_proto::v1;
use hodei_state::{
    State,
    ids::{Caller, UserId},
};

use super::to_proto::named;

/// A user with name and role. A user who has not enrolled has no role.
#[must_use]
pub fn user(state: &State, user: UserId) -> v1::Identity {
    match state.person(user) {
        Some(who) => named(state, &who),
        None => v1::Identity { role: v1::Role::Unspecified.into(), ..named(state, &Caller::User(user)) },
    }
}

/// The users of a secret; `None` if it is for everybody.
#[must_use]
pub fn of_secret(state: &State, secret: &str) -> Option<v1::SecretUsers> {
    let users = state.secret_users(secret)?.iter().map(|id| user(state, *id));
    Some(v1::SecretUsers { users: users.collect() })
}

/// Adds the name to an identity that was converted without the state.
pub fn add_name(state: &State, who: &mut v1::Identity) {
    if let (v1::Role::User | v1::Role::Admin, Ok(id)) = (who.role(), who.id.parse()) {
        state.name_of(Caller::User(id)).unwrap_or_default().clone_into(&mut who.name);
    }
}

/// An event with the names of its users.
#[must_use]
pub fn with_names(state: &State, mut event: v1::ExecutionEvent) -> v1::ExecutionEvent {
    for who in [&mut event.by, &mut event.issued, &mut event.revoked].into_iter().flatten() {
        add_name(state, who);
    }
    event
}

/// The digits of a text that may be a user's id or its end: at least four, in lower case and without hyphens.
#[must_use]
pub fn id_digits(text: &str) -> Option<String> {
    let digits = text.to_ascii_lowercase().replace('-', "");
    (digits.len() >= 4 && digits.bytes().all(|digit| digit.is_ascii_hexdigit())).then_some(digits)
}
