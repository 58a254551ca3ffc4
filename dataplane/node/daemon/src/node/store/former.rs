//! Files of the desired state that releases up to 0.3.0 have written. They are read, and never written.
//!
//! Those releases chose a magic number by the content of the state. The layout and the JSON are the same
//! under all of them.

const MAGICS: [&[u8; 8]; 4] = [b"BSLTDES1", b"BSLTDES2", b"BSLTDES3", b"BSLTDES4"];

/// Returns the magic number with which a file begins, if it is a former one.
pub(super) fn magic_of(bytes: &[u8]) -> Option<&'static [u8; 8]> {
    MAGICS.into_iter().find(|magic| bytes.starts_with(*magic))
}
