//! `enroll`: exchanges a token for role user or admin for an identity.
//!
//! ```text
//! DIR/key.pem         0600; on disk before the token is sent to any node
//! DIR/enrolment.toml  the nonce; removed once the certificate is written
//! DIR/ca.pem
//! DIR/cert.pem        written last: a directory with this file is an identity
//! ```
//!
//! After a definite refusal, the files are removed. If the answer was lost, key and nonce stay, so that the same
//! command with the same token succeeds.

use std::{
    fs::{self, File, TryLockError},
    io,
    path::{Path, PathBuf},
};

use hodei_api_types::json;
use hodei_client::{
    enroll::{self, CompletedEnrollment, EnrollmentError},
    files::Files,
    pki::subject::Subject,
};
use hodei_common::{durable, file_lock::FileLock, token::Token};
use hodei_state::ids::Role;
use serde::Serialize;

use crate::{
    Global,
    client_file::{self, SetDefaultOutcome},
    exit::{CommandResult, Failure},
    output::{self, Output},
};

const FILES: enroll::EnrollmentFiles = enroll::EnrollmentFiles { key: "key.pem", nonce: "enrolment.toml" };
const CERTIFICATE: &str = "cert.pem";
const CA_BUNDLE: &str = "ca.pem";

/// Join a cluster as a user, with a token from its administrator.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Example:\n  hodei-node enroll 10.0.0.1:50051,10.0.0.2:50051 --token \"$(cat token)\"\n\nYour key and certificate are stored in ~/.config/hodei/identity, or in the directory of --identity. If `init` or `dev`\nalready uses that name, the directory is identity-2.\nThe cluster becomes your default, unless you already have a default other than a `dev` cluster."
)]
pub struct Args {
    /// Nodes of the cluster, as comma-separated HOST:PORT
    #[arg(value_name = "ADDR[,ADDR]", value_delimiter = ',', required = true)]
    addresses: Vec<String>,
    /// Token from `hodei-node token create --role user` (or `admin`)
    #[arg(long, value_name = "T", env = "HODEI_TOKEN", hide_env_values = true)]
    token: String,
}

struct Enrolled {
    subject: Subject,
    directory: PathBuf,
    servers: Vec<String>,
    default: bool,
}

impl Output for Enrolled {
    fn table(&self) -> String {
        let identity = self.subject.caller;
        let cluster = self.subject.cluster;
        let directory = self.directory.display();
        let usage_hint = if self.default {
            "it is your default now".to_owned()
        } else {
            format!(
                "your default is unchanged, so use it with --identity {directory} --server {}",
                self.servers.join(",")
            )
        };
        format!("enrolled as {identity} of cluster {cluster}; the identity is in {directory}; {usage_hint}")
    }

    fn json(&self) -> impl Serialize {
        json::EnrolledIdentity {
            cluster_id: self.subject.cluster.to_string(),
            role: hodei_client::pki::subject::role(self.subject.caller).as_str(),
            id: self.subject.caller.to_string().rsplit('/').next().unwrap_or_default().to_owned(),
            identity: self.directory.display().to_string(),
            servers: self.servers.clone(),
            default: self.default,
        }
    }

    fn quiet(&self) -> String {
        self.directory.display().to_string()
    }
}

impl Args {
    pub async fn run(self, global: &Global) -> CommandResult {
        let token: Token = self.token.parse().map_err(|error| Failure::bad_input(format!("--token: {error}")))?;
        if !matches!(token.role, Role::User | Role::Admin) {
            let message = format!("the token is for role {}; `enroll` needs one for role user or admin", token.role);
            return Err(Failure::not_allowed(message));
        }
        let addresses: Vec<_> =
            self.addresses.iter().map(|address| hodei_client::with_default_port(address)).collect::<Result<_, _>>()?;

        let path = match &global.identity {
            Some(dir) => dir.clone(),
            None => client_file::new_identity_dir()
                .await
                .ok_or_else(|| Failure::bad_input("no home directory: give --identity DIR"))?,
        };
        let directory = IdentityDirectory::open(&path)?;

        // Only nodes advertise an address.
        let advertised_address = "";
        let enrollment =
            enroll::exchange(&directory.files, FILES, &addresses, &token, advertised_address, global.request_timeout)
                .await;
        let admitted = match enrollment {
            Ok(admitted) => admitted,
            Err(refused) => return directory.abort(refused),
        };
        directory.store_certificates(&admitted)?;

        let identity_path = fs::canonicalize(&path).unwrap_or(path);
        let servers = servers(addresses, &admitted);
        let is_default = match client_file::set_default("", &servers, &identity_path).await {
            SetDefaultOutcome::Set { .. } => true,
            SetDefaultOutcome::AlreadySet => false,
            SetDefaultOutcome::Failed(reason) => {
                output::note(format_args!("warning: {reason}"));
                false
            }
        };
        let enrolled = Enrolled { subject: admitted.subject, directory: identity_path, servers, default: is_default };
        output::print(global.output, &enrolled)?;
        output::warn(&admitted.response.warnings);
        Ok(0)
    }
}

/// The servers that the user named, followed by all other members, so that the user can reach the cluster if a node
/// fails.
fn servers(named: Vec<String>, admitted: &CompletedEnrollment) -> Vec<String> {
    let mut servers = named;
    for address in admitted.response.members.values() {
        if !servers.contains(address) {
            servers.push(address.clone());
        }
    }
    servers
}

/// The identity's directory, which is locked as long as this process uses it.
struct IdentityDirectory {
    files: Files,
    /// The directories that this command has created, innermost first.
    created_dirs: Vec<PathBuf>,
    /// Released when dropped.
    _lock: FileLock,
}

impl IdentityDirectory {
    /// Creates and locks the directory. Fails if it already has a certificate or a key, except for the key of an
    /// unfinished enrollment.
    fn open(path: &Path) -> Result<Self, Failure> {
        let files = Files::new("identity directory", path);
        let fail = |error: io::Error| files.not_writable(&error);
        let created_dirs = durable::create_directory(path).map_err(fail)?;

        let lock = File::open(path).map_err(fail)?;
        let lock = match FileLock::exclusive(lock) {
            Ok(lock) => lock,
            Err(TryLockError::WouldBlock) => {
                let message = format!("the identity directory {} is in use by another process", path.display());
                return Err(Failure::bad_input(message));
            }
            Err(TryLockError::Error(error)) => return Err(fail(error)),
        };

        let is_resuming = files.join(FILES.nonce).exists();
        let parts = if is_resuming { &[CERTIFICATE][..] } else { &[CERTIFICATE, FILES.key] };
        if let Some(part) = parts.iter().find(|part| files.join(part).exists()) {
            return Err(Failure::bad_input(format!(
                "{} already exists, so you have enrolled before. For a second identity, name another directory with --identity",
                files.join(part).display()
            )));
        }
        Ok(Self { files, created_dirs, _lock: lock })
    }

    /// Removes the files of a failed enrollment, unless a retry needs them, and returns the failure.
    fn abort(self, refused: EnrollmentError) -> CommandResult {
        if !refused.keep_files {
            // Ignore errors: the enrollment's failure matters more, and leftovers do no harm.
            for name in [FILES.nonce, FILES.key] {
                let _ = durable::remove(&self.files.join(name));
            }
            durable::remove_created_directories(&self.created_dirs);
        }
        Err(refused.failure)
    }

    fn store_certificates(&self, admitted: &CompletedEnrollment) -> Result<(), Failure> {
        self.files.write(CA_BUNDLE, admitted.response.ca_bundle_pem.as_bytes(), durable::PUBLIC)?;
        self.files.write(CERTIFICATE, admitted.response.certificate_pem.as_bytes(), durable::PUBLIC)?;
        // A leftover does no harm, because the identity is complete.
        let _ = durable::remove(&self.files.join(FILES.nonce));
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_given_up_leaves_nothing_that_was_not_there() {
        let base = tempfile::tempdir().unwrap();
        let refused = |keep| EnrollmentError { failure: Failure::not_allowed("used"), keep_files: keep };
        let path = base.path().join("a/b");
        let directory = IdentityDirectory::open(&path).unwrap();
        assert_eq!(IdentityDirectory::open(&path).err().unwrap().exit, 2, "locked");
        directory.files.write(FILES.key, b"key", durable::SECRET).unwrap();
        directory.files.write(FILES.nonce, b"", durable::PUBLIC).unwrap();
        assert!(directory.abort(refused(true)).is_err());
        assert!(path.join(FILES.key).exists());
        let directory = IdentityDirectory::open(&path).unwrap();
        assert!(directory.abort(refused(false)).is_err());
        assert!(path.exists(), "it was there before");
        assert_eq!(fs::read_dir(&path).unwrap().count(), 0);

        let deeper = path.join("c/d");
        assert!(IdentityDirectory::open(&deeper).unwrap().abort(refused(false)).is_err());
        assert!(!path.join("c").exists() && path.exists());
    }

    #[test]
    fn what_is_somebodys_is_refused() {
        let base = tempfile::tempdir().unwrap();
        for name in [FILES.key, CERTIFICATE] {
            let path = base.path().join(name);
            fs::write(&path, "").unwrap();
            let failure = IdentityDirectory::open(base.path()).err().unwrap();
            assert_eq!(failure.exit, 2);
            assert!(failure.message.contains(name), "{failure}");
            fs::remove_file(path).unwrap();
        }
    }
}
