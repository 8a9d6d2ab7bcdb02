//! Extension fields: fields that later releases add to a stored struct. [`crate::level`] has the rules for stored data.
//!
//! One line declares a field with its number, feature level, name and type:
//!
//! ```text
//! 6, level 4, pub START_WITHIN: u64 => start_within;
//! ```
//!
//! | a field of | is declared in | and the struct ends with |
//! | --- | --- | --- |
//! | a command | `command/fields.rs` | `extensions: Extensions<Self>` |
//! | a row | `row_fields!` beside the row; `=> name` adds a getter | `extensions: RowExtensions<Self>` |
//! | a row that was released without `extensions` | the same | the same, as a [`trailer`] |

use std::{collections::BTreeMap, fmt, marker::PhantomData};

use serde::{Deserialize, Deserializer, Serialize, Serializer, de::DeserializeOwned, de::Error as _};

use super::{
    codec::{self, CodecError},
    invalid::InvalidField,
};

/// Maximum size in memory of the value of a [`Field::large`].
const MAX_LARGE_FIELD: usize = 1 << 20;

/// An extension field of the struct `F`, with a value of type `T`. Only its number is stored. Its name appears in error
/// messages, in lower case.
pub struct Field<F, T> {
    number: u16,
    name: &'static str,
    is_large: bool,
    types: PhantomData<fn(F) -> T>,
}

impl<F, T> Field<F, T> {
    pub const fn new(number: u16, name: &'static str) -> Self {
        Self { number, name, is_large: false, types: PhantomData }
    }

    /// Raises the size limit, for a command field whose value may fill many rows.
    pub(crate) const fn large(self) -> Self {
        Self { is_large: true, ..self }
    }

    /// Overrides the name in error messages, which defaults to the name of the field's constant.
    pub(crate) const fn named(self, name: &'static str) -> Self {
        Self { name, ..self }
    }
}

impl<F, T> Clone for Field<F, T> {
    fn clone(&self) -> Self {
        *self
    }
}

impl<F, T> Copy for Field<F, T> {}

/// A type-erased [`Field`] with its feature level.
pub struct Declaration {
    pub(crate) level: u32,
    pub(crate) name: &'static str,
    pub(crate) check: fn(&[u8]) -> Result<(), CodecError>,
}

/// The extension fields that a struct declares.
pub trait Fields {
    /// The declarations, ordered by field number. Numbers start at 1.
    const ALL: &[Declaration];
}

/// Marks a set of extension fields that is listed in `command/fields.rs`, and so is included in its command's feature
/// level. A command cannot be deserialized without this trait, so an unlisted set fails to compile.
#[diagnostic::on_unimplemented(note = "list the command in command/fields.rs, or use `RowExtensions` in a row")]
pub trait CommandFields: Fields {}

impl Fields for () {
    const ALL: &[Declaration] = &[];
}

impl CommandFields for () {}

/// Implements [`Fields`] for `$set`, and gives `$owner` a constant for each field.
macro_rules! fields {
    ($set:ty, $owner:ty {
        $($(#[$doc:meta])* $number:literal, level $level:literal, $vis:vis $name:ident: $value:ty
            $(, $option:ident $arguments:tt)* $(=> $getter:ident)?;)+
    }) => {
        const _: () = {
            use $crate::format::{codec, extensions::{Declaration, Field, Fields}};

            assert!(codec::is_consecutive_from(1, &[$($number),+]), "fields are numbered 1, 2, 3 …");

            impl Fields for $set {
                const ALL: &[Declaration] = &[$(Declaration {
                    level: $level,
                    name: stringify!($name),
                    check: |bytes| codec::decode_row::<$value>(bytes).map(drop),
                }),+];
            }

            impl $owner {$(
                $(#[$doc])*
                $vis const $name: Field<$set, $value> = Field::new($number, stringify!($name))$(.$option $arguments)*;
                $(#[doc = concat!("Reads [`Self::", stringify!($name), "`].")]
                $vis fn $getter(&self) -> Option<$value> {
                    self.extensions.stored(Self::$name)
                })?
            )+}
        };
    };
}

/// Declares the extension fields of a row.
macro_rules! row_fields {
    ($row:ty { $($fields:tt)+ }) => {
        $crate::format::extensions::fields!($row, $row { $($fields)+ });

        #[allow(dead_code, reason = "not every row needs both")]
        impl $row {
            /// Returns the row with `field` set. If `value` is `None`, the row is unchanged.
            pub fn with<'a, T: serde::Serialize + 'a>(
                mut self,
                field: $crate::format::extensions::Field<Self, T>,
                value: impl Into<Option<&'a T>>,
            ) -> Self {
                if let Some(value) = value.into() {
                    self.extensions.set(field, value);
                }
                self
            }

            pub(crate) fn fields_level(&self) -> u32 {
                self.extensions.level()
            }
        }
    };
}

pub(crate) use {fields, row_fields};

/// The values of a struct's extension [`Fields`], by field number. Declaring a new field does not change the encoding
/// of records that do not set it.
///
/// A field with an unknown number was written by a later release and may change what the record means. Decoding fails
/// then, which stops the node.
///
/// Values stay encoded until they are read. A value that cannot be decoded is an error:
///
/// - A **row** is checked when it is loaded ([`RowExtensions`]), so [`Extensions::stored`] cannot fail.
/// - A **command** is rejected when it is applied ([`Extensions::get`]). Its log entry still decodes: a client can send
///   a value that is too large to decode, and that must not stop the nodes.
///
/// ```
/// use hodei_state::{command::Command, extensions::Extensions};
///
/// let extensions: Extensions<_> = Extensions::default().with(Command::TOO_LATE, &true);
/// assert_eq!((extensions.get(Command::TOO_LATE), extensions.level()), (Ok(Some(true)), 3));
/// ```
#[derive(Clone, PartialEq, Eq)]
pub struct Extensions<F = (), const IS_CHECKED: bool = false>(
    /// Pairs of field number and encoded value, sorted by number. This is not a map, because most records set at most
    /// one field and a map would take 300 bytes.
    Vec<(u16, Box<[u8]>)>,
    PhantomData<fn(F)>,
);

/// The extension fields of a row. All values are known to decode.
pub type RowExtensions<F> = Extensions<F, true>;

impl<F: Fields, const IS_CHECKED: bool> Extensions<F, IS_CHECKED> {
    /// Returns the extensions with `field` set to `value`.
    ///
    /// # Panics
    /// If the field is not declared, because no node could read the record.
    #[must_use]
    pub fn with<T: Serialize>(mut self, field: Field<F, T>, value: &T) -> Self {
        self.set(field, value);
        self
    }

    pub(crate) fn set<T: Serialize>(&mut self, field: Field<F, T>, value: &T) {
        let number = field.number;
        assert!(Self::declaration(number).is_some(), "field {number} is not declared");

        let bytes = codec::encode_row(value).into_boxed_slice();
        match self.0.binary_search_by_key(&number, |(number, _)| *number) {
            Ok(index) => self.0[index].1 = bytes,
            Err(index) => {
                self.0.reserve_exact(1);
                self.0.insert(index, (number, bytes));
            }
        }
    }

    pub(crate) fn remove<T>(&mut self, field: Field<F, T>) {
        self.0.retain(|(number, _)| *number != field.number);
    }

    pub fn has<T>(&self, field: Field<F, T>) -> bool {
        self.bytes(field.number).is_some()
    }

    /// Reads a field of a command; `None` if it is not set.
    ///
    /// # Errors
    /// If the value is malformed or too large.
    pub fn get<T: DeserializeOwned>(&self, field: Field<F, T>) -> Result<Option<T>, InvalidField> {
        let decode = if field.is_large { codec::decode::<T, MAX_LARGE_FIELD> } else { codec::decode_row };
        self.bytes(field.number).map(decode).transpose().map_err(|_| malformed(field.name))
    }

    /// The highest feature level of the fields that are set; 0 if none is.
    pub fn level(&self) -> u32 {
        self.0.iter().filter_map(|(number, _)| Some(Self::declaration(*number)?.level)).max().unwrap_or(0)
    }

    /// Checks that a command's values decode, and copies them for a row that declares the same fields.
    pub(crate) fn for_row(&self) -> Result<RowExtensions<F>, InvalidField> {
        for (number, bytes) in &self.0 {
            let Some(field) = Self::declaration(*number) else { continue };
            (field.check)(bytes).map_err(|_| malformed(field.name))?;
        }
        Ok(Extensions(self.0.clone(), PhantomData))
    }

    fn from_values(values: BTreeMap<u16, Box<[u8]>>) -> Result<Self, String> {
        for (number, bytes) in &values {
            let field =
                Self::declaration(*number).ok_or_else(|| format!("field {number} is not known to this build"))?;
            if IS_CHECKED {
                (field.check)(bytes).map_err(|error| format!("field {}: {error}", field.name.to_lowercase()))?;
            }
        }
        Ok(Self(values.into_iter().collect(), PhantomData))
    }

    fn declaration(field: u16) -> Option<&'static Declaration> {
        F::ALL.get(usize::from(field.checked_sub(1)?))
    }

    fn bytes(&self, field: u16) -> Option<&[u8]> {
        self.0.iter().find(|(number, _)| *number == field).map(|(_, bytes)| &**bytes)
    }
}

impl<F: Fields> Extensions<F, true> {
    /// Reads a field of a row; `None` if it is not set.
    pub(crate) fn stored<T: DeserializeOwned>(&self, field: Field<F, T>) -> Option<T> {
        self.get(field).expect("the fields of a row are checked when it is loaded")
    }
}

fn malformed(field: &str) -> InvalidField {
    InvalidField { field: field.to_lowercase(), expected: "a well-formed value within its size limit".into() }
}

impl<F, const IS_CHECKED: bool> Default for Extensions<F, IS_CHECKED> {
    fn default() -> Self {
        Self(Vec::new(), PhantomData)
    }
}

impl<F, const IS_CHECKED: bool> fmt::Debug for Extensions<F, IS_CHECKED> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Extensions").field(&self.0).finish()
    }
}

impl<F, const IS_CHECKED: bool> Serialize for Extensions<F, IS_CHECKED> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_map(self.0.iter().map(|(field, bytes)| (field, bytes)))
    }
}

impl<'de, F: CommandFields> Deserialize<'de> for Extensions<F> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        Self::from_values(BTreeMap::deserialize(deserializer)?).map_err(D::Error::custom)
    }
}

impl<'de, F: Fields> Deserialize<'de> for RowExtensions<F> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        Self::from_values(BTreeMap::deserialize(deserializer)?).map_err(D::Error::custom)
    }
}

/// `#[serde(with = "extensions::trailer")]` writes `extensions` only if a field is set, so old rows keep their bytes
/// and hashes.
///
/// The decoder detects absent fields by reaching the end of the record, so the struct must always come last in its
/// record. That holds for `Job` or `Worker`, but not for `JobSpec`, which is also embedded in commands.
pub mod trailer {
    use serde::de::{Error as _, SeqAccess, Visitor};

    use super::{Deserializer, Fields, PhantomData, RowExtensions, Serialize, Serializer, fmt};

    pub fn serialize<F: Fields, S: Serializer>(
        extensions: &RowExtensions<F>,
        serializer: S,
    ) -> Result<S::Ok, S::Error> {
        const { assert!(F::ALL.len() <= 250, "bincode writes a larger count in several bytes") };
        if extensions.0.is_empty() { serializer.serialize_unit() } else { extensions.serialize(serializer) }
    }

    pub fn deserialize<'de, F: Fields, D: Deserializer<'de>>(deserializer: D) -> Result<RowExtensions<F>, D::Error> {
        deserializer.deserialize_tuple(usize::MAX, Trailer(PhantomData))
    }

    struct Trailer<F>(PhantomData<F>);

    impl<'de, F: Fields> Visitor<'de> for Trailer<F> {
        type Value = RowExtensions<F>;

        fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            f.write_str("at least one field, or the end of the record")
        }

        fn visit_seq<A: SeqAccess<'de>>(self, mut rest: A) -> Result<Self::Value, A::Error> {
            // Every byte decodes as a `u8`, so reading the count fails only at the end of the record.
            let Ok(Some(count)) = rest.next_element::<u8>() else { return Ok(RowExtensions::default()) };
            if count == 0 {
                return Err(A::Error::invalid_length(0, &self));
            }

            let values = (0..count).filter_map(|_| rest.next_element().transpose()).collect::<Result<_, _>>()?;
            RowExtensions::from_values(values).map_err(A::Error::custom)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A struct as three releases know it: with the fields `()`, `One` and `Two`.
    #[derive(Debug, Serialize, Deserialize)]
    #[serde(bound = "")]
    struct Record<F: Fields> {
        name: String,
        extensions: RowExtensions<F>,
    }

    #[derive(Debug)]
    enum One {}
    enum Two {}
    fields!(One, One { 1, level 2, OTHER: u64; });
    fields!(Two, Two { 1, level 2, OTHER: u64; 2, level 3, COUNT: u64; });

    fn encode<F: Fields>(extensions: RowExtensions<F>) -> Vec<u8> {
        codec::encode_row(&Record { name: "a".to_string(), extensions })
    }

    #[test]
    fn a_later_release_reads_what_an_earlier_one_wrote() {
        let old = encode::<()>(Extensions::default());
        assert_eq!(old, [1, 1, b'a', 0], "no later field costs one byte");
        assert_eq!(old, encode::<Two>(Extensions::default()));
        assert_eq!(
            encode(Extensions::default().with(One::OTHER, &7)),
            encode(Extensions::default().with(Two::OTHER, &7))
        );
        let read: Record<Two> = codec::decode_row(&old).unwrap();
        assert_eq!(read.extensions.get(Two::COUNT), Ok(None));
    }

    #[test]
    fn a_field_comes_back_as_it_was() {
        let read: Record<Two> = codec::decode_row(&encode(Extensions::default().with(Two::COUNT, &77))).unwrap();
        assert_eq!((read.extensions.get(Two::COUNT), read.extensions.get(Two::OTHER)), (Ok(Some(77)), Ok(None)));
        assert!(read.extensions.get(Field::<_, String>::new(2, "count")).is_err());
    }

    #[test]
    fn an_unknown_field_is_not_skipped() {
        let written = encode(Extensions::default().with(Two::COUNT, &77));
        let refused = codec::decode_row::<Record<One>>(&written).unwrap_err();
        assert!(refused.to_string().contains("field 2 is not known to this build"), "{refused}");
    }
}
