//! I/O limits of a volume (docs/guide/io-limits.md). The ranges are those of `basalt_desired::IoLimits`.

#![allow(
    unreachable_pub,
    reason = "KubeSchema copies each struct, with its visibility, into a function body"
)]

use kube::KubeSchema;
use serde::{Deserialize, Serialize};

use crate::{Retention, Size, format_bytes, rules};

/// Rates that the hosts of a volume may not exceed together. An absent rate, or 0, is no limit.
#[derive(KubeSchema, Serialize, Deserialize, Clone, Debug, Default, PartialEq, Eq)]
#[serde(rename_all = "camelCase")]
pub struct Limits {
    /// Requests per second, reads and writes together: from 100 to 100M, for example 5000 or 5k.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[x_kube(validation = rules::iops_limit("iops"))]
    pub iops: Option<Size>,
    /// Reads per second, written like `iops`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[x_kube(validation = rules::iops_limit("readIops"))]
    pub read_iops: Option<Size>,
    /// Writes per second, written like `iops`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[x_kube(validation = rules::iops_limit("writeIops"))]
    pub write_iops: Option<Size>,
    /// Bytes per second, read and written together: from 10M to 1Ti, for example 100Mi.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[x_kube(validation = rules::bandwidth_limit("bandwidth"))]
    pub bandwidth: Option<Size>,
    /// Bytes read per second, written like `bandwidth`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[x_kube(validation = rules::bandwidth_limit("readBandwidth"))]
    pub read_bandwidth: Option<Size>,
    /// Bytes written per second, written like `bandwidth`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[x_kube(validation = rules::bandwidth_limit("writeBandwidth"))]
    pub write_bandwidth: Option<Size>,
    /// Time's worth of each rate that an idle volume saves up, and may then use at full speed: at most 1h,
    /// for example 10s. Absent: 0.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[x_kube(validation = rules::limit_burst())]
    pub burst: Option<Retention>,
}

impl Limits {
    /// Writes rates, given in the order of the fields, and a burst. Returns `None` if all are 0.
    #[must_use]
    pub fn of(rates: [u64; 6], burst_seconds: u32) -> Option<Self> {
        let [iops, read_iops, write_iops, bandwidth, read_bandwidth, write_bandwidth] =
            rates.map(|rate| (rate != 0).then_some(rate));
        let limits = Self {
            iops: iops.map(Size::Bytes),
            read_iops: read_iops.map(Size::Bytes),
            write_iops: write_iops.map(Size::Bytes),
            bandwidth: bandwidth.map(quantity),
            read_bandwidth: read_bandwidth.map(quantity),
            write_bandwidth: write_bandwidth.map(quantity),
            burst: (burst_seconds != 0).then(|| Retention::Text(format!("{burst_seconds}s"))),
        };
        (limits != Self::default()).then_some(limits)
    }

    /// Returns the rates in the order of the fields.
    #[must_use]
    pub fn rates(&self) -> [Option<&Size>; 6] {
        [
            &self.iops,
            &self.read_iops,
            &self.write_iops,
            &self.bandwidth,
            &self.read_bandwidth,
            &self.write_bandwidth,
        ]
        .map(Option::as_ref)
    }
}

/// Text that is not a rate.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{given:?} is not a rate: write {remedy}")]
pub struct InvalidRate {
    given: String,
    remedy: String,
}

/// Parses requests or bytes per second: a quantity such as `5k` or `100Mi`, or 0. The range is not checked.
///
/// # Errors
/// [`InvalidRate`] has the right spelling where it can be told, such as `100M` for `100MB/s`.
pub fn parse_rate(text: &str) -> Result<u64, InvalidRate> {
    const GENERAL: &str = "requests or bytes per second, such as 5k or 100Mi, or 0 for no limit";
    Size::Text(text.to_owned()).exact_bytes().ok_or_else(|| InvalidRate {
        given: text.to_owned(),
        remedy: meant(text).unwrap_or_else(|| GENERAL.to_owned()),
    })
}

/// The quantity that a misspelt rate stands for. There is none for a unit that may mean bits.
fn meant(text: &str) -> Option<String> {
    let (number, unit) = text.split_at(text.find(|c: char| !c.is_ascii_digit() && c != '.')?);
    let unit = unit.trim().trim_end_matches("/s").trim_end_matches("Bps").trim_end_matches('B');
    let suffix =
        ["", "k", "Ki", "M", "Mi", "G", "Gi"].into_iter().find(|known| known.eq_ignore_ascii_case(unit))?;
    let meant = format!("{number}{suffix}");
    Size::Text(meant.clone()).exact_bytes().map(|_| meant)
}

/// Writes bytes exactly, and keeps a decimal quantity such as `100M` readable.
fn quantity(bytes: u64) -> Size {
    let is_decimal = bytes.is_multiple_of(1_000_000);
    Size::Text(if is_decimal { format!("{}M", bytes / 1_000_000) } else { format_bytes(bytes) })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ordinary_spellings_are_taken_or_corrected() {
        // Helm writes large numbers with an exponent.
        for (text, rate) in [
            ("100Mi", 100 << 20),
            ("100M", 100_000_000),
            ("1e+08", 100_000_000),
            ("1.5Gi", 3 << 29),
            ("5k", 5000),
            ("0", 0),
        ] {
            assert_eq!(parse_rate(text), Ok(rate));
            assert_eq!(quantity(rate).exact_bytes(), Some(rate));
        }
        for (text, right) in
            [("100MB/s", "100M"), ("1.5 GiB/s", "1.5Gi"), ("5K", "5k"), ("100m", "100M"), ("500/s", "500")]
        {
            assert_eq!(parse_rate(text).unwrap_err().remedy, right);
        }
        for text in ["", "-1", "unlimited", "M", "5,000", "1Gbps", "100Mb/s", "1e30"] {
            assert!(parse_rate(text).unwrap_err().remedy.ends_with("0 for no limit"), "{text}");
        }
    }
}
