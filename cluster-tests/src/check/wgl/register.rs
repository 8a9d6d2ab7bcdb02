//! A sequential model of a register: a number that starts at 0, and that only clients change.
//!
//! [`crate::workload::registers`] says which values of the product stand behind registers.

use std::fmt::{self, Display};

use super::search::Model;
use crate::history::{Change, Op, Outcome, Reply, Request};

/// The error codes of a removal that finds nothing to remove. The registers of absent objects have the value 0.
const ABSENT_CODES: [&str; 2] = ["unknown_secret", "unknown_limit"];

/// An operation on a register, with its answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Access {
    Set(u64),
    /// An increment, and the value after it. `None` if the outcome is unknown.
    Increment(Option<u64>),
    Read(u64),
}

impl Display for Access {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Set(value) => write!(f, "set to {value}"),
            Self::Increment(Some(value)) => write!(f, "incremented to {value}"),
            Self::Increment(None) => f.write_str("perhaps incremented"),
            Self::Read(value) => write!(f, "read as {value}"),
        }
    }
}

/// The register that an operation is about, and what the operation means to the model. `None` if it says nothing about a
/// register.
pub fn access<'a>(op: &Op<'a>) -> Option<(&'a str, Access)> {
    if let Outcome::Fail(failure) = op.outcome {
        return ABSENT_CODES.contains(&failure.code.as_str()).then_some((op.key, Access::Read(0)));
    }

    let access = match (op.request, op.reply()) {
        (Request::Write(Change::Set(value)), _) => Access::Set(*value),
        (Request::Write(Change::Increment), Some(Reply::Write(after))) => Access::Increment(Some(after.value)),
        (Request::Write(Change::Increment), _) => Access::Increment(None),
        (Request::Read, Some(Reply::Read(found))) => Access::Read(found.value),
        _ => return None,
    };
    Some((op.key, access))
}

#[derive(Clone, Copy, Debug)]
pub struct RegisterModel;

impl Model for RegisterModel {
    type State = u64;
    type Op = Access;

    fn first(&self) -> u64 {
        0
    }

    fn step(&self, state: &u64, access: &Access) -> Option<u64> {
        match *access {
            Access::Set(value) => Some(value),
            Access::Increment(answer) => state.checked_add(1).filter(|next| answer.is_none_or(|value| value == *next)),
            Access::Read(value) => (value == *state).then_some(value),
        }
    }
}
