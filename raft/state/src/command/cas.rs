//! Commands about the cluster's CAs.

use serde::{Deserialize, Serialize};

use crate::format::extensions::Extensions;
use crate::model::{
    ca::{CaNumber, CaRequest, CrossCertificate},
    secrets_key::Sealed,
};

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum CaChange {
    /// Adds a CA that is not in use yet.
    Add(AddCa),
    /// Stores a new CA key until an external CA has signed its certificate. Ignored if such a key is already stored and
    /// is encrypted with the same secrets key.
    Request(CaRequest),
    Use {
        ca: CaNumber,
        extensions: Extensions,
    },
    Remove {
        ca: CaNumber,
        /// Remove the CA even if agents of earlier releases may need it to start.
        force: bool,
        extensions: Extensions,
    },
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AddCa {
    /// The certificate and the key of the first CA. Ignored if the state has them.
    pub first: Option<(Vec<u8>, Sealed)>,
    /// The new CA's certificate, in DER.
    pub certificate: Vec<u8>,
    /// Signed by the CA in use.
    pub cross: CrossCertificate,
    pub key: Sealed,
    /// The signing request that an external CA has answered with `certificate`.
    pub csr: Option<String>,
    /// The certificates of the external CA and of its issuers, in DER.
    pub issuers: Vec<Vec<u8>>,
    pub extensions: Extensions,
}
