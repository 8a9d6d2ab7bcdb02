//! Resolves what a user typed to an id: a full id, its last digits, or a name.

use std::str::FromStr;

use super::exit::Failure;

/// Resolves a full id or an id suffix. `kind` names the kind of object in errors, such as `token`. `all` lists all ids,
/// and is awaited only for a suffix.
///
/// # Errors
/// `typed` is neither an id nor a suffix, or the suffix does not match exactly one id.
pub async fn find<Id: FromStr>(
    kind: &str,
    typed: &str,
    all: impl Future<Output = Result<Vec<String>, Failure>>,
) -> Result<String, Failure> {
    if typed.parse::<Id>().is_err() && !is_id_suffix(typed) {
        return Err(Failure::bad_input(format!("{typed:?}: expected a {kind}'s id, or at least its last four digits")));
    }
    find_named::<Id>(kind, typed, async { Ok(all.await?.into_iter().map(|id| (id, String::new())).collect()) }).await
}

fn is_id_suffix(typed: &str) -> bool {
    typed.len() >= 4 && typed.bytes().all(|digit| digit.is_ascii_hexdigit())
}

/// Like [`find`], but also accepts a name. `all` lists ids with their names. An exact name wins over an id suffix.
pub async fn find_named<Id: FromStr>(
    kind: &str,
    typed: &str,
    all: impl Future<Output = Result<Vec<(String, String)>, Failure>>,
) -> Result<String, Failure> {
    if typed.parse::<Id>().is_ok() {
        return Ok(typed.to_owned());
    }

    let suffix = typed.to_ascii_lowercase();
    let all = all.await?;
    let ids = |is_match: &dyn Fn(&str, &str) -> bool| -> Vec<String> {
        all.iter().filter(|(id, name)| is_match(id, name)).map(|(id, _)| id.clone()).collect()
    };
    let mut matches = ids(&|_, name| !name.is_empty() && name == typed);
    if matches.is_empty() && is_id_suffix(typed) {
        matches = ids(&|id, _| id.replace('-', "").ends_with(&suffix));
    }

    match matches.as_slice() {
        [one] => Ok(one.clone()),
        [] if is_id_suffix(typed) => Err(Failure::other(format!("no {kind}'s id ends in {typed}"))),
        [] => Err(Failure::other(format!("no {kind} has the name {typed:?}"))),
        many => Err(Failure::other(format!("{typed} matches several {kind}s: {}", many.join(", ")))),
    }
}

#[cfg(test)]
mod tests {
    use hodei_state::ids::TokenId;

    use super::*;

    #[tokio::test]
    async fn the_last_digits_must_fit_one_id() {
        let ids = ["00000000000a", "10000000000a", "0000000000bc"].map(|end| format!("0199a1b2-0000-7000-8000-{end}"));
        let ask = async |typed: &str| {
            find::<TokenId>("token", typed, async { Ok(ids.to_vec()) }).await.map_err(|failure| failure.to_string())
        };
        assert_eq!(ask(&ids[0]).await, Ok(ids[0].clone()));
        assert_eq!(ask("00BC").await, Ok(ids[2].clone()));
        assert_eq!(ask("000a").await, Err(format!("000a matches several tokens: {}, {}", ids[0], ids[1])));
        assert_eq!(ask("ffff").await, Err("no token's id ends in ffff".to_owned()));
        assert!(ask("0a").await.unwrap_err().contains("at least its last four digits"));
    }

    #[tokio::test]
    async fn a_name_goes_before_the_end_of_an_id() {
        let rows = [("00000000000a", "ci"), ("1000000000bc", "e2e"), ("0000000000cd", "00bc"), ("0000000000ce", "ci")];
        let id = |at: usize| format!("0199a1b2-0000-7000-8000-{}", rows[at].0);
        let all = || rows.iter().enumerate().map(|(at, (_, name))| (id(at), (*name).to_owned())).collect::<Vec<_>>();
        let ask = async |typed: &str| {
            find_named::<TokenId>("key", typed, async { Ok(all()) }).await.map_err(|failure| failure.to_string())
        };
        assert_eq!(ask("e2e").await, Ok(id(1)));
        assert_eq!(ask("00bc").await, Ok(id(2)), "the name of one, the end of another");
        assert_eq!(ask("00BC").await, Ok(id(1)));
        assert_eq!(ask("ci").await, Err(format!("ci matches several keys: {}, {}", id(0), id(3))));
        assert_eq!(ask("db").await, Err("no key has the name \"db\"".to_owned()));
    }
}
