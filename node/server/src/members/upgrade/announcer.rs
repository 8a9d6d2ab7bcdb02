//! The feature level that this node announces, and when it agrees to finalize an upgrade.

use hodei_api_types::clock;
use hodei_client::{failure::Failure, pki::node_files::save_address};
use hodei_common::durable;
use hodei_scheduler::upgrade::MemberUpgrade;
use hodei_state::{FEATURE_LEVEL, ids::Millis};
use rand::Rng as _;
use tokio::sync::watch;

use super::record::{self, UpgradeRecord};
use crate::{
    config::FinalizeAfter,
    data_dir::{DataDir, Identity},
};

/// What a node announces about itself in a Hello. Every change increments the start counter, because the state and the
/// other nodes accept only announcements with a higher counter than the last.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Announcement {
    /// The feature level in `identity.toml`.
    pub level: u32,
    /// The start counter in `identity.toml`.
    pub start_counter: u64,
    /// Where others reach this node.
    pub address: String,
}

impl Announcement {
    fn new(identity: &Identity, address: &str) -> Self {
        Self { level: identity.level, start_counter: identity.start_counter, address: address.to_owned() }
    }
}

/// Holds this node's current [`Announcement`] and its upgrade status.
#[derive(Debug)]
pub struct Announcer {
    /// A random id that distinguishes this process from another one with the same identity.
    pub process: u64,
    announcement: watch::Sender<Announcement>,
    /// When this node agrees to finalize the upgrade, in Unix milliseconds. `None` means never.
    agrees_at_ms: Option<u64>,
    /// When this node was upgraded. `None` if no upgrade was pending when the process started.
    upgraded_at: Option<Millis>,
}

impl Announcer {
    /// Creates the announcer of a node that has just started. `previous_start` is its last start counter.
    pub fn start(
        dir: &DataDir,
        identity: &Identity,
        address: &str,
        previous_start: u64,
        finalize_after: FinalizeAfter,
    ) -> Result<Self, Failure> {
        let process = rand::rng().next_u64().max(1);
        let announcement = watch::Sender::new(Announcement::new(identity, address));
        if identity.level >= FEATURE_LEVEL {
            remove_upgrade_record(dir)?;
            return Ok(Self { process, announcement, agrees_at_ms: Some(0), upgraded_at: None });
        }

        // An upgrade is pending. Its time is kept on disk, so that a restart does not reset the `finalize_after` timer.
        let known = dir.read_toml(record::FILE).unwrap_or_else(|failure| {
            tracing::warn!(%failure, "restarting the finalize_after timer");
            None
        });
        let upgrade = UpgradeRecord::at_start(known, FEATURE_LEVEL, previous_start, identity.start_counter, now_ms());
        dir.write_toml(record::FILE, &upgrade)?;

        let delay = match finalize_after {
            FinalizeAfter::Span(delay) => Some(u64::try_from(delay.as_millis()).unwrap_or(u64::MAX)),
            FinalizeAfter::Never => None,
        };
        let agrees_at_ms = delay.map(|delay| upgrade.upgraded_at_ms.saturating_add(delay));
        Ok(Self { process, announcement, agrees_at_ms, upgraded_at: Some(Millis(upgrade.upgraded_at_ms)) })
    }

    /// When this node was upgraded. `None` if no upgrade was pending when the process started.
    pub fn upgraded_at(&self) -> Option<Millis> {
        self.upgraded_at
    }

    /// The current announcement.
    pub fn announcement(&self) -> Announcement {
        self.announcement.borrow().clone()
    }

    /// Watches the announcement.
    pub fn subscribe(&self) -> watch::Receiver<Announcement> {
        self.announcement.subscribe()
    }

    /// The highest feature level that this node supports, and when the node agrees to finalize the upgrade.
    pub fn upgrade_status(&self) -> MemberUpgrade {
        MemberUpgrade {
            supported_level: FEATURE_LEVEL,
            agrees_in_ms: self.agrees_at_ms.map(|at| at.saturating_sub(now_ms())),
        }
    }

    /// Writes a higher feature level to disk, and then announces it. From then on the previous release does
    /// not start in this directory. Blocking.
    pub(super) fn announce_level(&self, dir: &DataDir, level: u32) -> Result<(), Failure> {
        let written = dir.update_identity(|identity| {
            if identity.level < level {
                identity.level = level;
                identity.start_counter += 1;
            }
        })?;
        self.announcement.send_modify(|current| *current = Announcement::new(&written, &current.address));
        remove_upgrade_record(dir)
    }

    /// Announces this node's address with a start counter above `known`, the highest that others have seen. Blocking.
    pub fn announce_address(&self, dir: &DataDir, address: &str, known: u64) -> Result<(), Failure> {
        // Persist the counter first: the next start must use a higher one than any that was announced.
        let written = dir.update_identity(|identity| identity.count_start(known))?;
        save_address(dir, address)?;
        self.announcement.send_replace(Announcement::new(&written, address));
        Ok(())
    }
}

fn remove_upgrade_record(dir: &DataDir) -> Result<(), Failure> {
    durable::remove(&dir.join(record::FILE)).map_err(|error| dir.not_writable(&error))
}

fn now_ms() -> u64 {
    u64::try_from(clock::unix_seconds()).unwrap_or(0).saturating_mul(1_000)
}

#[cfg(test)]
mod tests {
    use hodei_state::{ids::ClusterId, level::FIRST_LEVEL};

    use super::*;

    #[test]
    fn a_span_is_read_as_it_is_shown() {
        for text in ["never", "7d", "36h", "90m", "5s", "1500ms", "0d"] {
            assert_eq!(text.parse::<FinalizeAfter>().unwrap().to_string(), text);
        }
        assert_eq!(FinalizeAfter::default().to_string(), "7d");
        let refused = "soon".parse::<FinalizeAfter>().unwrap_err();
        assert!(refused.contains("`never` or a duration such as"), "{refused}");
    }

    #[test]
    fn a_node_says_the_new_level_once_it_is_written_down() {
        let base = tempfile::tempdir().unwrap();
        let dir = DataDir::open(base.path()).unwrap();
        let identity = Identity {
            cluster_id: ClusterId(5),
            node_id: 1,
            start_counter: 3,
            log_begun: true,
            founder: None,
            level: FIRST_LEVEL,
        };
        dir.write_identity(&identity).unwrap();
        let own = Announcer::start(&dir, &identity, "a:1", 2, FinalizeAfter::Never).unwrap();
        let said =
            |level, start_counter, address: &str| Announcement { level, start_counter, address: address.to_owned() };
        assert_eq!(own.announcement(), said(1, 3, "a:1"));
        assert_eq!(own.upgrade_status(), MemberUpgrade { supported_level: FEATURE_LEVEL, agrees_in_ms: None });
        assert!(dir.join(record::FILE).exists());
        for _ in 0..2 {
            own.announce_level(&dir, FEATURE_LEVEL).unwrap();
            assert_eq!(own.announcement(), said(FEATURE_LEVEL, 4, "a:1"));
        }
        let written = dir.identity().unwrap().unwrap();
        assert_eq!(written, Identity { level: FEATURE_LEVEL, start_counter: 4, ..identity });
        assert!(!dir.join(record::FILE).exists());
        let agrees =
            Announcer::start(&dir, &written, "a:1", 4, FinalizeAfter::Never).unwrap().upgrade_status().agrees_in_ms;
        assert_eq!(agrees, Some(0), "nothing is left to finalize");
        // It moves, and somebody has started it more often than it knows.
        own.announce_address(&dir, "b:1", 0).unwrap();
        assert_eq!(own.announcement(), said(FEATURE_LEVEL, 5, "b:1"));
        own.announce_address(&dir, "c:1", 9).unwrap();
        assert_eq!(own.announcement(), said(FEATURE_LEVEL, 10, "c:1"));
        assert_eq!(dir.identity().unwrap().unwrap().start_counter, 10);
    }
}
