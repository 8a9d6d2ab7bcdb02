//! The configuration of a store: its location, settings and source of credentials.

use std::{
    collections::BTreeMap,
    fmt,
    path::{Path as FilePath, PathBuf},
    sync::{Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use object_store::{
    ClientConfigKey, ObjectStore, RetryConfig,
    aws::{AmazonS3, AmazonS3Builder, AmazonS3ConfigKey, AwsCredentialProvider},
    local::LocalFileSystem,
    path::Path,
};
use reqwest::Url;
use serde::{Deserialize, Deserializer, Serialize, de};

/// The settings that users may give for a bucket. Keys and tokens are excluded, because many users may be able to read
/// the configuration file.
const SETTINGS: [&str; 7] = [
    "region",
    "endpoint",
    "allow_http",
    "virtual_hosted_style_request",
    "server_side_encryption",
    "sse_kms_key_id",
    "checksum_algorithm",
];
/// Effectively disables the timeouts of `object_store`, which count from the start of a request. A transfer should time
/// out only when it is idle.
const NO_TIMEOUT: Duration = Duration::from_secs(30 * 86_400);
/// How often a request is retried. The number is low, so that a failing call returns its real error before the caller
/// times out.
const MAX_RETRIES: usize = 4;

/// The configuration of a store.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct StoreConfig {
    /// `s3://BUCKET/PREFIX` or `file:///DIRECTORY`.
    pub to: String,
    /// Settings of the bucket.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub settings: BTreeMap<String, Setting>,
    #[serde(default, skip_serializing_if = "Credentials::is_default")]
    pub credentials: Credentials,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Credentials {
    /// Environment variables such as `AWS_ACCESS_KEY_ID`.
    #[default]
    Variables,
    /// The machine's role, from the cloud's instance metadata service.
    Machine,
}

impl Credentials {
    #[allow(clippy::trivially_copy_pass_by_ref, reason = "serde passes a reference")]
    fn is_default(&self) -> bool {
        *self == Self::default()
    }
}

/// A TOML string, integer or boolean, converted to a string.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Setting(pub String);

impl<'de> Deserialize<'de> for Setting {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct Scalar;

        impl de::Visitor<'_> for Scalar {
            type Value = Setting;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("a string, a number, true or false")
            }

            fn visit_str<E>(self, text: &str) -> Result<Setting, E> {
                Ok(Setting(text.to_owned()))
            }

            fn visit_bool<E>(self, flag: bool) -> Result<Setting, E> {
                Ok(Setting(flag.to_string()))
            }

            fn visit_i64<E>(self, number: i64) -> Result<Setting, E> {
                Ok(Setting(number.to_string()))
            }
        }

        deserializer.deserialize_any(Scalar)
    }
}

impl StoreConfig {
    /// Validates the syntax of all fields, without network or disk access.
    pub fn check(&self) -> Result<(), String> {
        let invalid = |expected: &str| Err(format!("to: {:?}: expected {expected}", self.to));

        if let Some(directory) = self.to.strip_prefix("file://") {
            return match self.settings.keys().next() {
                Some(name) => Err(format!("settings.{name}: a directory has no settings")),
                None if directory.starts_with('/') => Ok(()),
                None => invalid("file:// and an absolute path"),
            };
        }

        let Some(bucket) = self.to.strip_prefix("s3://") else {
            return invalid("s3://BUCKET/PREFIX or file:///DIRECTORY");
        };
        if !is_name(bucket.split('/').next().unwrap_or_default()) {
            return invalid("the name of a bucket: letters, digits, `.`, `-` and `_`");
        }

        for (name, Setting(value)) in &self.settings {
            if !SETTINGS.contains(&name.as_str()) {
                return Err(format!("settings.{name}: expected one of {}", SETTINGS.join(", ")));
            }
            check_value(name, value).map_err(|expected| format!("settings.{name}: expected {expected}"))?;
        }
        Ok(())
    }

    /// Validates the settings together with the `AWS_*` environment variables.
    pub(crate) fn check_environment(&self) -> Result<(), String> {
        use AmazonS3ConfigKey as Key;
        if self.directory().is_some() {
            return Ok(());
        }

        let builder = self.builder()?;
        let value = |key| builder.get_config_value(&key);
        for (key, name) in [
            (Key::Endpoint, "endpoint"),
            (Key::Region, "region"),
            (Key::AccessKeyId, "access_key_id"),
            (Key::SecretAccessKey, "secret_access_key"),
            (Key::Token, "session_token"),
        ] {
            let invalid = |expected| format!("AWS_{}: expected {expected}", name.to_ascii_uppercase());
            if let Some(value) = value(key) {
                check_value(name, &value).map_err(invalid)?;
            }
        }

        let allows_http = value(Key::Client(ClientConfigKey::AllowHttp)).is_some_and(|flag| flag != "false");
        if value(Key::Endpoint).is_some_and(|url| url.starts_with("http://")) && !allows_http {
            return Err("settings.endpoint: expected https://, or allow_http = true".to_owned());
        }

        // Each item is one way to supply credentials. If none is complete, `object_store` falls back to the instance
        // metadata address and trusts any server there. Users must opt in to that with `credentials = "machine"`.
        let sources: [&[Key]; 4] = [
            &[Key::AccessKeyId, Key::SecretAccessKey],
            &[Key::WebIdentityTokenFile, Key::RoleArn],
            &[Key::ContainerCredentialsRelativeUri],
            &[Key::ContainerCredentialsFullUri, Key::ContainerAuthorizationTokenFile],
        ];
        let has_credentials = sources.iter().any(|keys| keys.iter().all(|key| value(*key).is_some()));
        if self.credentials == Credentials::Variables && !has_credentials {
            return Err(format!(
                "no credentials for {}: set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or `credentials = \"machine\"` if this machine has a role",
                self.to
            ));
        }
        Ok(())
    }

    /// Masks the endpoint's user and password in a message.
    pub fn redact(&self, text: &str) -> String {
        let user = self.settings.get("endpoint").and_then(|url| Some(url.0.split_once("://")?.1.rsplit_once('@')?.0));
        user.map_or_else(|| text.to_owned(), |user| text.replace(&format!("{user}@"), "***@"))
    }

    /// The store's directory, or `None` for a bucket.
    pub(crate) fn directory(&self) -> Option<PathBuf> {
        self.to.strip_prefix("file://").map(PathBuf::from)
    }

    /// The key of an object. The library percent-encodes some characters of the prefix, and drops empty segments.
    pub(crate) fn path(&self, name: &str) -> Path {
        Path::from(format!("{}/{name}", self.bucket_and_prefix().1))
    }

    fn bucket_and_prefix(&self) -> (&str, &str) {
        let rest = self.to.strip_prefix("s3://").unwrap_or_default();
        rest.split_once('/').unwrap_or((rest, ""))
    }

    fn builder(&self) -> Result<AmazonS3Builder, String> {
        let mut builder = AmazonS3Builder::from_env()
            .with_bucket_name(self.bucket_and_prefix().0)
            .with_config(AmazonS3ConfigKey::Client(ClientConfigKey::Timeout), format!("{}s", NO_TIMEOUT.as_secs()))
            .with_config(AmazonS3ConfigKey::Client(ClientConfigKey::ConnectTimeout), "5s")
            .with_retry(RetryConfig { max_retries: MAX_RETRIES, retry_timeout: NO_TIMEOUT, ..RetryConfig::default() })
            // Objects are deleted one at a time, and not every store has DeleteObjects.
            .with_disable_bulk_delete(true);

        for (name, Setting(value)) in &self.settings {
            let key = name.parse().map_err(|error: object_store::Error| format!("settings.{name}: {error}"))?;
            builder = builder.with_config(key, value);
        }
        Ok(builder)
    }

    /// Opens the store. Blocking.
    pub(crate) fn open(&self) -> Result<Box<dyn ObjectStore>, String> {
        if let Some(directory) = self.directory() {
            return directory_store(&directory);
        }
        Ok(Box::new(build_client(self.builder()?.with_credentials(self.credential_provider()?))?))
    }

    /// The source of the bucket's credentials. It fetches those of a role again only when they are about to expire.
    fn credential_provider(&self) -> Result<AwsCredentialProvider, String> {
        let mut providers = credential_providers();
        if let Some((_, provider)) = providers.iter().find(|(config, _)| config == self) {
            return Ok(provider.clone());
        }

        // The provider must keep no connection, because that would end with the runtime of the call that opened it.
        let builder = self.builder()?.with_config(AmazonS3ConfigKey::Client(ClientConfigKey::PoolMaxIdlePerHost), "0");
        let provider = build_client(builder)?.credentials().clone();
        providers.push((self.clone(), provider.clone()));
        Ok(provider)
    }

    /// Makes the next call fetch new credentials.
    pub(crate) fn forget_credentials(&self) {
        credential_providers().retain(|(config, _)| config != self);
    }
}

/// The credential provider of each bucket. They belong to the process, because each backup opens its store again, and
/// each call builds its own client.
fn credential_providers() -> MutexGuard<'static, Vec<(StoreConfig, AwsCredentialProvider)>> {
    static PROVIDERS: Mutex<Vec<(StoreConfig, AwsCredentialProvider)>> = Mutex::new(Vec::new());
    PROVIDERS.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Builds a client with the machine's CA certificates. A machine without any can still use plain HTTP.
fn build_client(builder: AmazonS3Builder) -> Result<AmazonS3, String> {
    let endpoints = [AmazonS3ConfigKey::S3Endpoint, AmazonS3ConfigKey::Endpoint];
    let endpoint = endpoints.iter().find_map(|key| builder.get_config_value(key));

    let mut built = builder.clone().build();
    if built.is_err() && endpoint.is_some_and(|url| url.starts_with("http://")) {
        built = builder.with_config(AmazonS3ConfigKey::Client(ClientConfigKey::NoSystemCertificates), "true").build();
    }
    built.map_err(|error| format!("settings: {}", crate::root_cause(&error)))
}

/// Whether `text` is a valid name for a bucket or a region. Such names become part of a URL.
fn is_name(text: &str) -> bool {
    !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b".-_:".contains(&byte))
}

/// Validates a setting that `object_store` would put into a URL or a header unescaped.
fn check_value(name: &str, value: &str) -> Result<(), &'static str> {
    let is_plain = value.bytes().all(|byte| byte.is_ascii_graphic());
    let is_url = || ["http://", "https://"].iter().any(|scheme| value.starts_with(scheme)) && Url::parse(value).is_ok();
    match name {
        "endpoint" if !is_plain || !is_url() => Err("a URL such as https://s3.example.com:9000"),
        "region" if !value.is_empty() && !is_name(value) => Err("a region such as eu-west-1"),
        "checksum_algorithm" if !value.eq_ignore_ascii_case("sha256") => Err("sha256"),
        _ if value.contains(char::is_control) => Err("a value without line breaks"),
        _ => Ok(()),
    }
}

fn directory_store(directory: &FilePath) -> Result<Box<dyn ObjectStore>, String> {
    // Do not create a missing directory: that would hide that its file system is not mounted.
    if !directory.is_dir() {
        return Err("no such directory; is its file system mounted?".to_owned());
    }
    let store = LocalFileSystem::new_with_prefix(directory);
    let store = store.map_err(|error| format!("to: {}", crate::root_cause(&error)))?;
    Ok(Box::new(store.with_fsync(true)))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn refused(to: &str, settings: &[(&str, &str)]) -> String {
        let settings = settings.iter().map(|(key, value)| ((*key).to_owned(), Setting((*value).to_owned()))).collect();
        let config = StoreConfig { to: to.to_owned(), settings, ..StoreConfig::default() };
        config.check().and_then(|()| config.check_environment()).and_then(|()| config.open().map(drop)).unwrap_err()
    }

    #[test]
    fn a_wrong_place_names_its_field() {
        assert!(refused("/mnt/backup", &[]).starts_with("to: \"/mnt/backup\": expected s3://"));
        assert!(refused("s3://", &[]).starts_with("to: "));
        assert!(refused("file://mnt", &[]).contains("absolute"));
        assert!(refused("file:///none/such", &[]).contains("mounted"));
        assert!(
            refused("s3://b", &[("secret_access_key", "x")])
                .starts_with("settings.secret_access_key: expected one of region")
        );
        assert!(refused("file:///", &[("region", "x")]).starts_with("settings.region"));
        assert!(refused("s3://my bucket/a", &[]).starts_with("to: "));
        for endpoint in ["127.0.0.1:9000", "minio:9000", "https://a b", "https://", "http://127.0.0.1:9000"] {
            assert!(refused("s3://b", &[("endpoint", endpoint)]).starts_with("settings.endpoint"), "{endpoint}");
        }
    }

    #[test]
    fn a_password_in_the_endpoint_is_not_shown() {
        let settings = [("endpoint".to_owned(), Setting("https://me:p@ss@s3.test".to_owned()))].into();
        let config = StoreConfig { settings, ..StoreConfig::default() };
        assert_eq!(config.redact("endpoint = 'https://me:p@ss@s3.test'"), "endpoint = 'https://***@s3.test'");
    }
}
