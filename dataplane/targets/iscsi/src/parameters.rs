//! Operational parameters of a session and their negotiation (RFC 7143 6.2 and 13).
//!
//! The target offers nothing: it can work with every default. It answers the initiator's offers and declares
//! one limit.

use std::ops::RangeInclusive;

use basalt_scsi::TRANSFER_BYTES_MAX;

use crate::pdu::Digests;
use crate::text::{self, NOT_UNDERSTOOD, Pairs, REJECT};

/// Most data in one PDU to the target (its MaxRecvDataSegmentLength).
pub(crate) const SEGMENT_BYTES_MAX: u32 = 128 << 10;
/// Most data in one PDU of a login, and the default afterwards.
pub(crate) const LOGIN_SEGMENT_BYTES_MAX: u32 = 8192;
/// Most data that comes with a command, unasked.
pub(crate) const FIRST_BURST_BYTES_MAX: u32 = 64 << 10;
/// Values that keys of lengths may have.
const LENGTHS: RangeInclusive<u32> = 512..=(1 << 24) - 1;

/// Parameters that matter after the login.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Parameters {
    pub(crate) digests: Digests,
    /// InitialR2T: no Data-Out comes unasked.
    pub(crate) initial_r2t: bool,
    /// ImmediateData: a command may carry data.
    pub(crate) immediate_data: bool,
    /// The initiator's MaxRecvDataSegmentLength.
    pub(crate) segment_bytes: u32,
    /// MaxBurstLength: most data of one R2T or one sequence of Data-In.
    pub(crate) burst_bytes: u32,
    /// FirstBurstLength: most data of a command that comes unasked.
    pub(crate) first_burst_bytes: u32,
}

impl Default for Parameters {
    fn default() -> Self {
        Self {
            digests: Digests::default(),
            initial_r2t: true,
            immediate_data: true,
            segment_bytes: LOGIN_SEGMENT_BYTES_MAX,
            burst_bytes: 256 << 10,
            first_burst_bytes: FIRST_BURST_BYTES_MAX,
        }
    }
}

impl Parameters {
    /// Answers the keys of a request, but for those that `is_handled` names.
    pub(crate) fn negotiate(
        &mut self,
        pairs: &Pairs<'_>,
        is_handled: fn(&str) -> bool,
        answer: &mut Vec<u8>,
    ) {
        // First, as it bounds FirstBurstLength wherever that stands.
        if let Some(burst) = pairs.get("MaxBurstLength").and_then(length) {
            self.burst_bytes = burst.min(TRANSFER_BYTES_MAX);
        }
        for (key, offer) in pairs.iter().filter(|(key, _)| !is_handled(key)) {
            // These are answers, and get none.
            if [NOT_UNDERSTOOD, REJECT, "Irrelevant"].contains(&offer) || self.declare(key, offer) {
                continue;
            }
            text::append(answer, key, self.agree(key, offer).as_deref().unwrap_or(REJECT));
        }
    }

    /// Takes over a declaration, which needs no answer; false if the pair is none.
    pub(crate) fn declare(&mut self, key: &str, value: &str) -> bool {
        match (key, length(value)) {
            ("MaxRecvDataSegmentLength", Some(bytes)) => self.segment_bytes = bytes,
            ("InitiatorAlias", _) => {}
            _ => return false,
        }
        true
    }

    /// Result of an offer; `None` if its value is invalid or cannot be agreed on.
    fn agree(&mut self, key: &str, offer: &str) -> Option<String> {
        let at_most = |most: u32| text::number(offer).map(|number| number.min(most).to_string());
        match key {
            "HeaderDigest" => choose_digest(offer, &mut self.digests.header),
            "DataDigest" => choose_digest(offer, &mut self.digests.data),
            "InitialR2T" => {
                self.initial_r2t = boolean(offer)?;
                Some(offer.to_owned())
            }
            "ImmediateData" => {
                self.immediate_data = boolean(offer)?;
                Some(offer.to_owned())
            }
            "MaxBurstLength" => length(offer).map(|_| self.burst_bytes.to_string()),
            "FirstBurstLength" => {
                self.first_burst_bytes = length(offer)?.min(FIRST_BURST_BYTES_MAX).min(self.burst_bytes);
                Some(self.first_burst_bytes.to_string())
            }
            "MaxConnections" | "MaxOutstandingR2T" => at_most(1).filter(|result| result != "0"),
            "iSCSIProtocolLevel" => at_most(1),
            "ErrorRecoveryLevel" | "DefaultTime2Retain" => at_most(0),
            "DefaultTime2Wait" => at_most(3600),
            "DataPDUInOrder" | "DataSequenceInOrder" => boolean(offer).map(|_| "Yes".to_owned()),
            "IFMarker" | "OFMarker" | "RDMAExtensions" => boolean(offer).map(|_| "No".to_owned()),
            "TaskReporting" => offer.split(',').find(|one| *one == "RFC3720").map(str::to_owned),
            "IFMarkInt" | "OFMarkInt" | "MaxRecvDataSegmentLength" => None,
            _ => Some(NOT_UNDERSTOOD.to_owned()),
        }
    }
}

fn choose_digest(offer: &str, is_on: &mut bool) -> Option<String> {
    let chosen = offer.split(',').find(|one| matches!(*one, "CRC32C" | "None"))?;
    *is_on = chosen == "CRC32C";
    Some(chosen.to_owned())
}

fn length(value: &str) -> Option<u32> {
    text::number(value).filter(|number| LENGTHS.contains(number))
}

fn boolean(value: &str) -> Option<bool> {
    match value {
        "Yes" => Some(true),
        "No" => Some(false),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn negotiate(offer: &str) -> (Parameters, String) {
        let (mut parameters, mut answer) = (Parameters::default(), Vec::new());
        let offer = offer.replace(' ', "\0");
        parameters.negotiate(&Pairs::parse(offer.as_bytes()).unwrap(), |_| false, &mut answer);
        (parameters, String::from_utf8(answer).unwrap().replace('\0', " ").trim_end().to_owned())
    }

    #[test]
    fn each_key_has_its_result_function() {
        let (parameters, answer) = negotiate(
            "HeaderDigest=MD5,CRC32C,None DataDigest=None,CRC32C InitialR2T=No FirstBurstLength=262144 \
             MaxBurstLength=0x1000 MaxRecvDataSegmentLength=262144 MaxConnections=8 ErrorRecoveryLevel=2 \
             DataPDUInOrder=No DefaultTime2Wait=2 X-com.example.key=1",
        );
        assert_eq!(
            answer,
            "HeaderDigest=CRC32C DataDigest=None InitialR2T=No FirstBurstLength=4096 MaxBurstLength=4096 \
             MaxConnections=1 ErrorRecoveryLevel=0 DataPDUInOrder=Yes DefaultTime2Wait=2 X-com.example.key=NotUnderstood"
        );
        let expected = Parameters {
            digests: Digests { header: true, data: false },
            initial_r2t: false,
            immediate_data: true,
            segment_bytes: 262_144,
            burst_bytes: 4096,
            first_burst_bytes: 4096,
        };
        assert_eq!(parameters, expected);
    }

    #[test]
    fn an_invalid_value_is_rejected_and_leaves_the_default() {
        for offer in ["MaxBurstLength=0", "MaxRecvDataSegmentLength=511", "InitialR2T=no", "DataDigest=MD5"] {
            let key = offer.split_once('=').unwrap().0;
            assert_eq!(negotiate(offer), (Parameters::default(), format!("{key}=Reject")));
        }
    }
}
