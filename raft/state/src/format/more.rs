//! Fields that later releases add to a struct that is already stored. [`crate::level`] has the rules for stored data.

use std::{collections::BTreeMap, marker::PhantomData};

use serde::{
    Deserialize, Deserializer, Serialize, Serializer,
    de::{DeserializeOwned, Error as _},
};

use super::{codec, invalid::Invalid};

/// Maximum size in memory of the value of a [`Field::large`].
const MAX_LARGE_FIELD: usize = 1 << 20;

/// The number and the type of a field in [`More`]. Errors use the name, which is not stored.
#[derive(Debug)]
pub struct Field<T> {
    number: u16,
    name: &'static str,
    is_large: bool,
    value: PhantomData<T>,
}

impl<T> Field<T> {
    #[must_use]
    pub const fn new(number: u16, name: &'static str) -> Self {
        Self { number, name, is_large: false, value: PhantomData }
    }

    /// A field of a command whose value may take many rows.
    #[must_use]
    pub const fn large(number: u16, name: &'static str) -> Self {
        Self { number, name, is_large: true, value: PhantomData }
    }
}

impl<T> Clone for Field<T> {
    fn clone(&self) -> Self {
        *self
    }
}

impl<T> Copy for Field<T> {}

/// A [`Field`] of any type.
pub(crate) trait AnyField {
    fn number(&self) -> u16;
    fn check(&self, bytes: &[u8]) -> Result<(), String>;
}

impl<T: DeserializeOwned> AnyField for Field<T> {
    fn number(&self) -> u16 {
        self.number
    }

    fn check(&self, bytes: &[u8]) -> Result<(), String> {
        codec::decode_row::<T>(bytes).map(drop).map_err(|error| format!("field {}: {error}", self.name))
    }
}

/// Fields that were added to a struct after its release, by number. The struct says how many it knows: `More<2>` knows
/// the fields 1 and 2. Raising that number changes no byte of records without the new fields.
///
/// A field with an unknown number was written by a later release and may change what the record means. Decoding fails
/// then, which stops the node.
///
/// Values stay encoded until they are read. A value that cannot be decoded is an error:
///
/// - A **row** is checked when it is loaded ([`More::deserialize_checked`]), so [`More::stored`] cannot fail.
/// - A **command** is rejected when it is applied ([`More::get`]). Its log entry still decodes: a client can send a value
///   that is too large to decode, and that must not stop the nodes.
///
/// ```
/// use hodei_state::more::{Field, More};
///
/// const REASON: Field<String> = Field::new(1, "reason");
/// let more = More::<1>::default().with(REASON, &"a reason".to_string());
/// assert_eq!(more.get(REASON), Ok(Some("a reason".to_string())));
/// ```
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct More<const KNOWN: u16 = 0>(
    /// In the order of their numbers. Most records have none or one, for which a map would take 300 bytes.
    Vec<(u16, Box<[u8]>)>,
);

impl<const KNOWN: u16> More<KNOWN> {
    /// # Panics
    /// If the struct does not know the field's number, because no node could read the record.
    #[must_use]
    pub fn with<T: Serialize>(mut self, field: Field<T>, value: &T) -> Self {
        let field = field.number;
        assert!((1..=KNOWN).contains(&field), "field {field} is not declared: this struct knows {KNOWN}");
        let bytes = codec::encode_row(value).into_boxed_slice();
        match self.0.binary_search_by_key(&field, |(number, _)| *number) {
            Ok(at) => self.0[at].1 = bytes,
            Err(at) => {
                self.0.reserve_exact(1);
                self.0.insert(at, (field, bytes));
            }
        }
        self
    }

    #[must_use]
    pub fn has<T>(&self, field: Field<T>) -> bool {
        self.bytes(field.number).is_some()
    }

    /// Reads a field of a command; `None` if it is not set.
    ///
    /// # Errors
    /// If the value is malformed or too large.
    pub fn get<T: DeserializeOwned>(&self, field: Field<T>) -> Result<Option<T>, Invalid> {
        let invalid =
            |_| Invalid { field: field.name.into(), expected: "a well-formed value within its size limit".into() };
        let decode = if field.is_large { codec::decode::<T, MAX_LARGE_FIELD> } else { codec::decode_row };
        self.bytes(field.number).map(decode).transpose().map_err(invalid)
    }

    /// Reads a field of a row; `None` if it is not set.
    pub(crate) fn stored<T: DeserializeOwned>(&self, field: Field<T>) -> Option<T> {
        self.get(field).expect("the fields of a row are checked when it is loaded")
    }

    /// Decodes the fields of a row. Each must be one of `fields`, with a value of that type.
    pub(crate) fn deserialize_checked<'de, D: Deserializer<'de>>(
        deserializer: D,
        fields: &[&dyn AnyField],
    ) -> Result<Self, D::Error> {
        let more = Self::deserialize(deserializer)?;
        for (number, bytes) in &more.0 {
            let field = fields.iter().find(|field| field.number() == *number).ok_or_else(|| unknown_field(*number));
            field.and_then(|field| field.check(bytes)).map_err(D::Error::custom)?;
        }
        Ok(more)
    }

    fn bytes(&self, field: u16) -> Option<&[u8]> {
        self.0.iter().find(|(number, _)| *number == field).map(|(_, bytes)| &**bytes)
    }
}

impl<const KNOWN: u16> Serialize for More<KNOWN> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_map(self.0.iter().map(|(field, bytes)| (field, bytes)))
    }
}

impl<'de, const KNOWN: u16> Deserialize<'de> for More<KNOWN> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let fields: BTreeMap<u16, Box<[u8]>> = BTreeMap::deserialize(deserializer)?;
        match fields.keys().find(|field| !(1..=KNOWN).contains(*field)) {
            Some(field) => Err(D::Error::custom(unknown_field(*field))),
            None => Ok(Self(fields.into_iter().collect())),
        }
    }
}

fn unknown_field(number: u16) -> String {
    format!("field {number} is not known to this build")
}

#[cfg(test)]
mod tests {
    use super::*;

    const COUNT: Field<u64> = Field::new(2, "count");

    /// A struct as three releases know it.
    #[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
    struct Record<const KNOWN: u16> {
        name: String,
        more: More<KNOWN>,
    }

    fn record<const KNOWN: u16>(more: More<KNOWN>) -> Record<KNOWN> {
        Record { name: "a".to_string(), more }
    }

    #[test]
    fn a_later_release_reads_what_an_earlier_one_wrote() {
        let old = codec::encode_row(&record::<0>(More::default()));
        assert_eq!(old, [1, 1, b'a', 0], "no later field costs one byte");
        assert_eq!(old, codec::encode_row(&record::<2>(More::default())));
        let read: Record<2> = codec::decode_row(&old).unwrap();
        assert_eq!(read.more.get(COUNT), Ok(None));
    }

    #[test]
    fn a_field_comes_back_as_it_was() {
        let written = record(More::<2>::default().with(COUNT, &77));
        let read: Record<2> = codec::decode_row(&codec::encode_row(&written)).unwrap();
        assert_eq!((read.more.get(COUNT), read.more.get(Field::<u64>::new(1, "other"))), (Ok(Some(77)), Ok(None)));
        assert!(read.more.get(Field::<String>::new(2, "count")).is_err());
    }

    #[test]
    fn an_unknown_field_is_not_skipped() {
        let written = codec::encode_row(&record(More::<2>::default().with(COUNT, &77)));
        let refused = codec::decode_row::<Record<1>>(&written).unwrap_err();
        assert!(refused.to_string().contains("field 2 is not known to this build"), "{refused}");
    }
}
