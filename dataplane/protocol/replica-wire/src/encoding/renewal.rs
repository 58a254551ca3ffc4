//! One call that renews the leases of many volumes (docs/internals/replica-calls.md, "Shared renewals").

use basalt_ids::{ReplicaId, VolumeId};

use super::{DecodeError, MESSAGE_VERSION, Reader, Writer};
use crate::call::Session;

const RENEW: u8 = 0x31;

/// Request for the lease of one replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Renewal {
    /// Volume of the replica.
    pub volume: VolumeId,
    /// Number within the volume.
    pub replica: ReplicaId,
    /// Session that asks.
    pub session: Session,
}

impl Renewal {
    /// Most renewals in one call.
    pub const PER_CALL_MAX: usize = 64;

    /// Encodes a call.
    #[must_use]
    pub fn encode(renewals: &[Self]) -> Vec<u8> {
        let entry = |writer: Writer, Self { volume, replica, session }: &Self| {
            writer.bytes(&volume.to_bytes()).bytes(&replica.0.to_le_bytes()).session(*session)
        };
        renewals.iter().fold(Writer::message(RENEW).count(renewals.len()), entry).0
    }

    /// Decodes a call.
    ///
    /// # Errors
    /// The bytes are not a valid call of this kind.
    pub fn decode(bytes: &[u8]) -> Result<Vec<Self>, DecodeError> {
        let mut reader = Reader(bytes);
        reader.version(MESSAGE_VERSION)?;
        if reader.byte()? != RENEW {
            return Err(DecodeError::Field("kind"));
        }
        (0..reader.count(Self::PER_CALL_MAX)?)
            .map(|_| {
                Ok(Self { volume: reader.volume()?, replica: reader.replica()?, session: reader.session()? })
            })
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use basalt_ids::Epoch;

    use super::*;
    use crate::{MESSAGE_BYTES_MAX, decode_call};

    #[test]
    fn a_call_keeps_its_bytes_and_is_no_call_of_a_session() {
        let session = Session { epoch: Epoch { incarnation: 1, counter: 2 }, mirror: 3, number: 4 };
        let renewal = Renewal { volume: VolumeId::from_bytes([7; 16]), replica: ReplicaId(5), session };
        let words = [1, 2, 3, 4].map(u64::to_le_bytes).concat();
        let bytes = [&[1, 0x31, 1, 0][..], &[7; 16], &[5, 0, 0, 0], &words].concat();
        assert_eq!(
            (Renewal::encode(&[renewal]), Renewal::decode(&bytes)),
            (bytes.clone(), Ok(vec![renewal]))
        );
        assert!((0..bytes.len()).all(|end| Renewal::decode(&bytes[..end]).is_err()));
        assert!(decode_call(&bytes).is_err());
        assert!(Renewal::encode(&[renewal; Renewal::PER_CALL_MAX]).len() <= MESSAGE_BYTES_MAX);
        assert!(Renewal::decode(&Renewal::encode(&[renewal; Renewal::PER_CALL_MAX + 1])).is_err());
    }
}
