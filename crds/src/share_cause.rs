//! Cause of the end of a share's server.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::release_0_3::{self, DELETED, OUTDATED, UNUSED};

/// Reason why a server was replaced: a kind for decisions, and a sentence for people. The default stands for
/// a share in which no server has ended yet.
#[derive(Serialize, Deserialize, Clone, Debug, Default, PartialEq, Eq)]
#[serde(default)]
pub struct Cause {
    #[serde(rename = "cause")]
    sentence: String,
    /// Absent in the default, and in a state that release 0.3.0 has written.
    #[serde(rename = "causeKind", skip_serializing_if = "Option::is_none")]
    kind: Option<CauseKind>,
}

/// Kind of a [`Cause`].
#[derive(Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CauseKind {
    Outdated,
    Deleted,
    Unused,
    FailedUpgrade,
    /// Any other kind, also one of a later release.
    #[serde(other)]
    Other,
}

impl Cause {
    /// Returns the cause for a server whose image or settings were outdated.
    #[must_use]
    pub fn outdated() -> Self {
        Self::new(CauseKind::Outdated, OUTDATED)
    }

    /// Returns the cause for a server whose pod was deleted.
    #[must_use]
    pub fn deleted() -> Self {
        Self::new(CauseKind::Deleted, DELETED)
    }

    /// Returns the cause for a server that had no clients.
    #[must_use]
    pub fn unused() -> Self {
        Self::new(CauseKind::Unused, UNUSED)
    }

    /// Returns a cause that may be a fault of the server's node.
    #[must_use]
    pub fn other(sentence: impl Into<String>) -> Self {
        Self::new(CauseKind::Other, sentence)
    }

    /// Returns the cause for a server that followed an outdated one, and ended for `cause` without serving.
    #[must_use]
    pub fn failed_upgrade(cause: &Self) -> Self {
        Self::new(CauseKind::FailedUpgrade, format!("{cause}; before that, {OUTDATED}"))
    }

    /// Returns true unless the node is known to be without fault, so that the next server may run there too.
    #[must_use]
    pub fn blames_node(&self) -> bool {
        !matches!(self.kind(), CauseKind::Outdated | CauseKind::Deleted | CauseKind::Unused)
    }

    /// Returns true if the last server that served was replaced for an upgrade.
    #[must_use]
    pub fn is_upgrade(&self) -> bool {
        matches!(self.kind(), CauseKind::Outdated | CauseKind::FailedUpgrade)
    }

    fn new(kind: CauseKind, sentence: impl Into<String>) -> Self {
        Self { sentence: sentence.into(), kind: Some(kind) }
    }

    fn kind(&self) -> CauseKind {
        self.kind.unwrap_or_else(|| release_0_3::cause_kind(&self.sentence))
    }
}

impl fmt::Display for Cause {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.sentence)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, from_value, json};

    use super::*;
    use crate::share::State;

    fn read(state: Value) -> Cause {
        from_value::<State>(state).unwrap().cause
    }

    #[test]
    fn causes_are_stored_with_their_kind_and_the_sentence_of_release_0_3() {
        for (cause, kind, sentence) in [
            (Cause::outdated(), "Outdated", "its image or settings were outdated"),
            (Cause::deleted(), "Deleted", "its pod was deleted"),
            (Cause::unused(), "Unused", "it had no clients"),
            (Cause::other("it was silent"), "Other", "it was silent"),
            (
                Cause::failed_upgrade(&Cause::deleted()),
                "FailedUpgrade",
                "its pod was deleted; before that, its image or settings were outdated",
            ),
        ] {
            let stored = json!(State { cause: cause.clone(), ..State::default() });
            assert_eq!(stored["causeKind"], kind);
            assert_eq!(stored["cause"], sentence);
            assert_eq!(read(stored), cause);
            assert_eq!(read(json!({"cause": sentence})).kind(), cause.kind());
        }
        assert_eq!(read(json!({})), Cause::default());
    }

    #[test]
    fn a_stored_kind_decides_whatever_the_sentence_says() {
        for kind in ["Other", "OfALaterRelease"] {
            let cause = read(json!({"cause": OUTDATED, "causeKind": kind}));
            assert!(cause.blames_node() && !cause.is_upgrade(), "{kind}");
        }
        let cause = read(json!({"cause": "it was old", "causeKind": "Outdated"}));
        assert!(!cause.blames_node() && cause.is_upgrade());
    }
}
