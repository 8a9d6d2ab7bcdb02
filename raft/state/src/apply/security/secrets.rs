//! Commands for secrets, and the record of which attempts were given them.

use std::collections::BTreeSet;

use crate::{
    apply::{Context, Result},
    command::{LinkSecret, PutSecret, validate},
    format::{extensions::Extensions, invalid::check},
    model::{
        access::registry_secret,
        fit,
        ids::{AttemptRef, Caller, SecretId, WorkerId},
        job::Job,
        outcome::{Outcome, Refusal},
        request::ONCE_LEVEL,
        secret::{
            ADMINISTRATORS, ADMINISTRATORS_LEVEL, MAX_BYTES, MAX_PAST_VERSIONS, MAX_SEAL_OVERHEAD, MAX_SECRETS,
            MAX_VALUE, Secret, SecretUse, WITHHOLDING_LEVEL,
        },
        secret_link::{self, SecretLink},
        service::Service,
        spec::JobSpec,
    },
    state::State,
};

impl State {
    /// Creates a secret, or a new version of one. If a version with this id was put before, the command is a repetition
    /// whose answer was lost: it changes nothing, even if newer versions exist.
    pub(in crate::apply) fn put_secret(&mut self, context: Context, put: &PutSecret) -> Result {
        validate::secret_name(&put.name, "name")?;
        check(put.secret != SecretId(0), "id", "a UUIDv7")?;
        check((1..=MAX_VALUE + MAX_SEAL_OVERHEAD).contains(&put.sealed.len()), "value", "1 byte to 64 KiB")?;

        let was_stored = self.secret(put.secret).is_some();
        let outcome = self.put_secret_version(context, put)?;
        // If the caller is a node, the secret holds the credentials of its first provider. Let no user's job use it.
        let is_for_provider = matches!(context.caller, Caller::Node(_)) && self.feature_level() >= WITHHOLDING_LEVEL;
        if is_for_provider && !was_stored && self.secret(put.secret).is_some() {
            self.restrict_secret(context, &put.name, &[]);
        }
        Ok(outcome)
    }

    /// Stores a new version of a secret in place of the old one, and ignores a repeated command. The caller has
    /// validated the name, id and size. `put.sealed` is the encrypted value, or empty if the value lives in an external
    /// source.
    pub(in crate::apply) fn put_secret_version(&mut self, context: Context, put: &PutSecret) -> Result {
        let len = put.sealed.len();
        let old = self.secret_named(&put.name).cloned();
        if let Some(old) = &old
            && (old.id == put.secret || old.past.contains(&put.secret))
        {
            return Ok(Outcome::SecretPut { version: old.version });
        }

        check(self.secret(put.secret).is_none(), "id", "an id that is not already in use")?;
        check(old.is_some() || self.secrets.len() < MAX_SECRETS, "name", "at most 1,000 secrets")?;
        let others = self.secrets().filter(|secret| secret.name != put.name);
        let bytes = others.map(|secret| u64::from(secret.len)).sum::<u64>() + len as u64;
        check(bytes <= MAX_BYTES, "value", "at most 16 MiB in all secrets together")?;

        let now = self.stamp();
        let mut past = Vec::new();
        if let Some(old) = &old {
            past.clone_from(&old.past);
            past.push(old.id);
            past.drain(..past.len().saturating_sub(MAX_PAST_VERSIONS));
            self.delete_secret(old.id);
        } else if self.feature_level() >= ADMINISTRATORS_LEVEL {
            self.put_secret_users(&put.name, Some(vec![ADMINISTRATORS]));
        }

        let version = old.as_ref().map_or(1, |old| old.version.saturating_add(1));
        let secret = Secret {
            id: put.secret,
            name: put.name.clone(),
            version,
            key: put.key,
            len: len as u32,
            created_at: old.map_or(now, |old| old.created_at),
            put_at: now,
            put_by: context.caller,
            past,
        };
        self.insert_secret(secret, &put.sealed);
        Ok(Outcome::SecretPut { version })
    }

    /// Removes a secret. Jobs that name it and have not started yet will fail.
    pub(in crate::apply) fn remove_secret(&mut self, secret: SecretId) -> Result {
        // The proposer has looked up the newest version, but a `put` may have overtaken its command. From this level on
        // the command is never a repeat, so it removes that newer version.
        let overtaken =
            || self.secrets().find(|newer| self.feature_level() >= ONCE_LEVEL && newer.past.contains(&secret));
        let Some(found) = self.secret(secret).or_else(overtaken) else { return Ok(Outcome::Unchanged) };

        let id = found.id;
        let name = found.name.clone();
        self.put_secret_users(&name, None);
        self.delete_secret(id);
        Ok(Outcome::Done)
    }

    /// Checks that all secrets in a spec exist and that the owner may use them. Otherwise the job would only fail
    /// later.
    ///
    /// # Errors
    /// If a secret does not exist or is for other users. The error names the first one.
    pub fn check_secrets(&self, spec: &JobSpec, services: &[Service], owner: Caller) -> Result<()> {
        let named = spec.extras.iter().flat_map(|extras| &extras.secrets).enumerate();
        for (index, secret) in named {
            if self.secret_named(&secret.name).is_none() {
                let expected = format!("the name of a secret, and there is none named {:?}", secret.name);
                return Err(Refusal::Invalid { field: format!("secrets[{index}].name"), expected });
            }
        }
        self.check_secret_users(spec, services, owner)
    }

    /// Checks that a user may use the secrets that a spec names. Below [`ADMINISTRATORS_LEVEL`], that includes the
    /// registry credentials for its image and for `services`.
    ///
    /// # Errors
    /// A secret is for other users. The error names the first one.
    pub fn check_secret_users(&self, spec: &JobSpec, services: &[Service], user: Caller) -> Result<()> {
        if !self.has_restricted_secrets() {
            return Ok(());
        }
        let images = fit::image(spec).into_iter().chain(services.iter().map(|service| service.image.as_str()));
        let registries: Vec<_> =
            images.filter(|_| self.feature_level() < ADMINISTRATORS_LEVEL).map(registry_secret).collect();
        let secrets = spec.extras.iter().flat_map(|extras| &extras.secrets);
        let mut names = secrets.map(|secret| &secret.name).chain(&registries);

        match names.find(|name| self.is_secret_denied(name, user)) {
            Some(name) => {
                Err(Refusal::Forbidden { reason: format!("{} may not use the secret {name}", self.display_name(user)) })
            }
            None => Ok(()),
        }
    }

    /// Checks that an attempt may be given the secrets of its spec now.
    ///
    /// # Errors
    /// If a secret is for other users, or the job's owner is revoked and so must not see rotated values.
    pub fn check_secret_recipient(&self, spec: &JobSpec, owner: Caller) -> Result<()> {
        self.check_secret_users(spec, &[], owner)?;
        if spec.extras.as_ref().is_some_and(|extras| !extras.secrets.is_empty()) && self.is_revoked(owner) {
            return Err(Refusal::Forbidden {
                reason: format!("{} was revoked, and gets no secrets", self.display_name(owner)),
            });
        }
        Ok(())
    }

    /// Records the name and version of each secret that an attempt is given, and returns them.
    pub(in crate::apply) fn record_secret_uses(
        &mut self,
        context: Context,
        job: &Job,
        spec: &JobSpec,
        attempt: AttemptRef,
        worker: WorkerId,
    ) -> Vec<(String, u64)> {
        // If this check fails, the gateway withholds all secrets from the attempt, so there is nothing to record.
        let access_check = if self.feature_level() >= WITHHOLDING_LEVEL {
            self.check_secret_recipient(spec, job.owner)
        } else {
            self.check_secret_users(spec, &[], job.owner)
        };
        if access_check.is_err() {
            return Vec::new();
        }

        let named = spec.extras.iter().flat_map(|extras| &extras.secrets);
        // A secret that the spec names twice is recorded once.
        let known = named.filter_map(|secret| self.secret_named(&secret.name));
        let secrets: BTreeSet<_> = known.map(|secret| (secret.name.clone(), secret.version)).collect();
        let secrets: Vec<_> = secrets.into_iter().collect();
        if !secrets.is_empty() {
            let used = SecretUse { attempt, worker, owner: job.owner, at: self.stamp(), secrets: secrets.clone() };
            self.put_secret_use((context.index, context.offset), used);
        }
        secrets
    }

    /// Creates a secret, or a new version of one, whose value lives in a secret source. This replaces a stored value or
    /// another link.
    pub(in crate::apply) fn link_secret(&mut self, context: Context, link: &LinkSecret) -> Result {
        let LinkSecret { secret, name, source, reference, users, extensions: _ } = link;
        validate::secret_name(name, "name")?;
        check(*secret != SecretId(0), "id", "a UUIDv7")?;
        secret_link::validate(source, reference)?;
        let users = users.as_deref().map(|users| self.users_after_put(name, users)).transpose()?;

        let was_stored = self.secret(*secret).is_some();
        let version = PutSecret { secret: *secret, name: name.clone(), key: [0; 8], sealed: Vec::new() };
        let outcome = self.put_secret_version(context, &version)?;
        // Store the link only if a new version was written, which is not the case for a repeated command.
        if !was_stored && self.secret(*secret).is_some() {
            let link =
                SecretLink { source: source.clone(), reference: reference.clone(), extensions: Extensions::default() };
            self.secret_links.put(*secret, link, &mut self.dirty);
            if let Some(users) = &users {
                self.restrict_secret(context, name, users);
            }
        }
        Ok(outcome)
    }
}
