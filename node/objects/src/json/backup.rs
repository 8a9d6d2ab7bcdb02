//! Backups, and the findings of `doctor`.

use hodei_proto::v1;
use serde::Serialize;
use utoipa::ToSchema;

use crate::text::{text, time};

view! {
    /// A backup.
    #[derive(Debug, Serialize, ToSchema)]
    pub struct Backup from backup: &v1::Backup {
        /// Its address, as `hodei-node restore` takes it.
        pub address: String,
        /// When it was made.
        pub taken_at: Option<String> = time(backup.taken_at_ms),
        /// Its size.
        pub bytes: u64,
    }
}

/// What somebody should do about the cluster.
#[derive(Debug, Serialize, ToSchema)]
pub struct Finding {
    /// What kind of finding, such as `no_backup`.
    pub code: String,
    /// `critical`, `warning` or `notice`. A notice needs no action.
    pub severity: String,
    /// The node, worker or key, such as `node/3`; null: the cluster.
    pub about: Option<String>,
    /// For people.
    pub message: String,
    /// The command that helps.
    pub command: Option<String>,
}

impl From<&v1::Finding> for Finding {
    fn from(finding: &v1::Finding) -> Self {
        let v1::Finding { code, severity, about, message, command } = finding.clone();
        Self { code, severity, about: text(&about), message, command: text(&command) }
    }
}
