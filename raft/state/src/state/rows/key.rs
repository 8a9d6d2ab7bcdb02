//! The encoding of row keys. It preserves their order, so storage keeps each table together and sorted.

use crate::model::ids::{Caller, JobId, KeyId, PipelineId, RequestId, SecretId, TokenId, UserId, WallTime, WorkerId};

/// A part of a [`super::RowKey`]. Its encoding has a fixed length.
pub(super) trait KeyPart: Sized {
    fn write(self, bytes: &mut Vec<u8>);
    /// Decodes a part and removes its bytes from `rest`.
    fn read(rest: &mut &[u8]) -> Option<Self>;
}

impl<const N: usize> KeyPart for [u8; N] {
    fn write(self, bytes: &mut Vec<u8>) {
        bytes.extend_from_slice(&self);
    }

    fn read(rest: &mut &[u8]) -> Option<Self> {
        rest.split_off(..N)?.try_into().ok()
    }
}

/// Implements [`KeyPart`] by a conversion to another part and back.
macro_rules! key_parts {
    ($($type:ty),+: |$part:ident| $into:expr, $from:expr) => {$(
        impl KeyPart for $type {
            fn write(self, bytes: &mut Vec<u8>) {
                let $part = self;
                $into.write(bytes);
            }

            fn read(rest: &mut &[u8]) -> Option<Self> {
                KeyPart::read(rest).map($from)
            }
        }
    )+};
}

key_parts!(u8, u32, u64, u128: |number| number.to_be_bytes(), Self::from_be_bytes);
key_parts!(JobId, KeyId, PipelineId, RequestId, SecretId, TokenId, UserId, WallTime, WorkerId: |id| id.0, Self);

impl KeyPart for Caller {
    fn write(self, bytes: &mut Vec<u8>) {
        let (role, id) = match self {
            Self::Node(id) => (0, u128::from(id)),
            Self::Agent(id) => (1, id.0),
            Self::User(id) => (2, id.0),
            Self::Admin(id) => (3, id.0),
        };
        bytes.push(role);
        id.write(bytes);
    }

    fn read(rest: &mut &[u8]) -> Option<Self> {
        match (u8::read(rest)?, u128::read(rest)?) {
            (0, id) => Some(Self::Node(u64::try_from(id).ok()?)),
            (1, id) => Some(Self::Agent(WorkerId(id))),
            (2, id) => Some(Self::User(UserId(id))),
            (3, id) => Some(Self::Admin(UserId(id))),
            _ => None,
        }
    }
}
