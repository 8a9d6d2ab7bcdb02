//! `provider enable|disable|maintenance|remove NAME`.

use hodei_proto::v1::{ProviderState, RemoveProviderRequest, UpdateProviderRequest};

use crate::{Global, exit::CommandResult, output};

/// One provider.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// The provider's name
    name: String,
}

impl Args {
    pub async fn set(self, global: &Global, state: ProviderState) -> CommandResult {
        global.client()?.write(&UpdateProviderRequest { name: self.name.clone(), state: state.into() }).await?;
        let change = match state {
            ProviderState::Disabled => "is disabled, and releases its workers",
            ProviderState::Maintenance => "is in maintenance, and creates no new workers",
            ProviderState::Active | ProviderState::Unspecified => "is enabled",
        };
        output::print_done(global.output, &self.name, change)
    }

    pub async fn remove(self, global: &Global) -> CommandResult {
        global.client()?.write(&RemoveProviderRequest { name: self.name.clone() }).await?;
        output::print_done(global.output, &self.name, "is removed")
    }
}
