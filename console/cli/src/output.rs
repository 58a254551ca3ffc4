//! Tables for people, JSON for programs.
#![allow(clippy::print_stdout, reason = "this is what the program is for")]

use std::cell::RefCell;
use std::io::{ErrorKind, IsTerminal as _, Write as _, stdin};

use anyhow::{Context as _, bail, ensure};
use basalt_ui::web::{CommandError, Output};
use comfy_table::{Table, presets};
use serde_json::Value;

use crate::wording::with_claims;

thread_local! {
    /// Output of the command that this thread runs for the web page.
    static CAPTURED: RefCell<Option<Output>> = const { RefCell::new(None) };
}

/// Format of the output.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Format {
    /// For people
    #[default]
    Table,
    /// For programs
    Json,
}

/// Returns an empty table in kubectl's style.
pub(crate) fn table<const N: usize>(header: [&str; N]) -> Table {
    let mut table = Table::new();
    table.load_style(presets::NOTHING).set_header(header.map(str::to_uppercase));
    table
}

/// Prints a table, or `none` if it has no rows.
pub(crate) fn print_table(table: &Table, none: &str) {
    if table.is_empty() {
        print_line(none);
    } else {
        print_verbatim(&table.trim_fmt());
    }
}

/// Prints a message, with the claims of the volumes that it names.
pub(crate) fn print_line(line: &str) {
    print_verbatim(&with_claims(line));
}

/// Prints a line as it is. Exits quietly on a broken pipe, as with `| head`.
pub(crate) fn print_verbatim(line: &str) {
    if CAPTURED.with_borrow_mut(|it| it.as_mut().map(|it| it.printed.extend([line, "\n"]))).is_some() {
        return;
    }
    let written = writeln!(std::io::stdout(), "{line}");
    match written {
        Ok(()) => {}
        Err(error) if error.kind() == ErrorKind::BrokenPipe => std::process::exit(0),
        Err(error) => {
            eprintln!("kubectl-basalt: cannot write to standard output: {error}");
            std::process::exit(1);
        }
    }
}

/// Prints a line on standard error.
pub(crate) fn print_warning(line: &str) {
    let line = with_claims(line);
    CAPTURED.with_borrow_mut(|captured| match captured {
        Some(output) => output.warnings.extend(["Warning: ", line.as_str(), "\n"]),
        None => eprintln!("kubectl-basalt: {line}"),
    });
}

/// Asks the user, unless `--yes` has answered. Without a terminal the answer is no.
pub(crate) fn confirm(question: &str, yes: bool) -> anyhow::Result<()> {
    if yes {
        return Ok(());
    }
    ensure!(stdin().is_terminal(), "not confirmed: run the command in a terminal, or give --yes");
    eprint!("{question} Type yes to go on: ");
    let mut answer = String::new();
    stdin().read_line(&mut answer).context("cannot read the answer")?;
    if answer.trim() != "yes" {
        bail!("not confirmed");
    }
    Ok(())
}

/// Runs a command, and returns its lines and warnings instead of printing them.
pub(crate) fn capture(command: impl FnOnce() -> anyhow::Result<()>) -> Output {
    CAPTURED.set(Some(Output::default()));
    let error = command().err().map(|error| CommandError(sentence(&error)));
    Output { error, ..CAPTURED.take().unwrap_or_default() }
}

/// Returns an error with its causes as one sentence, with the claims of the volumes that it names.
pub(crate) fn sentence(error: &anyhow::Error) -> String {
    with_claims(&basalt_telemetry::sentence(&**error))
}

/// Error for a name that names nothing in service. Programs tell it from other errors by its document.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(crate) struct NotFound(pub(crate) String);

/// Returns the document of a failed command, if its cause is [`NotFound`].
pub(crate) fn error_document(error: &anyhow::Error) -> Option<Value> {
    error.is::<NotFound>().then(|| serde_json::json!({"error": sentence(error), "reason": "NotFound"}))
}

/// Prints a document.
pub(crate) fn print_json(value: &Value) -> anyhow::Result<()> {
    print_verbatim(&serde_json::to_string_pretty(value)?);
    Ok(())
}

/// Formats a size in the largest binary unit in which it is at least 1.
pub(crate) fn bytes(bytes: u64) -> String {
    const UNITS: [&str; 6] = ["KiB", "MiB", "GiB", "TiB", "PiB", "EiB"];
    if bytes < 1024 {
        return format!("{bytes} B");
    }
    let mut unit = 0;
    let mut whole = bytes;
    while whole >= 1024 * 1024 {
        whole /= 1024;
        unit += 1;
    }
    format!("{}.{} {}", whole / 1024, whole % 1024 * 10 / 1024, UNITS[unit])
}

/// Formats milliseconds since the Unix epoch in RFC 3339, in UTC and to the second.
pub(crate) fn time(ms: u64) -> String {
    k8s_openapi::jiff::Timestamp::from_second((ms / 1_000).cast_signed()).unwrap_or_default().to_string()
}

/// Formats a count with a noun, which gets an "s" in the plural.
pub(crate) fn counted(count: usize, one: &str) -> String {
    if count == 1 { format!("1 {one}") } else { format!("{count} {one}s") }
}

/// Parses a size such as `4096`, `4k`, `64KiB` or `1GiB`.
pub(crate) fn parse_bytes(text: &str) -> Result<u64, String> {
    let digits = text.trim_end_matches(|character: char| character.is_ascii_alphabetic());
    let shift = match text[digits.len()..].to_ascii_lowercase().as_str() {
        "" | "b" => 0,
        "k" | "ki" | "kib" => 10,
        "m" | "mi" | "mib" => 20,
        "g" | "gi" | "gib" => 30,
        "t" | "ti" | "tib" => 40,
        unit => return Err(format!("{unit:?} is not a unit; use KiB, MiB, GiB or TiB")),
    };
    let number = digits.parse::<u64>().map_err(|_| format!("{text:?} is not a size such as 64MiB"))?;
    number.checked_mul(1 << shift).ok_or_else(|| format!("{text} is too large"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_missing_object_has_a_document() {
        let missing = anyhow::Context::context(None::<()>, NotFound("there is no node n".to_owned()));
        let expected = serde_json::json!({"error": "there is no node n", "reason": "NotFound"});
        assert_eq!(error_document(&missing.unwrap_err()), Some(expected));
        assert_eq!(error_document(&anyhow::anyhow!("there is no node n")), None);
    }

    #[test]
    fn sizes_are_shown_in_their_largest_unit() {
        assert_eq!(bytes(1023), "1023 B");
        assert_eq!(bytes(1024), "1.0 KiB");
        assert_eq!(bytes(1536 << 20), "1.5 GiB");
        assert_eq!(bytes(1 << 60), "1.0 EiB");
        assert_eq!(bytes(u64::MAX), "15.9 EiB");
    }

    #[test]
    fn one_thing_is_named_as_one() {
        assert_eq!(
            ["0 volumes", "1 volume", "2 volumes"],
            [0, 1, 2].map(|count| counted(count, "volume")).as_slice()
        );
    }

    #[test]
    fn sizes_are_read_as_people_write_them() {
        assert_eq!(parse_bytes("4096"), Ok(4096));
        assert_eq!(parse_bytes("4k"), Ok(4096));
        assert_eq!(parse_bytes("1GiB"), Ok(1 << 30));
        for wrong in ["", "k", "1.5G", "1x", "99999999999999999999", "99999999T"] {
            assert!(parse_bytes(wrong).is_err(), "{wrong}");
        }
    }
}
