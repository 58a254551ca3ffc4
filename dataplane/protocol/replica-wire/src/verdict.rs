//! VoteResult over the copies of one page (docs/internals/repair.md).

use crate::check::PageCheck;

/// Decision on the content of a page.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum VoteResult {
    /// CRC32C of the right content, which at least one copy can read.
    Winner(u32),
    /// The copies contradict each other, and nothing tells which is right.
    Conflict,
    /// No copy is readable.
    Lost,
}

/// Decides between copies of a page that should be equal.
#[must_use]
pub fn judge(copies: &[PageCheck]) -> VoteResult {
    let contents = || copies.iter().filter_map(|copy| copy.content());
    let rank = |content: u32| {
        let votes = contents().filter(|other| *other == content).count();
        let is_verified = copies.contains(&PageCheck::Verified(content));
        (is_verified, votes, !is_verified && copies.contains(&PageCheck::Bad(Some(content))))
    };
    // A bad copy's checksum weighs as much as one content that nothing else speaks for.
    let is_refuted =
        |best| rank(best) == (false, 1, false) && copies.iter().any(|it| it.expected().is_some());
    match contents().max_by_key(|content| rank(*content)) {
        None => VoteResult::Lost,
        Some(best) if contents().any(|other| other != best && rank(other) == rank(best)) => {
            VoteResult::Conflict
        }
        Some(best) if is_refuted(best) => VoteResult::Conflict,
        Some(best) => VoteResult::Winner(best),
    }
}

/// Returns the index of a copy whose content wins. Versions can share the winning checksum, so among the
/// copies that have it, a `content` must have more than half of the votes.
#[must_use]
pub fn winning_copy<T: PartialEq>(copies: &[PageCheck], content: impl Fn(usize) -> T) -> Option<usize> {
    let VoteResult::Winner(winner) = judge(copies) else { return None };
    let candidates = || (0..copies.len()).filter(|index| copies[*index].content() == Some(winner));
    let votes = |index| candidates().filter(|other| content(*other) == content(index)).count();
    candidates().find(|index| votes(*index) * 2 > candidates().count())
}

impl VoteResult {
    /// Returns the checksum that a copy is to adopt: its own, if it is unverified and has won. A side of
    /// a conflict that was adopted first would win the next verdict.
    #[must_use]
    pub fn adoption(self, copy: PageCheck) -> Option<u32> {
        let PageCheck::Unverified(content) = copy else { return None };
        (self == Self::Winner(content)).then_some(content)
    }
}

impl PageCheck {
    /// CRC32C of the content, if the page is readable.
    #[must_use]
    pub fn content(self) -> Option<u32> {
        match self {
            Self::Verified(content) | Self::Unverified(content) => Some(content),
            Self::Bad(_) => None,
        }
    }

    /// CRC32C that a bad page should have, if that is known.
    #[must_use]
    pub fn expected(self) -> Option<u32> {
        if let Self::Bad(expected) = self { expected } else { None }
    }
}

#[cfg(test)]
mod tests {
    use super::PageCheck::{Bad, Unverified, Verified};
    use super::VoteResult::{Conflict, Lost, Winner};
    use super::{judge, winning_copy};

    #[test]
    fn each_rule_decides_in_any_order_of_the_copies() {
        for (mut copies, verdict) in [
            (vec![Unverified(1), Unverified(1), Verified(2)], Winner(2)),
            (vec![Verified(1), Unverified(1), Verified(2)], Winner(1)),
            (vec![Unverified(1), Unverified(1), Unverified(2), Bad(Some(2))], Winner(1)),
            (vec![Verified(1), Unverified(2), Bad(Some(2))], Winner(1)),
            (vec![Unverified(1), Unverified(2), Bad(Some(1))], Winner(1)),
            (vec![Unverified(1), Bad(None)], Winner(1)),
            (vec![Unverified(1), Bad(Some(2))], Conflict),
            (vec![Unverified(1), Unverified(2), Bad(None)], Conflict),
            (vec![Verified(1), Verified(2), Unverified(3)], Conflict),
            (vec![Verified(1), Verified(1), Verified(2), Verified(2)], Conflict),
            (vec![Bad(Some(1)), Bad(None)], Lost),
        ] {
            for _ in 0..copies.len() {
                copies.rotate_left(1);
                assert_eq!(judge(&copies), verdict, "{copies:?}");
            }
        }
    }

    #[test]
    fn versions_that_share_a_checksum_need_a_majority() {
        for (copies, contents, winner) in [
            ([Verified(1); 3], *b"abb", Some(1)),
            ([Verified(1); 3], *b"abc", None),
            ([Verified(1), Verified(1), Bad(Some(1))], *b"abb", None),
            ([Unverified(2), Verified(1), Bad(Some(1))], *b"abc", Some(1)),
        ] {
            assert_eq!(winning_copy(&copies, |index| contents[index]), winner, "{copies:?}");
        }
    }

    #[test]
    fn only_a_winner_is_adopted() {
        let adopted = [Winner(1), Winner(2), Conflict].map(|verdict| verdict.adoption(Unverified(1)));
        assert_eq!(adopted, [Some(1), None, None]);
    }
}
