//! Access rights. The user of a token has exactly the rights of one Role. A request without a token may do everything,
//! as on the insecure port that servers once had, because `kubectl` sends tokens only over TLS.

use std::collections::BTreeMap;

use serde_json::Value;

use crate::refusal::Refusal;

/// The rules of users' Roles, by their tokens.
pub(crate) type Users = BTreeMap<String, Value>;

/// The part of a request that rules are compared with.
pub(crate) struct AccessRequest<'a> {
    pub(crate) verb: &'a str,
    /// With the subresource, such as `pods/log`.
    pub(crate) resource: &'a str,
    pub(crate) namespace: &'a str,
}

pub(crate) fn check(users: &Users, token: Option<&str>, wish: Option<&AccessRequest<'_>>) -> Result<(), Refusal> {
    let Some(user) = token else { return Ok(()) };
    let rules = users.get(user).ok_or_else(|| Refusal::new(401, "Unauthorized", "Unauthorized"))?;
    let Some(wish) = wish else { return Ok(()) };
    let has = |rule: &Value, list: &str, wanted: &str| {
        rule[list].as_array().into_iter().flatten().any(|entry| entry == wanted || entry == "*")
    };
    let allows = |rule: &Value| {
        has(rule, "apiGroups", "") && has(rule, "resources", wish.resource) && has(rule, "verbs", wish.verb)
    };
    if rules.as_array().into_iter().flatten().any(allows) {
        return Ok(());
    }
    let message = format!(
        "{} is forbidden: User \"{user}\" cannot {} resource \"{}\" in API group \"\" in the namespace \"{}\"",
        wish.resource, wish.verb, wish.resource, wish.namespace
    );
    Err(Refusal::new(403, "Forbidden", message))
}
