//! The larger command about templates.

use serde::{Deserialize, Serialize};

use crate::{more::More, spec::Body};

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PutTemplate {
    pub name: String,
    /// SHA-256 of the file.
    pub digest: [u8; 32],
    pub file: Body,
    pub more: More,
}
