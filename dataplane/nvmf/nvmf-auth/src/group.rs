//! Finite-field Diffie-Hellman (RFC 7919).

use std::sync::OnceLock;

use crypto_bigint::BoxedUint;
use crypto_bigint::modular::{BoxedMontyForm, BoxedMontyParams};
use zeroize::Zeroizing;

use crate::error::Reason;
use crate::primes;

/// Bytes of the longest private exponent.
pub(crate) const EXPONENT_BYTES_MAX: usize = 56;

/// Random bytes of which a group takes its private exponent.
pub(crate) type Exponent = [u8; EXPONENT_BYTES_MAX];

/// Diffie-Hellman group, with its identifier on the wire.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Group {
    /// No Diffie-Hellman exchange.
    Null = 0,
    /// Group of 2,048 bits.
    Ffdhe2048 = 1,
    /// Group of 3,072 bits.
    Ffdhe3072 = 2,
    /// Group of 4,096 bits.
    Ffdhe4096 = 3,
    /// Group of 6,144 bits.
    Ffdhe6144 = 4,
    /// Group of 8,192 bits.
    Ffdhe8192 = 5,
}

impl Group {
    /// All groups, in the default order of preference: the cheapest real one first.
    pub const ALL: [Self; 6] =
        [Self::Ffdhe2048, Self::Ffdhe3072, Self::Ffdhe4096, Self::Ffdhe6144, Self::Ffdhe8192, Self::Null];

    /// Name in files.
    pub fn name(self) -> &'static str {
        ["null", "ffdhe2048", "ffdhe3072", "ffdhe4096", "ffdhe6144", "ffdhe8192"][self as usize]
    }

    pub(crate) fn from_code(code: u8) -> Option<Self> {
        Self::ALL.into_iter().find(|group| *group as u8 == code)
    }

    /// Public value of an exponent, as long as the prime; empty in the null group.
    pub(crate) fn public_value(self, exponent: &Exponent) -> Vec<u8> {
        let Some(field) = self.field() else { return Vec::new() };
        field.power(BoxedUint::from_be_slice_truncated(&[2], field.prime.bits_precision()), exponent).to_vec()
    }

    /// Shared value of an exponent and the peer's public value, as long as the prime; `None` in the null
    /// group.
    pub(crate) fn shared_value(
        self,
        exponent: &Exponent,
        peer: &[u8],
    ) -> Result<Option<Zeroizing<Box<[u8]>>>, Reason> {
        let Some(field) = self.field() else {
            return if peer.is_empty() { Ok(None) } else { Err(Reason::Payload) };
        };
        let peer =
            BoxedUint::from_be_slice(peer, field.prime.bits_precision()).map_err(|_| Reason::Payload)?;
        // The values 0, 1 and p - 1 would fix the result (RFC 7919, 5.1).
        let one = BoxedUint::one_with_precision(field.prime.bits_precision());
        if peer <= one || peer >= field.prime.modulus().as_ref().wrapping_sub(&one) {
            return Err(Reason::Payload);
        }
        Ok(Some(field.power(peer, exponent)))
    }

    fn field(self) -> Option<&'static Field> {
        static FIELDS: [OnceLock<Field>; 6] = [const { OnceLock::new() }; 6];
        // RFC 7919, appendix A, asks for exponents of at least 225, 275, 325, 375 and 400 bits.
        let (prime, exponent_bytes) = match self {
            Self::Null => return None,
            Self::Ffdhe2048 => (primes::FFDHE2048, 32),
            Self::Ffdhe3072 => (primes::FFDHE3072, 40),
            Self::Ffdhe4096 => (primes::FFDHE4096, 48),
            Self::Ffdhe6144 => (primes::FFDHE6144, 48),
            Self::Ffdhe8192 => (primes::FFDHE8192, EXPONENT_BYTES_MAX),
        };
        Some(FIELDS[self as usize].get_or_init(|| {
            let prime =
                BoxedUint::from_be_slice_vartime(&hex::decode(prime).expect("primes are hexadecimal"));
            let prime = BoxedMontyParams::new_vartime(prime.into_odd().expect("primes are odd"));
            Field { prime, exponent_bytes }
        }))
    }
}

struct Field {
    prime: BoxedMontyParams,
    exponent_bytes: usize,
}

impl Field {
    /// Raises `base` to the exponent, in a time that depends on neither.
    fn power(&self, base: BoxedUint, exponent: &Exponent) -> Zeroizing<Box<[u8]>> {
        // Only the length, which is public, decides the time of this conversion.
        let exponent = Zeroizing::new(BoxedUint::from_be_slice_vartime(&exponent[..self.exponent_bytes]));
        let power = Zeroizing::new(BoxedMontyForm::new(base, &self.prime).pow(&exponent));
        Zeroizing::new(Zeroizing::new(power.retrieve()).to_be_bytes())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_that_would_fix_the_result_are_refused() {
        let prime = hex::decode(primes::FFDHE2048).unwrap();
        let below = |distance: u8| [&prime[..255], &[0xff - distance]].concat();
        let shared = |peer: &[u8]| Group::Ffdhe2048.shared_value(&[7; EXPONENT_BYTES_MAX], peer);
        for peer in [vec![], vec![0; 256], vec![1], below(1), below(0), vec![0xff; 256], vec![2; 257]] {
            assert_eq!(shared(&peer), Err(Reason::Payload), "{peer:x?}");
        }
        assert!(shared(&below(2)).is_ok());
        assert_eq!(shared(&[2]), shared(&[&[0; 255][..], &[2]].concat()), "leading zeroes may be left out");
        assert_eq!(Group::Null.shared_value(&[7; EXPONENT_BYTES_MAX], &[2]), Err(Reason::Payload));
    }

    #[test]
    fn a_small_result_keeps_its_leading_zeroes() {
        let mut three = [0; EXPONENT_BYTES_MAX];
        three[31] = 3;
        let shared = Group::Ffdhe2048.shared_value(&three, &[2]).unwrap().unwrap();
        assert_eq!(shared[..], [&[0; 255][..], &[8]].concat());
    }
}
