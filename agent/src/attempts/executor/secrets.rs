//! The secrets of a job. Their values are in the memory of this process, of the watchdog and of the job. They are never
//! on a disk, and never in the environment or the arguments of another process.

use std::{collections::BTreeMap, ffi::CString, io, os::fd::OwnedFd};

use hodei_proto::v1::{JobSpec, SecretValue};

use crate::{
    host::disk,
    log::mask,
    process::{
        spawn::c_string,
        start_error::{StartError, StartErrorKind},
    },
};

#[derive(Debug, Default)]
pub struct Secrets {
    values: Vec<SecretValue>,
    missing: String,
}

impl Secrets {
    /// `missing` is the name of a secret that the node could not provide, or empty.
    pub fn new(values: Vec<SecretValue>, missing: String) -> Self {
        Self { values, missing }
    }

    /// Checks that the node has sent every secret that the spec names.
    pub fn check(&self, spec: &JobSpec) -> Result<(), StartError> {
        let was_sent = |name: &str, env: &str| self.values.iter().any(|value| value.name == name && value.env == env);
        let first_missing =
            || spec.secrets.iter().find(|named| !was_sent(&named.name, &named.env)).map(|named| &named.name);
        let missing = if self.missing.is_empty() { first_missing() } else { Some(&self.missing) };

        match missing {
            Some(name) => {
                let message = format!("secret {name}: it was removed, or the node that sent the job cannot decrypt it");
                Err(StartError { kind: StartErrorKind::NoSecret, message })
            }
            None => Ok(()),
        }
    }

    /// The secrets that the job gets as environment variables.
    pub fn environment(&self) -> impl Iterator<Item = (String, String)> {
        self.values.iter().filter(|value| !value.env.is_empty()).map(|value| (value.env.clone(), value.value.clone()))
    }

    /// The secrets without an environment variable, as one JSON object for the job's stdin; `None` if there are none.
    /// Unlike a pipe, an in-memory file needs no writer while the job reads, and always ends with EOF.
    pub fn stdin(&self) -> Result<Option<OwnedFd>, StartError> {
        let values = self.values.iter().filter(|value| value.env.is_empty());
        let values: BTreeMap<_, _> = values.map(|value| (&value.name, &value.value)).collect();
        if values.is_empty() {
            return Ok(None);
        }

        let write = || disk::memory_file(c"hodei-secrets", (serde_json::to_string(&values)? + "\n").as_bytes());
        write()
            .map(|file| Some(file.into()))
            .map_err(|error| StartError::shortage("cannot write the secrets to memory", &error))
    }

    /// The strings to mask in the job's output.
    pub fn masked(&self) -> Result<Vec<CString>, StartError> {
        let texts = mask::patterns(self.values.iter().map(|value| value.value.as_str()));
        let texts = texts.into_iter().map(c_string).collect::<io::Result<_>>();
        texts.map_err(|error| StartError::io("secrets", &error))
    }
}

#[cfg(test)]
mod tests {
    use std::{fs::File, io::Read as _};

    use hodei_proto::v1::SecretRef;

    use super::*;

    fn value(name: &str, env: &str) -> SecretValue {
        SecretValue { name: name.to_owned(), env: env.to_owned(), value: format!("value of {name}") }
    }

    fn spec(named: &[(&str, &str)]) -> JobSpec {
        let secrets = named.iter().map(|(name, env)| SecretRef { name: (*name).into(), env: (*env).into() });
        JobSpec { secrets: secrets.collect(), ..JobSpec::default() }
    }

    #[test]
    fn secrets_for_variables_are_not_in_the_input() {
        let secrets = Secrets::new(vec![value("a", ""), value("b", "B"), value("c\"", "")], String::new());
        let mut text = String::new();
        File::from(secrets.stdin().unwrap().unwrap()).read_to_string(&mut text).unwrap();
        assert_eq!(text, "{\"a\":\"value of a\",\"c\\\"\":\"value of c\\\"\"}\n");
        assert_eq!(secrets.environment().collect::<Vec<_>>(), [("B".to_owned(), "value of b".to_owned())]);
        assert!(Secrets::default().stdin().unwrap().is_none());
        assert!(!format!("{secrets:?}").contains("value of"), "never shown by accident");
    }

    #[test]
    fn a_missing_secret_is_named() {
        let none = Secrets::new(Vec::new(), "db".to_owned());
        let error = none.check(&spec(&[("db", "")])).unwrap_err();
        assert!(error.kind == StartErrorKind::NoSecret && error.message.contains("db"), "{error:?}");
        let other = Secrets::new(vec![value("db", "")], String::new());
        assert!(other.check(&spec(&[("db", "")])).is_ok());
        assert!(other.check(&spec(&[("db", ""), ("db", "DB")])).is_err(), "from a node that knows none");
        assert!(Secrets::default().check(&spec(&[])).is_ok());
    }
}
