//! I/O limits of a volume (docs/guide/io-limits.md).

use serde::{Deserialize, Serialize};

/// Rates that the hosts of one volume may not exceed together. A rate of 0 is no limit, and a request obeys
/// every rate that applies to it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct IoLimits {
    /// Requests per second, reads and writes together.
    pub iops: u64,
    /// Reads per second.
    pub read_iops: u64,
    /// Writes per second.
    pub write_iops: u64,
    /// Bytes per second, read and written together.
    pub bandwidth: u64,
    /// Bytes read per second.
    pub read_bandwidth: u64,
    /// Bytes written per second.
    pub write_bandwidth: u64,
    /// Seconds of each rate that an idle volume saves up. It has no effect without a rate.
    pub burst_seconds: u32,
}

/// Limit that is out of range. A rate is named as in [`IoLimits::NAMES`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum LimitsError {
    /// Rate of requests.
    #[error("{0} must be from 100 to 100M requests per second, or 0 for no limit")]
    Iops(&'static str),
    /// Rate of bytes.
    #[error("{0} must be from 10M to 1Ti bytes per second, or 0 for no limit")]
    Bandwidth(&'static str),
    /// Length of the burst.
    #[error("burst must be at most 1h")]
    Burst,
}

impl IoLimits {
    /// Lowest rate of requests. Below it, a full queue would outlast a host's timeout.
    pub const IOPS_MIN: u64 = 100;
    /// Highest rate of requests.
    pub const IOPS_MAX: u64 = 100_000_000;
    /// Lowest rate of bytes. Below it, a full queue would outlast a host's timeout.
    pub const BANDWIDTH_MIN: u64 = 10_000_000;
    /// Highest rate of bytes.
    pub const BANDWIDTH_MAX: u64 = 1 << 40;
    /// Longest burst.
    pub const BURST_SECONDS_MAX: u32 = 3600;
    /// Names of the rates in a `Volume`, in the order of [`Self::rates`].
    pub const NAMES: [&str; 6] =
        ["iops", "readIops", "writeIops", "bandwidth", "readBandwidth", "writeBandwidth"];

    /// Returns the limits with these rates, in the order of [`Self::rates`].
    pub fn new(rates: [u64; 6], burst_seconds: u32) -> Self {
        let [iops, read_iops, write_iops, bandwidth, read_bandwidth, write_bandwidth] = rates;
        Self { iops, read_iops, write_iops, bandwidth, read_bandwidth, write_bandwidth, burst_seconds }
    }

    /// Returns the rates in the order of the fields.
    pub fn rates(&self) -> [u64; 6] {
        [
            self.iops,
            self.read_iops,
            self.write_iops,
            self.bandwidth,
            self.read_bandwidth,
            self.write_bandwidth,
        ]
    }

    /// Returns true if no rate is limited.
    pub fn is_none(&self) -> bool {
        self.rates() == [0; 6]
    }

    /// Returns true if there is neither a rate nor a burst. Such a value is not stored.
    pub fn is_default(&self) -> bool {
        *self == Self::default()
    }

    /// Checks the range of each value. The raft log is applied with this check, so other ranges need a new
    /// feature level.
    ///
    /// # Errors
    /// [`LimitsError`] names the first value that is out of range.
    pub fn check(&self) -> Result<(), LimitsError> {
        for (index, (name, rate)) in Self::NAMES.into_iter().zip(self.rates()).enumerate() {
            let (range, error) = if index < 3 {
                (Self::IOPS_MIN..=Self::IOPS_MAX, LimitsError::Iops(name))
            } else {
                (Self::BANDWIDTH_MIN..=Self::BANDWIDTH_MAX, LimitsError::Bandwidth(name))
            };
            if rate != 0 && !range.contains(&rate) {
                return Err(error);
            }
        }
        if self.burst_seconds > Self::BURST_SECONDS_MAX { Err(LimitsError::Burst) } else { Ok(()) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_rate_is_checked_at_both_ends_and_named() {
        let ranges = [
            [(IoLimits::IOPS_MIN, IoLimits::IOPS_MAX); 3],
            [(IoLimits::BANDWIDTH_MIN, IoLimits::BANDWIDTH_MAX); 3],
        ];
        for (index, (min, max)) in ranges.concat().into_iter().enumerate() {
            let with = |rate| IoLimits::new(std::array::from_fn(|at| if at == index { rate } else { 0 }), 0);
            assert_eq!([0, min, max].map(|rate| with(rate).check()), [Ok(()); 3]);
            assert!(!with(min).is_none());
            for rate in [min - 1, max + 1] {
                assert!(with(rate).check().unwrap_err().to_string().starts_with(IoLimits::NAMES[index]));
            }
        }
    }

    #[test]
    fn a_burst_alone_limits_nothing() {
        let burst = IoLimits::new([0; 6], IoLimits::BURST_SECONDS_MAX);
        assert!(burst.is_none() && !burst.is_default() && burst.check().is_ok());
        assert_eq!(IoLimits::new([0; 6], burst.burst_seconds + 1).check(), Err(LimitsError::Burst));
    }
}
