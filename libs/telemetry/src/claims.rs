//! Claims in log lines. Messages name a volume by its id, name or NQN, and people know it by its claim.
//!
//! The formatter looks the claim up when it writes a line, so no code that logs needs to know claims.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::{Arc, PoisonError, RwLock};

use tracing::field::Field;
use tracing::{Event, Subscriber};
use tracing_subscriber::fmt::format::Writer;
use tracing_subscriber::fmt::{FmtContext, FormatEvent, FormatFields};
use tracing_subscriber::registry::LookupSpan;

use crate::LogFormat;

/// Fields of a message that may name a volume or snapshot.
const FIELDS: [&str; 4] = ["volume", "snapshot", "replica", "device"];

/// Claims by the ids and names of volumes. There is one table, as there is one log.
static CLAIMS: RwLock<BTreeMap<String, Arc<str>>> = RwLock::new(BTreeMap::new());

/// Replaces the claims that log lines name. Each pair is a volume's id or name, and `NAMESPACE/CLAIM`.
///
/// A claim with characters that Kubernetes allows in no name is left out, so none needs escaping.
pub fn name_claims<'a>(claims: impl IntoIterator<Item = (String, &'a str)>) {
    let is_plain = |claim: &str| claim.bytes().all(|it| it.is_ascii_alphanumeric() || b"-./".contains(&it));
    let plain = claims.into_iter().filter(|(_, claim)| is_plain(claim));
    let mut table: BTreeMap<_, _> = plain.map(|(volume, claim)| (volume, Arc::<str>::from(claim))).collect();
    // The former table is freed outside the lock, for which a reactor may wait.
    std::mem::swap(&mut table, &mut *CLAIMS.write().unwrap_or_else(PoisonError::into_inner));
}

/// Formatter that ends a line about a volume with the field `claim`.
pub(crate) struct WithClaim<F>(pub(crate) F, pub(crate) LogFormat);

impl<S, N, F> FormatEvent<S, N> for WithClaim<F>
where
    S: Subscriber + for<'a> LookupSpan<'a>,
    N: for<'a> FormatFields<'a> + 'static,
    F: FormatEvent<S, N>,
{
    fn format_event(
        &self,
        context: &FmtContext<'_, S, N>,
        mut writer: Writer<'_>,
        event: &Event<'_>,
    ) -> fmt::Result {
        let Some(claim) = claim_of(event) else { return self.0.format_event(context, writer, event) };
        let mut line = String::new();
        self.0.format_event(context, Writer::new(&mut line), event)?;
        let line = line.trim_end();
        match self.1 {
            LogFormat::Text => writeln!(writer, "{line} claim={claim}"),
            LogFormat::Json => {
                writeln!(writer, r#"{},"claim":"{claim}"}}"#, line.strip_suffix('}').unwrap_or(line))
            }
        }
    }
}

/// Returns the claim of the first volume that a message names. NQNs and IQNs have the id between colons.
fn claim_of(event: &Event<'_>) -> Option<Arc<str>> {
    let mut found: Option<Arc<str>> = None;
    event.record(&mut |field: &Field, value: &dyn fmt::Debug| {
        if found.is_none() && FIELDS.contains(&field.name()) {
            let text = format!("{value:?}");
            let claims = CLAIMS.read().unwrap_or_else(PoisonError::into_inner);
            let text = text.trim_matches('"');
            let has_colons = text.contains(':');
            // A volume may be named `volume`, and an id is longer than such a word of an NQN.
            let mut parts = text.split(':').filter(|part| !has_colons || part.len() >= 32);
            found = parts.find_map(|part| claims.get(part).cloned());
        }
    });
    found
}

#[cfg(test)]
mod tests {
    use std::io;
    use std::sync::Mutex;

    use tracing_subscriber::fmt::layer;
    use tracing_subscriber::prelude::*;

    use super::*;

    const ID: &str = "00000000-0000-0000-0000-000000000001";

    #[derive(Default)]
    struct Lines(Mutex<Vec<u8>>);

    impl io::Write for &Lines {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            self.0.lock().unwrap().extend(bytes);
            Ok(bytes.len())
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    #[test]
    fn a_line_ends_with_the_claim_of_its_volume_in_both_formats() {
        let claims = [(ID, "shop/db"), ("pvc-1", "shop/db"), ("replica", "shop/other"), ("odd", "a/\"b")];
        name_claims(claims.map(|(volume, claim)| (volume.to_owned(), claim)));
        let (text, json) = (Arc::new(Lines::default()), Arc::new(Lines::default()));
        let as_text = layer().with_writer(Arc::clone(&text)).with_ansi(false);
        let as_json = layer().json().with_writer(Arc::clone(&json));
        let subscriber = tracing_subscriber::registry()
            .with(as_text.map_event_format(|inner| WithClaim(inner, LogFormat::Text)))
            .with(as_json.map_event_format(|inner| WithClaim(inner, LogFormat::Json)));
        tracing::subscriber::with_default(subscriber, || {
            tracing::warn!(volume = %ID, "by id");
            tracing::warn!(volume = "pvc-1", "by name");
            tracing::warn!(replica = format!("nqn.2026-01.storage.basalt:replica:{ID}:2").as_str(), "by NQN");
            tracing::warn!(pool = "pvc-1", "no volume");
            tracing::warn!(volume = "odd", "no claim");
        });
        for (lines, end) in [(text, " claim=shop/db"), (json, r#","claim":"shop/db"}"#)] {
            let lines = String::from_utf8(lines.0.lock().unwrap().clone()).unwrap();
            let named = Vec::from_iter(lines.lines().map(|line| line.ends_with(end)));
            assert_eq!(named, [true, true, true, false, false], "{lines}");
            assert_eq!(lines.matches("claim=").count() + lines.matches(r#""claim":"#).count(), 3, "{lines}");
        }
    }
}
