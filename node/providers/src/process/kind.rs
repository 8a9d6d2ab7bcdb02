//! The settings of providers of the kind `process`.

use std::sync::Arc;

use super::Processes;
use crate::factory::Kind;

/// Agents on the machine of one node. There is no `agent` setting, because it would let users run any program on that
/// machine.
pub const KIND: Kind = Kind {
    name: "process",
    is_local: |_| true,
    settings: &[],
    build: |_, context| Ok(Arc::new(Processes::new(context.owner, context.agent, context.directory))),
};
