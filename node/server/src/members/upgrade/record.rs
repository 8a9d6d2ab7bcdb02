//! When this node was upgraded: `upgrade.toml`. The file exists only until the upgrade is finalized.

use serde::{Deserialize, Serialize};

pub(super) const FILE: &str = "upgrade.toml";

/// The first start of a release that supports a new feature level.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct UpgradeRecord {
    /// The feature level that the new release supports.
    pub(super) feature_level: u32,
    /// When the new release first started, in Unix milliseconds.
    pub(super) upgraded_at_ms: u64,
    /// The node's start counter when the new release last started. The previous release increments the counter too, but
    /// does not write this file. So a different counter in `identity.toml` means that the node was downgraded since.
    pub(super) start_counter: u64,
}

impl UpgradeRecord {
    /// The record to store at startup, given the counters of the previous start and of this one.
    pub(super) fn at_start(
        stored: Option<Self>,
        feature_level: u32,
        previous_start: u64,
        start: u64,
        now_ms: u64,
    ) -> Self {
        let stored =
            stored.filter(|stored| stored.feature_level == feature_level && stored.start_counter == previous_start);
        // A clock that was ahead during the upgrade must not delay finalization.
        let upgraded_at_ms = stored.map_or(now_ms, |stored| stored.upgraded_at_ms.min(now_ms));
        Self { feature_level, upgraded_at_ms, start_counter: start }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_time_of_the_upgrade_stays_unless_the_node_returned_to_the_previous_release() {
        let since = |upgraded_at_ms, start_counter| UpgradeRecord { feature_level: 2, upgraded_at_ms, start_counter };
        for (case, stored, previous_start, expected) in [
            ("the first start", None, 6, since(500, 7)),
            ("a restart", Some(since(100, 6)), 6, since(100, 7)),
            ("the previous release ran in between", Some(since(100, 4)), 6, since(500, 7)),
            ("the clock was ahead", Some(since(900, 6)), 6, since(500, 7)),
            ("an earlier upgrade", Some(UpgradeRecord { feature_level: 1, ..since(100, 6) }), 6, since(500, 7)),
        ] {
            assert_eq!(UpgradeRecord::at_start(stored, 2, previous_start, 7, 500), expected, "{case}");
        }
    }
}
