//! The notice about shared rights.

use hodei_proto::v1::Finding;
use hodei_state::{
    State,
    access::{ACCESS_LEVEL, Rights},
    ids::Caller,
};

use super::{Severity::Notice, finding};

/// Administrators may change everything anyway, so shared rights matter only if a user works beside another person.
pub fn examine(state: &State) -> Option<Finding> {
    let people = || state.people().filter(|person| person.revoked_at.is_none());
    let matters = people().any(|person| matches!(person.who, Caller::User(_))) && people().nth(1).is_some();
    let message = "every user may cancel, replace or remove the jobs, pipelines, schedules and templates of others";
    (matters && state.rights() == Rights::Shared && state.feature_level() >= ACCESS_LEVEL).then(|| {
        finding("shared_rights", Notice, String::new(), message.to_owned(), "hodei-node cluster set --rights owners")
    })
}
