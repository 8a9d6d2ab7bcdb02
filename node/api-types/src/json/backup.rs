//! Backups, and the findings of `doctor`.

use hodei_proto::v1;
use serde::Serialize;
use utoipa::ToSchema;

use crate::text::{text, time};

view! {
    /// A backup.
    #[derive(Debug, Serialize, ToSchema)]
    pub struct Backup from backup: &v1::Backup {
        /// The backup's location, as an argument for `hodei-node restore`.
        pub address: String,
        /// When the backup was taken.
        pub taken_at: Option<String> = time(backup.taken_at_ms),
        /// Its size in bytes.
        pub bytes: u64,
    }
}

/// A problem of the cluster that `doctor` reports.
#[derive(Debug, Serialize, ToSchema)]
pub struct Finding {
    /// The kind of finding, such as `no_backup`.
    pub code: String,
    /// `critical`, `warning` or `notice`. A notice needs no action.
    pub severity: String,
    /// The affected node, worker or key, such as `node/3`; null: the whole cluster.
    pub about: Option<String>,
    /// A human-readable description.
    pub message: String,
    /// A suggested command to resolve the problem.
    pub command: Option<String>,
}

impl From<&v1::Finding> for Finding {
    fn from(finding: &v1::Finding) -> Self {
        let v1::Finding { code, severity, about, message, command } = finding.clone();
        Self { code, severity, about: text(&about), message, command: text(&command) }
    }
}
