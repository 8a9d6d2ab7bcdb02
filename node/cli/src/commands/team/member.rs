//! `team add TEAM USER` and `team drop TEAM USER`.

use hodei_proto::v1::SetTeamMemberRequest;

use super::print_changed;
use crate::{Global, exit::CommandResult};

#[derive(Debug, clap::Args)]
pub struct Args {
    /// The team's name
    team: String,
    /// The user's name or id
    user: String,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Change {
    Add,
    Drop,
}

impl Args {
    pub async fn run(self, global: &Global, change: Change) -> CommandResult {
        let request = SetTeamMemberRequest { team: self.team, user: self.user, member: change == Change::Add };
        print_changed(global, &global.client()?.write(&request).await?)
    }
}
