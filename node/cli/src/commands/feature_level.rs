//! Rejects flags that a node of an earlier release would silently ignore.

use hodei_proto::v1::StatusRequest;

use crate::{client::Client, exit::Failure};

/// Fails unless the cluster has at least the feature level from which all nodes know `flag`.
pub async fn require(client: &Client, level: u32, flag: &str) -> Result<(), Failure> {
    let current = client.read(&StatusRequest {}).await?.feature_level;
    if current < level {
        return Err(Failure::other(format!(
            "{flag} needs feature level {level}, and the cluster has level {current}: upgrade all nodes, and run \
             `hodei-node cluster upgrade finalize`"
        )));
    }
    Ok(())
}
