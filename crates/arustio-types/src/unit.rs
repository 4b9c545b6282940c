//! Parsing and formatting of human-readable sizes and durations, such as `64MiB` and `10s`.
//!
//! Values that are formatted with [`std::fmt::Display`] parse back exactly. Configuration files and
//! flags use these forms instead of bare numbers.
//!
//! `parse-size` and `humantime` do the parsing. Formatting is done here, because a printed value must
//! be exact and a single word, so that it can be pasted into `key=value`.

use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use crate::input::is_keyword;

/// A number of bytes that is parsed and formatted with a unit, such as `4MiB`.
///
/// `1MiB` and `1M` are 1,048,576 bytes, and `1MB` is 1,000,000 bytes. Units are case-insensitive.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct ByteSize(pub u64);

const UNITS: [(&str, u64); 5] = [
    ("TiB", 1 << 40),
    ("GiB", 1 << 30),
    ("MiB", 1 << 20),
    ("KiB", 1 << 10),
    ("B", 1),
];

/// The maximum length of a duration's text. `humantime` 2.4 panics if the parts of a duration add up
/// to exactly 2^64 seconds, which takes a longer text.
const MAX_DURATION_TEXT_BYTES: usize = 20;

impl ByteSize {
    /// Creates a size of `n` kibibytes.
    pub const fn kib(n: u64) -> Self {
        Self(n << 10)
    }

    /// Creates a size of `n` mebibytes.
    pub const fn mib(n: u64) -> Self {
        Self(n << 20)
    }

    /// Creates a size of `n` gibibytes.
    pub const fn gib(n: u64) -> Self {
        Self(n << 30)
    }

    /// Returns the size in bytes.
    pub const fn get(self) -> u64 {
        self.0
    }

    /// Formats the size with a binary unit, rounded to at most one decimal, such as `1.5 GiB`.
    pub fn human(self) -> String {
        let (unit, factor) = UNITS
            .iter()
            .copied()
            .find(|(_, factor)| self.0 >= *factor)
            .unwrap_or(("B", 1));
        if self.0.is_multiple_of(factor) {
            return format!("{} {unit}", self.0 / factor);
        }
        format!("{:.1} {unit}", self.0 as f64 / factor as f64)
    }
}

impl fmt::Display for ByteSize {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (unit, factor) = UNITS
            .iter()
            .copied()
            .find(|(_, factor)| self.0 >= *factor && self.0.is_multiple_of(*factor))
            .unwrap_or(("B", 1));
        write!(f, "{}{unit}", self.0 / factor)
    }
}

impl FromStr for ByteSize {
    type Err = InvalidUnit;
    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let trimmed = text.trim();
        // The unit system applies only to units without an `i`.
        let parser = if trimmed.ends_with(['b', 'B']) {
            parse_size::Config::new().with_decimal()
        } else {
            parse_size::Config::new().with_binary()
        };
        parser
            .parse_size(trimmed)
            .map(Self)
            .map_err(|_| InvalidUnit {
                text: text.to_owned(),
                expected: "a size such as 64MiB, 10GiB or 4096",
            })
    }
}

/// Parses a duration such as `10s`, `1m`, `250ms`, `1h30m`, `1d` or `0`, in any letter case.
///
/// # Errors
/// Fails if the text is not a whole number of milliseconds below 584 years. Only `0` may omit the
/// unit. The unit `M` is rejected, because it could mean minutes or months.
pub fn parse_duration(text: &str) -> Result<Duration, InvalidUnit> {
    let is_ambiguous = |text: &str| text.split(|c: char| !c.is_alphabetic()).any(|it| it == "M");
    Some(text.trim())
        .filter(|text| text.len() <= MAX_DURATION_TEXT_BYTES && !is_ambiguous(text))
        .and_then(|text| humantime::parse_duration(&text.to_ascii_lowercase()).ok())
        // Other values could not be stored in milliseconds, or formatted and parsed back.
        .filter(|value| u64::try_from(value.as_nanos()).is_ok_and(|nanos| nanos % 1_000_000 == 0))
        .ok_or_else(|| InvalidUnit {
            text: text.to_owned(),
            expected: "a duration such as 10s, 1m, 250ms, 2h or 30d",
        })
}

/// Parses a duration like [`parse_duration`], or `never`, which is [`Duration::MAX`].
///
/// # Errors
/// Fails if `text` is neither.
pub fn parse_lifetime(text: &str) -> Result<Duration, InvalidUnit> {
    if is_keyword(text, "never") {
        return Ok(Duration::MAX);
    }
    parse_duration(text)
}

/// Formats a duration in the largest unit that divides it evenly, such as `90s` or `2m`.
/// [`parse_duration`] parses the result.
pub fn format_duration(duration: Duration) -> String {
    let millis = duration.as_millis();
    for (unit, factor) in [
        ("d", 86_400_000),
        ("h", 3_600_000),
        ("m", 60_000),
        ("s", 1_000),
    ] {
        if millis >= factor && millis.is_multiple_of(factor) {
            return format!("{}{unit}", millis / factor);
        }
    }
    format!("{millis}ms")
}

/// The error returned when a string is not a valid size or duration. Its message describes the
/// expected format.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("cannot parse {text:?}: expected {expected}")]
pub struct InvalidUnit {
    text: String,
    expected: &'static str,
}

#[cfg(feature = "serde")]
mod with_serde {
    use super::ByteSize;
    use serde::de::Error as _;
    use serde::{Deserialize, Deserializer, Serialize, Serializer};

    impl Serialize for ByteSize {
        fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
            serializer.collect_str(self)
        }
    }

    impl<'de> Deserialize<'de> for ByteSize {
        fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
            #[derive(Deserialize)]
            #[serde(untagged)]
            enum Either {
                Number(u64),
                Text(String),
            }
            match Either::deserialize(deserializer)? {
                Either::Number(bytes) => Ok(ByteSize(bytes)),
                Either::Text(text) => text.parse().map_err(D::Error::custom),
            }
        }
    }
}

/// Serializes a `Duration` as text such as `10s`, for configuration files. Use it with
/// `#[serde(with = "arustio_types::unit::duration")]`.
#[cfg(feature = "serde")]
pub mod duration {
    use super::{Duration, format_duration, parse_duration};
    use serde::de::Error as _;
    use serde::{Deserialize, Deserializer, Serializer};

    /// Serializes a duration as a string such as `10s`.
    pub fn serialize<S: Serializer>(value: &Duration, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&format_duration(*value))
    }

    /// Deserializes a duration from a string such as `10s`.
    pub fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Duration, D::Error> {
        let text = String::deserialize(deserializer)?;
        parse_duration(&text).map_err(D::Error::custom)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn size_units_are_binary_unless_they_end_in_a_plain_b() {
        for (text, bytes) in [
            ("77", 77),
            ("77B", 77),
            ("1M", 1 << 20),
            ("1m", 1 << 20),
            ("1MiB", 1 << 20),
            ("1mib", 1 << 20),
            ("1MB", 1_000_000),
            (" 10 kb ", 10_000),
            ("1G", 1 << 30),
            ("1.5 GiB", 3 << 29),
            ("18446744073709551615", u64::MAX),
        ] {
            assert_eq!(text.parse(), Ok(ByteSize(bytes)), "{text}");
        }
    }

    #[test]
    fn malformed_and_overflowing_sizes_are_rejected() {
        let overflowing = ["99999999999TiB", "16777216T", "18446744073709551616"];
        for text in ["", "MiB", "-1", "5 lightyears"].iter().chain(&overflowing) {
            let error = text.parse::<ByteSize>().expect_err(text).to_string();
            assert!(error.contains("such as 64MiB"), "{error}");
        }
    }

    #[test]
    fn durations_are_parsed_in_every_unit() {
        for (text, millis) in [
            ("0", 0),
            ("250ms", 250),
            ("1.5s", 1_500),
            (" 10 s ", 10_000),
            ("1m", 60_000),
            ("1min", 60_000),
            ("1h30m", 5_400_000),
            ("1d", 86_400_000),
        ] {
            assert_eq!(parse_duration(text), Ok(Duration::from_millis(millis)));
        }
    }

    #[test]
    fn ambiguous_inexact_and_overflowing_durations_are_rejected() {
        let overflowing = [
            "585y",
            "9999999999999999999d",
            "18446744073709551615s1000ms",
        ];
        for text in ["", "5", "-1s", "1M", "500us"].iter().chain(&overflowing) {
            let error = parse_duration(text).expect_err(text).to_string();
            assert!(error.contains("such as 10s"), "{error}");
        }
    }

    proptest! {
        #[test]
        fn formatted_sizes_and_durations_round_trip(bytes in any::<u64>(), millis in 0u64..1 << 40) {
            prop_assert_eq!(ByteSize(bytes).to_string().parse(), Ok(ByteSize(bytes)));
            let duration = Duration::from_millis(millis);
            prop_assert_eq!(parse_duration(&format_duration(duration)), Ok(duration));
        }
    }

    #[test]
    fn units_and_keywords_have_any_letter_case_except_for_the_ambiguous_m() {
        for (typed, clean) in [
            ("7D", "7d"),
            ("1H", "1h"),
            ("5 MIN", "5m"),
            ("20MS", "20ms"),
        ] {
            assert_eq!(
                parse_duration(typed).unwrap(),
                parse_duration(clean).unwrap()
            );
        }
        assert_eq!(parse_lifetime(" Never"), Ok(Duration::MAX));
        for ambiguous in ["1M", "1 M", "1H30M", "1M 5s"] {
            assert!(parse_duration(ambiguous).is_err(), "{ambiguous}");
        }
    }
}
