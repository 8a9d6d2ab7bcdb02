//! Links a secret to a secret source.

use super::{Context, Result};
use crate::{
    command::{LinkSecret, PutSecret},
    ids::SecretId,
    invalid::check,
    more::More,
    secret_link::{self, SecretLink},
    state::State,
    validate,
};

impl State {
    /// Creates a secret, or a new version of one, whose value is in a source. It replaces a stored value or another link.
    pub(super) fn link_secret(&mut self, context: Context, link: &LinkSecret) -> Result {
        let LinkSecret { secret, name, source, reference, users, more: _ } = link;
        validate::secret_name(name, "name")?;
        check(*secret != SecretId(0), "id", "a UUIDv7")?;
        secret_link::validate(source, reference)?;
        if let Some(users) = users {
            self.check_users(users)?;
        }
        let was_stored = self.secret(*secret).is_some();
        let version = PutSecret { secret: *secret, name: name.clone(), key: [0; 8], sealed: Vec::new() };
        let outcome = self.put_secret_version(context, &version)?;
        // A repeated command writes no version.
        if !was_stored && self.secret(*secret).is_some() {
            let link = SecretLink { source: source.clone(), reference: reference.clone(), more: More::default() };
            self.secret_links.put(*secret, link, &mut self.dirty);
            if let Some(users) = users {
                self.restrict_secret(context, name, users);
            }
        }
        Ok(outcome)
    }
}
