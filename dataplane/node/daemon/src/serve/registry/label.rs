//! Labels: the names that a store's volumes have in their pool (docs/internals/disk-format.md, "Stores").

use basalt_spdk_rpc::{Errno, Error};
use uuid::Uuid;

/// Longest name, as `SPDK_LVOL_NAME_MAX` in SPDK's include/spdk/lvol.h without its final zero.
const NAME_BYTES_MAX: usize = 63;

/// Checks the name of a store or volume.
pub(crate) fn check_name(name: &str) -> Result<(), Error> {
    if (1..=NAME_BYTES_MAX).contains(&name.len()) && !name.contains(char::is_control) {
        return Ok(());
    }
    Err(Error::errno(
        Errno::Invalid,
        format!("a name has 1 to {NAME_BYTES_MAX} bytes and no control character"),
    ))
}

/// Label of a volume whose parent is the first of `parents` that exists.
pub(super) fn emit(name: &str, parents: &[Option<Uuid>]) -> String {
    parents.iter().flatten().fold(name.to_owned(), |label, parent| format!("{label}\t{parent}"))
}

/// Returns the name and the parent.
pub(super) fn parse(label: &str, exists: impl Fn(&Uuid) -> bool) -> (&str, Option<Uuid>) {
    let (name, parents) = label.split_once('\t').unwrap_or((label, ""));
    (name, parents.split('\t').filter_map(|parent| parent.parse().ok()).find(exists))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_parent_in_a_stored_label_is_the_first_that_exists() {
        let golden = include_str!("../../../tests/golden/store-label").trim_end();
        let [new, old] = [1, 2].map(Uuid::from_u128);
        assert_eq!(emit("a b", &[Some(new), None, Some(old)]), golden);
        assert_eq!(parse(golden, |_| true), ("a b", Some(new)));
        assert_eq!(parse(golden, |uuid| *uuid == old), ("a b", Some(old)));
        assert_eq!(parse(golden, |_| false), ("a b", None));
        assert!(check_name("a\tb").is_err() && check_name("").is_err());
    }
}
