//! The number of GPUs that a job requests, as users write and read it: `2`, or `0.25`.

use std::{borrow::Cow, fmt, str::FromStr};

use hodei_proto::v1;
use hodei_state::gpu_fraction::{GpuFraction, HUNDREDTHS_PER_GPU};
use schemars::{JsonSchema, Schema, SchemaGenerator, json_schema};
use serde::{Deserialize, Deserializer, de};

const EXPECTED: &str = "a whole number, or a fraction from 0.01 to 0.99 in steps of 0.01";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Gpus {
    Whole(u32),
    Fraction(GpuFraction),
}

impl Default for Gpus {
    fn default() -> Self {
        Self::Whole(0)
    }
}

impl Gpus {
    pub fn of(resources: &v1::Resources) -> Self {
        GpuFraction::try_from(resources.gpu_hundredths).map_or(Self::Whole(resources.gpu), Self::Fraction)
    }

    /// The value of `gpu` in messages.
    pub fn rounded_up(self) -> u32 {
        match self {
            Self::Whole(count) => count,
            Self::Fraction(_) => 1,
        }
    }

    /// The value of `gpu_hundredths` in messages.
    pub fn hundredths(self) -> u32 {
        match self {
            Self::Whole(_) => 0,
            Self::Fraction(fraction) => fraction.hundredths(),
        }
    }

    /// The value of `gpu_fraction` in JSON.
    pub fn fraction(self) -> Option<f64> {
        (self.hundredths() > 0).then(|| f64::from(self.hundredths()) / f64::from(HUNDREDTHS_PER_GPU))
    }
}

impl FromStr for Gpus {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let text = text.trim();
        let gpus = match text.split_once('.').map(|(whole, places)| (whole, places.trim_end_matches('0'))) {
            None => text.parse().ok().map(Self::Whole),
            Some((whole, "")) => whole.parse().ok().map(Self::Whole),
            Some(("0" | "", places)) => parse_places(places).map(Self::Fraction),
            Some(_) => None,
        };
        gpus.ok_or_else(|| format!("expected {EXPECTED}"))
    }
}

/// Parses the one or two digits after the decimal point.
fn parse_places(places: &str) -> Option<GpuFraction> {
    if places.len() > 2 || !places.bytes().all(|byte| byte.is_ascii_digit()) {
        return None;
    }
    let hundredths: u32 = format!("{places:0<2}").parse().ok()?;
    hundredths.try_into().ok()
}

impl fmt::Display for Gpus {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Whole(count) => write!(f, "{count}"),
            Self::Fraction(fraction) => write!(f, "{fraction}"),
        }
    }
}

impl<'de> Deserialize<'de> for Gpus {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(GpusVisitor)
    }
}

struct GpusVisitor;

impl de::Visitor<'_> for GpusVisitor {
    type Value = Gpus;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(EXPECTED)
    }

    fn visit_u64<E: de::Error>(self, count: u64) -> Result<Gpus, E> {
        u32::try_from(count).map(Gpus::Whole).map_err(|_| E::invalid_value(de::Unexpected::Unsigned(count), &self))
    }

    fn visit_i64<E: de::Error>(self, count: i64) -> Result<Gpus, E> {
        u32::try_from(count).map(Gpus::Whole).map_err(|_| E::invalid_value(de::Unexpected::Signed(count), &self))
    }

    fn visit_f64<E: de::Error>(self, number: f64) -> Result<Gpus, E> {
        number.to_string().parse().map_err(|_| E::invalid_value(de::Unexpected::Float(number), &self))
    }

    fn visit_str<E: de::Error>(self, text: &str) -> Result<Gpus, E> {
        text.parse().map_err(|_| E::invalid_value(de::Unexpected::Str(text), &self))
    }
}

impl JsonSchema for Gpus {
    fn inline_schema() -> bool {
        true
    }

    fn schema_name() -> Cow<'static, str> {
        "Gpus".into()
    }

    fn json_schema(_: &mut SchemaGenerator) -> Schema {
        json_schema!({ "type": "number", "minimum": 0 })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::jobfile::parse;

    #[test]
    fn gpus_are_whole_or_hundredths_of_one() {
        for (text, shown) in [("2", "2"), ("10.0", "10"), ("0.50", "0.5"), (".25", "0.25"), ("0.07", "0.07")] {
            assert_eq!(text.parse::<Gpus>().unwrap().to_string(), shown);
        }
        for text in ["1.5", "0.001", "0.125", "-0.5", "0.+5", "1/2", ".", "", "NaN", "4294967296"] {
            assert!(text.parse::<Gpus>().is_err(), "{text}");
        }
    }

    #[test]
    fn a_file_has_a_fraction_in_either_key() {
        for keys in ["gpu = 0.29", "gpu = '0.29'", "gpu_fraction = 0.29", "gpu = 1, gpu_fraction = 0.29"] {
            let file = parse(&format!("resources = {{{keys}}}")).unwrap();
            assert_eq!(file.feature_level(), 7);
            let resources = file.into_spec().resources.unwrap();
            assert_eq!((resources.gpu, resources.gpu_hundredths), (1, 29), "{keys}");
        }
        for keys in ["gpu = 1.5", "gpu_fraction = 1", "gpu = 2, gpu_fraction = 0.5", "gpu = 0.2, gpu_fraction = 0.5"] {
            let error = parse(&format!("resources = {{{keys}}}")).unwrap_err().to_string();
            assert!(error.contains("resources.gpu"), "{error}");
        }
    }
}
