//! Scalars of a job file that have several notations, such as a string with a unit or an integer in quotes.

use std::{any, fmt, marker::PhantomData, str::FromStr};

use schemars::JsonSchema;
use serde::{Deserialize, Deserializer, de};

use super::units;

/// Milliseconds; written as a string such as `1h30m`. A bare number is rejected, because its unit would be a guess.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Duration(pub u64);

/// MiB; written as an integer or a string such as `2GiB`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Size(pub u64);

/// Thousandths of a core; written as a decimal number.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Cores(pub u64);

impl<'de> Deserialize<'de> for Duration {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(DurationVisitor)
    }
}

impl<'de> Deserialize<'de> for Size {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(SizeVisitor)
    }
}

impl<'de> Deserialize<'de> for Cores {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(CoresVisitor)
    }
}

/// Deserializes an integer. Also accepts `"3"`, as templates write it, and `3.0`, as some programs do.
pub(super) fn integer<'de, D: Deserializer<'de>, N: FromStr>(deserializer: D) -> Result<N, D::Error> {
    deserializer.deserialize_any(IntegerVisitor(PhantomData))
}

/// Like [`integer`], for an optional field.
pub(super) fn optional_integer<'de, D: Deserializer<'de>, N: FromStr>(deserializer: D) -> Result<Option<N>, D::Error> {
    Ok(Option::<Integer<N>>::deserialize(deserializer)?.map(|integer| integer.0))
}

/// Like [`integer`], for a list.
pub(super) fn integers<'de, D: Deserializer<'de>, N: FromStr>(deserializer: D) -> Result<Vec<N>, D::Error> {
    Ok(Vec::<Integer<N>>::deserialize(deserializer)?.into_iter().map(|integer| integer.0).collect())
}

/// A string or a list of strings.
#[derive(Clone, Debug, PartialEq, Eq, JsonSchema)]
#[schemars(untagged, inline)]
pub enum Texts {
    One(String),
    List(Vec<String>),
}

impl Texts {
    /// Iterates over the strings with their list indexes. A single string has no index.
    pub(crate) fn each(&self) -> impl Iterator<Item = (Option<usize>, &str)> {
        let (one, list) = match self {
            Self::One(text) => (Some(text.as_str()), &[][..]),
            Self::List(texts) => (None, &texts[..]),
        };
        let list = list.iter().enumerate().map(|(at, text)| (Some(at), text.as_str()));
        one.map(|text| (None, text)).into_iter().chain(list)
    }
}

impl Default for Texts {
    fn default() -> Self {
        Self::List(Vec::new())
    }
}

impl<'de> Deserialize<'de> for Texts {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(TextsVisitor)
    }
}

/// Deserializes a list of strings, or a single string as a list of one.
pub(super) fn texts<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<String>, D::Error> {
    Ok(match Texts::deserialize(deserializer)? {
        Texts::One(text) => vec![text],
        Texts::List(texts) => texts,
    })
}

struct Integer<N>(N);

impl<'de, N: FromStr> Deserialize<'de> for Integer<N> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        integer(deserializer).map(Self)
    }
}

struct IntegerVisitor<N>(PhantomData<N>);

impl<N: FromStr> de::Visitor<'_> for IntegerVisitor<N> {
    type Value = N;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(any::type_name::<N>())
    }

    fn visit_u64<E: de::Error>(self, number: u64) -> Result<N, E> {
        number.to_string().parse().map_err(|_| E::invalid_value(de::Unexpected::Unsigned(number), &self))
    }

    fn visit_i64<E: de::Error>(self, number: i64) -> Result<N, E> {
        number.to_string().parse().map_err(|_| E::invalid_value(de::Unexpected::Signed(number), &self))
    }

    fn visit_f64<E: de::Error>(self, number: f64) -> Result<N, E> {
        number.to_string().parse().map_err(|_| E::invalid_value(de::Unexpected::Float(number), &self))
    }

    fn visit_str<E: de::Error>(self, text: &str) -> Result<N, E> {
        text.trim().parse().map_err(|_| E::invalid_value(de::Unexpected::Str(text), &self))
    }
}

struct TextsVisitor;

impl<'de> de::Visitor<'de> for TextsVisitor {
    type Value = Texts;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a string or a list of strings")
    }

    fn visit_str<E: de::Error>(self, text: &str) -> Result<Texts, E> {
        Ok(Texts::One(text.to_owned()))
    }

    fn visit_seq<A: de::SeqAccess<'de>>(self, mut access: A) -> Result<Texts, A::Error> {
        let mut texts = Vec::new();
        while let Some(text) = access.next_element()? {
            texts.push(text);
        }
        Ok(Texts::List(texts))
    }
}

struct DurationVisitor;

impl de::Visitor<'_> for DurationVisitor {
    type Value = Duration;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(units::DURATION)
    }

    fn visit_str<E: de::Error>(self, text: &str) -> Result<Duration, E> {
        units::duration_ms(text).map(Duration).map_err(|_| E::invalid_value(de::Unexpected::Str(text), &self))
    }
}

struct SizeVisitor;

impl de::Visitor<'_> for SizeVisitor {
    type Value = Size;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "a whole number of MiB or {}", units::SIZE)
    }

    fn visit_u64<E: de::Error>(self, mb: u64) -> Result<Size, E> {
        Ok(Size(mb))
    }

    fn visit_i64<E: de::Error>(self, mb: i64) -> Result<Size, E> {
        u64::try_from(mb).map(Size).map_err(|_| E::invalid_value(de::Unexpected::Signed(mb), &self))
    }

    /// Accepts `512.0` as 512, because some programs write every number with a decimal point.
    fn visit_f64<E: de::Error>(self, mb: f64) -> Result<Size, E> {
        mb.to_string().parse().map(Size).map_err(|_| E::invalid_value(de::Unexpected::Float(mb), &self))
    }

    /// A number without a unit is in MiB, as the field's name says, even if it is in quotes.
    fn visit_str<E: de::Error>(self, text: &str) -> Result<Size, E> {
        if let Ok(mb) = text.trim().parse() {
            return Ok(Size(mb));
        }
        units::size_mb(text).map(Size).map_err(|_| E::invalid_value(de::Unexpected::Str(text), &self))
    }
}

struct CoresVisitor;

impl de::Visitor<'_> for CoresVisitor {
    type Value = Cores;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(units::CORES)
    }

    fn visit_u64<E: de::Error>(self, cores: u64) -> Result<Cores, E> {
        let unexpected = de::Unexpected::Unsigned(cores);
        cores.checked_mul(1_000).map(Cores).ok_or_else(|| E::invalid_value(unexpected, &self))
    }

    fn visit_i64<E: de::Error>(self, cores: i64) -> Result<Cores, E> {
        let integer = u64::try_from(cores).map_err(|_| E::invalid_value(de::Unexpected::Signed(cores), &self))?;
        self.visit_u64(integer)
    }

    /// Converts through a string to avoid rounding errors. Rust prints the shortest decimal that parses to the same
    /// float, which is the number that the author wrote if that has at most 15 digits.
    fn visit_f64<E: de::Error>(self, cores: f64) -> Result<Cores, E> {
        let unexpected = de::Unexpected::Float(cores);
        units::cores_millis(&cores.to_string()).map(Cores).map_err(|_| E::invalid_value(unexpected, &self))
    }

    fn visit_str<E: de::Error>(self, text: &str) -> Result<Cores, E> {
        units::cores_millis(text).map(Cores).map_err(|_| E::invalid_value(de::Unexpected::Str(text), &self))
    }
}
