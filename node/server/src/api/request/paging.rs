//! Parses the page tokens and page sizes of list requests. An empty token means the first page.

use std::str::FromStr;

use tonic::Status;

use crate::error;

const DEFAULT_LIMIT: usize = 100;
pub const MAX_LIMIT: u32 = 1_000;

pub fn parse_limit(limit: u32) -> Result<usize, Status> {
    match limit {
        0 => Ok(DEFAULT_LIMIT),
        1..=MAX_LIMIT => Ok(limit as usize),
        _ => Err(error::invalid("limit", "at most 1,000")),
    }
}

/// Parses a token that is a single id or number.
pub fn parse_token<T: FromStr>(token: &str) -> Result<Option<T>, Status> {
    parse_token_with(token, |token| token.parse().ok())
}

/// Parses a token of the form `INDEX.OFFSET`, the position of a command in the Raft log.
pub fn parse_log_position(token: &str) -> Result<Option<(u64, u32)>, Status> {
    parse_token_with(token, |token| {
        let (index, offset) = token.split_once('.')?;
        Some((index.parse().ok()?, offset.parse().ok()?))
    })
}

pub fn parse_token_with<T>(token: &str, parse: impl FnOnce(&str) -> Option<T>) -> Result<Option<T>, Status> {
    if token.is_empty() {
        return Ok(None);
    }
    parse(token).map(Some).ok_or_else(|| error::invalid("page_token", "a token from a previous response"))
}
