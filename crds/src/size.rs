//! Sizes as users write them.

use std::borrow::Cow;
use std::fmt;

use schemars::{JsonSchema, Schema, SchemaGenerator, json_schema};
use serde::{Deserialize, Serialize};
use thiserror::Error;

/// Unit of every volume's size.
const UNIT: u64 = 1 << 20;
/// Largest size: 1Pi.
const SIZE_MAX: u64 = 1 << 50;
/// Digits that are read exactly: with the factor of the largest suffix they fit into 128 bits.
const DIGITS_MAX: usize = 20;

/// A size in bytes, written as a Kubernetes quantity (`10Gi`, `1.5Ti`, `100M`, `1e9`) or as a plain number.
///
/// The grammar is that of a `PersistentVolumeClaim` (apimachinery v0.34, `pkg/api/resource/quantity.go`),
/// without the suffixes for thousandths of a byte and less: `512m` is half a byte, and whoever writes it
/// means `512M`. The text stays what the user wrote; [`Size::bytes`] says what it means.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(untagged)]
pub enum Size {
    /// A plain number of bytes.
    Bytes(u64),
    /// A quantity.
    Text(String),
}

/// Reason why a [`Size`] is invalid.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum SizeError {
    /// Not a positive quantity.
    #[error(
        "{given:?} is not a size: write a number with Mi, Gi or Ti, or with M, G or T, for example {example}"
    )]
    NotASize {
        /// The text as it was given.
        given: String,
        /// A size that works, with the given number and unit where they can be told.
        example: String,
    },
    /// More than any volume can have.
    #[error("{0} is larger than any volume can be: write at most 1Pi")]
    TooLarge(String),
}

impl Size {
    /// The size in bytes, rounded up to the next MiB.
    ///
    /// # Errors
    /// [`SizeError`] for text that is no positive quantity, or more than 1 PiB. The CRD's rules refuse the
    /// same at `kubectl apply`.
    pub fn bytes(&self) -> Result<u64, SizeError> {
        let given = self.to_string();
        let Some(bytes) = parse(&given) else {
            return Err(SizeError::NotASize { example: meant(&given), given });
        };
        match u64::try_from(bytes) {
            Ok(bytes) if bytes <= SIZE_MAX => Ok(bytes.next_multiple_of(UNIT)),
            _ => Err(SizeError::TooLarge(given)),
        }
    }

    /// The size in bytes, not rounded to a MiB, for settings that may be small or zero. `None` for text that
    /// is no quantity, or a number beyond 64 bits.
    #[must_use]
    pub fn exact_bytes(&self) -> Option<u64> {
        let given = self.to_string();
        let is_zero = given.starts_with('0') && factor(given.trim_start_matches(['0', '.'])).is_some();
        if is_zero { Some(0) } else { parse(&given)?.try_into().ok() }
    }
}

impl fmt::Display for Size {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Bytes(bytes) => write!(f, "{bytes}"),
            Self::Text(text) => f.write_str(text),
        }
    }
}

/// `int-or-string` is what Kubernetes' own quantities are, so `size: 1073741824` and `size: 1Gi` both pass
/// kubectl.
impl JsonSchema for Size {
    fn inline_schema() -> bool {
        true
    }

    fn schema_name() -> Cow<'static, str> {
        "Size".into()
    }

    fn json_schema(_: &mut SchemaGenerator) -> Schema {
        json_schema!({ "x-kubernetes-int-or-string": true })
    }
}

/// Writes a number of bytes as the shortest exact quantity: `512Mi`, `10Gi`, or the plain number.
#[must_use]
pub fn format_bytes(bytes: u64) -> String {
    const UNITS: [(u32, &str); 5] = [(50, "Pi"), (40, "Ti"), (30, "Gi"), (20, "Mi"), (10, "Ki")];
    for (shift, suffix) in UNITS {
        if bytes != 0 && bytes.trailing_zeros() >= shift {
            return format!("{}{suffix}", bytes >> shift);
        }
    }
    bytes.to_string()
}

/// The bytes of a positive quantity, rounded up; `u128::MAX` stands for any larger number.
fn parse(text: &str) -> Option<u128> {
    let number = text.strip_prefix('+').unwrap_or(text);
    let end = number.find(|c: char| !c.is_ascii_digit() && c != '.').unwrap_or(number.len());
    let (number, suffix) = number.split_at(end);
    let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
    let digits: String = [whole, fraction].concat();
    if digits.is_empty() || fraction.contains('.') {
        return None;
    }
    let (shift, power) = factor(suffix)?;
    let significant = digits.trim_start_matches('0');
    if significant.is_empty() {
        return None;
    }
    let (exact, rest) = significant.split_at(significant.len().min(DIGITS_MAX));
    let more = rest.bytes().any(|digit| digit != b'0');
    let places = i64::try_from(rest.len()).ok()? - i64::try_from(fraction.len()).ok()?;
    let value = exact.parse::<u128>().ok()? << shift;
    Some(scaled(value, power.saturating_add(places), more))
}

/// `value` times ten to the `power`, rounded up; `more` stands for a fraction that was cut off.
fn scaled(value: u128, power: i64, more: bool) -> u128 {
    let factor = u32::try_from(power.unsigned_abs()).map_or(u128::MAX, |power| 10_u128.saturating_pow(power));
    if power >= 0 {
        return value.saturating_mul(factor);
    }
    value / factor + u128::from(more || !value.is_multiple_of(factor))
}

/// Factor of a suffix: a power of two and a power of ten.
fn factor(suffix: &str) -> Option<(u32, i64)> {
    Some(match suffix {
        "" => (0, 0),
        "Ki" => (10, 0),
        "Mi" => (20, 0),
        "Gi" => (30, 0),
        "Ti" => (40, 0),
        "Pi" => (50, 0),
        "Ei" => (60, 0),
        "k" => (0, 3),
        "M" => (0, 6),
        "G" => (0, 9),
        "T" => (0, 12),
        "P" => (0, 15),
        "E" => (0, 18),
        exponent => (0, exponent.strip_prefix(['e', 'E'])?.parse().ok()?),
    })
}

/// The size that a wrong text probably stands for: its number with the unit whose letter it names. The CRD's
/// message does the same.
fn meant(given: &str) -> String {
    let number = given.trim_start_matches(|c: char| !c.is_ascii_digit());
    let end = number.find(|c: char| !c.is_ascii_digit() && c != '.').unwrap_or(number.len());
    let (number, rest) = number.split_at(end);
    let unit = rest.chars().map(|c| c.to_ascii_uppercase()).find(|c| "KMGTP".contains(*c));
    let binary = if rest.contains(['i', 'I', 'k', 'K']) { "i" } else { "" };
    // A comma may stand for a point or for nothing.
    let meant = unit.filter(|_| !rest.contains(',')).map(|unit| format!("{number}{unit}{binary}"));
    meant.filter(|meant| parse(meant).is_some()).unwrap_or_else(|| "10Gi".to_owned())
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const MIB: u64 = 1 << 20;

    fn text(text: &str) -> Result<u64, SizeError> {
        Size::Text(text.to_owned()).bytes()
    }

    #[test]
    fn every_quantity_of_a_claim_is_a_size_and_is_rounded_up() {
        for (given, mib) in [
            ("512Mi", 512),
            ("10Gi", 10 << 10),
            ("1Pi", 1 << 30),
            ("1048576", 1),
            ("1048577", 2),
            ("1.5Gi", 1536),
            (".5Gi", 512),
            ("+1.Gi", 1024),
            ("1025Ki", 2),
            ("0.1Gi", 103),
            ("1G", 954),
            ("100M", 96),
            ("1048.576k", 1),
            ("1e9", 954),
            ("1E9", 954),
            ("1.5e+3", 1),
            ("1e-50", 1),
            ("1", 1),
            ("0.00000000000000000000000000000000000000001Pi", 1),
            ("1048576.0000000000000000000000000000000000001", 2),
            ("0001048576.000000000000000000000000000000000000", 1),
        ] {
            assert_eq!(text(given), Ok(mib * MIB), "{given}");
        }
        assert_eq!(Size::Bytes(3 * MIB).bytes(), Ok(3 * MIB));
        assert_eq!(Size::Bytes(3 * MIB + 1).bytes(), Ok(4 * MIB));
    }

    #[test]
    fn what_is_no_size_is_answered_with_one() {
        for (given, meant) in [
            ("10GB", "10G"),
            ("10GiB", "10Gi"),
            ("10gb", "10G"),
            ("1gi", "1Gi"),
            ("1 Gi", "1Gi"),
            ("-1Gi", "1Gi"),
            ("64K", "64Ki"),
            ("512m", "512M"),
            ("1.5 GB", "1.5G"),
            ("0.5tb", "0.5T"),
            ("1,5Gi", "10Gi"),
            ("1,000Gi", "10Gi"),
            ("0Gi", "10Gi"),
            ("0", "10Gi"),
            ("", "10Gi"),
            ("Gi", "10Gi"),
            (".", "10Gi"),
            ("1.2.3", "10Gi"),
            ("1.2.3G", "10Gi"),
            ("ten", "10Gi"),
            ("-5", "10Gi"),
            ("1e", "10Gi"),
        ] {
            let example = meant.to_owned();
            assert_eq!(text(given), Err(SizeError::NotASize { given: given.to_owned(), example }));
            text(meant).unwrap();
        }
        assert!(Size::Bytes(0).bytes().is_err());
    }

    #[test]
    fn what_is_too_large_says_how_much_is_possible() {
        for given in [
            "1025Ti",
            "1.1Pi",
            "2P",
            "1E",
            "1Ei",
            "1e18",
            "1e999999999999",
            "99999999999999999999999999999Pi",
        ] {
            assert_eq!(text(given), Err(SizeError::TooLarge(given.to_owned())));
        }
        assert!(Size::Bytes(u64::MAX).bytes().is_err());
    }

    proptest! {
        #[test]
        fn what_is_written_is_read_again(units in 1_u64..=(1 << 30)) {
            let bytes = units * MIB;
            prop_assert_eq!(text(&format_bytes(bytes)), Ok(bytes));
        }

        #[test]
        fn a_fraction_is_never_rounded_down(whole in 0_u64..1024, fraction in 1_u64..1_000_000) {
            let exact = (u128::from(whole * 1_000_000 + fraction) << 30).div_ceil(1_000_000);
            let expected = u64::try_from(exact).unwrap().next_multiple_of(MIB);
            prop_assert_eq!(text(&format!("{whole}.{fraction:06}Gi")), Ok(expected));
        }
    }
}
