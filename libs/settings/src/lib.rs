//! Settings of a program from a TOML file: defaults below flags and environment.
//!
//! A program describes its settings once, as a struct of options with the names of its flags. [`or_file`]
//! fills the gaps from a file, [`read`] reads a file alone. Files are taken as editors save them: UTF-8 with
//! or without a byte-order mark, and UTF-16 with one.

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::{io, process};

use basalt_input::{LINE_CHARS_MAX, decode, excerpt, lookalike, lookalike_in_file, shorten};
use serde::de::{DeserializeOwned, Deserializer, Error as _};
use serde::{Deserialize, Serialize};
use serde_json::Value;

/// Largest settings file.
const BYTES_MAX: u64 = 1 << 20;
/// Longest text of one setting. Programs log their settings.
const VALUE_BYTES_MAX: usize = 16 << 10;
const CONTENT_AS_PATH: &str = "the path has several lines: give the name of a file, not its content";

/// Error in a settings file.
#[derive(Debug, thiserror::Error)]
pub enum FileError {
    /// The file cannot be read.
    #[error("cannot read the settings file {}: {source}", path.display())]
    Read {
        /// The file.
        path: PathBuf,
        /// The system's reason.
        source: io::Error,
    },
    /// File in an unknown encoding.
    #[error("the settings file {} is not UTF-8 text from line {line} on: save it as UTF-8", path.display())]
    Encoding {
        /// The file.
        path: PathBuf,
        /// The first line with another encoding, from 1.
        line: usize,
    },
    /// File that is no TOML, or holds an unknown setting or a wrong value.
    #[error("the settings file {}: {reason}", path.display())]
    Parse {
        /// The file.
        path: PathBuf,
        /// Place and reason.
        reason: String,
    },
    /// Settings that cannot be merged with the file's; a bug in the program.
    #[error("the settings cannot be merged")]
    Merge(#[from] serde_json::Error),
}

/// Fills the gaps of `given` from a file. Given settings take precedence.
///
/// # Errors
/// [`FileError`] names the file and what to do.
pub fn or_file<T: Serialize + DeserializeOwned>(given: &T, path: &Path) -> Result<T, FileError> {
    let mut merged = serde_json::to_value(read::<T>(path)?)?;
    if let (Value::Object(merged), Value::Object(given)) = (&mut merged, serde_json::to_value(given)?) {
        merged.extend(given.into_iter().filter(|(_, value)| !value.is_null()));
    }
    Ok(serde_json::from_value(merged)?)
}

/// Reads the settings of a file.
///
/// # Errors
/// [`FileError`] names the file and what to do.
pub fn read<T: DeserializeOwned>(path: &Path) -> Result<T, FileError> {
    let bytes = basalt_input::read(path, BYTES_MAX)
        .map_err(|source| FileError::Read { path: path.to_owned(), source })?;
    let text = decode(&bytes).map_err(|line| FileError::Encoding { path: path.to_owned(), line })?;
    let parse_error = |reason| FileError::Parse { path: path.to_owned(), reason };
    let settings = toml::from_str(&text).map_err(|error| parse_error(describe(&error, &text)))?;
    match text.parse::<toml::Table>().unwrap_or_default().into_iter().find(|(_, value)| is_too_long(value)) {
        Some((key, _)) => Err(parse_error(format!(
            "a value of `{}` is longer than {} KiB: is it the right one?",
            excerpt(&key, LINE_CHARS_MAX),
            VALUE_BYTES_MAX >> 10
        ))),
        None => Ok(settings),
    }
}

fn is_too_long(value: &toml::Value) -> bool {
    match value {
        toml::Value::String(text) => text.len() > VALUE_BYTES_MAX,
        toml::Value::Array(values) => values.iter().any(is_too_long),
        toml::Value::Table(table) => table.values().any(is_too_long),
        _ => false,
    }
}

/// Parses the command line as `clap::Parser::parse` does, but an error repeats at most a line of a value.
#[must_use]
pub fn arguments<T: clap::Parser>() -> T {
    let mut command = T::command();
    let parsed = command.try_get_matches_from_mut(std::env::args_os()).and_then(|mut matches| {
        let parsed = check_paths(&command, &matches).and_then(|()| T::from_arg_matches_mut(&mut matches));
        parsed.map_err(|error| error.format(&mut command))
    });
    parsed.unwrap_or_else(|error| {
        if let Some(note) = pasted_argument(std::env::args_os()).filter(|_| error.use_stderr()) {
            eprintln!("{note}");
        }
        let Some(text) = shortened(&error) else { error.exit() };
        eprintln!("{}", text.trim_end());
        process::exit(error.exit_code())
    })
}

/// Returns a note for a command that has failed, if an argument has a character that only looks plain. The
/// note does not repeat the argument, which may be a key.
pub fn pasted_argument(command_line: impl Iterator<Item = OsString>) -> Option<String> {
    command_line.enumerate().skip(1).find_map(|(number, argument)| {
        Some(format!("note: argument {number} has {}", lookalike(argument.to_str()?)?))
    })
}

/// Refuses the content of a file in place of its name. A later "no such file" would print all of it.
fn check_paths(command: &clap::Command, matches: &clap::ArgMatches) -> Result<(), clap::Error> {
    for argument in command.get_arguments() {
        if let Ok(Some(mut paths)) = matches.try_get_many::<PathBuf>(argument.get_id().as_str())
            && paths.any(|path| is_content(path))
        {
            let message = format!("invalid value for '{argument}': {CONTENT_AS_PATH}");
            return Err(clap::Error::raw(clap::error::ErrorKind::InvalidValue, message));
        }
    }
    let Some((name, matches)) = matches.subcommand() else { return Ok(()) };
    command.find_subcommand(name).map_or(Ok(()), |command| check_paths(command, matches))
}

fn is_content(path: &Path) -> bool {
    path.to_string_lossy().trim_end().contains('\n') && !path.exists()
}

/// Returns clap's message with excerpts of the values; `None` if it can stay as it is.
fn shortened(error: &clap::Error) -> Option<String> {
    let mut text = None;
    for (_, value) in error.context() {
        if let clap::error::ContextValue::String(value) = value
            && (value.len() > LINE_CHARS_MAX || value.trim().contains('\n'))
        {
            let (whole, short) = (text.unwrap_or_else(|| error.to_string()), excerpt(value, LINE_CHARS_MAX));
            // The value's own parser may quote it again.
            text = Some(whole.replace(&format!("{value:?}"), &format!("{short:?}")).replace(value, &short));
        }
    }
    text.as_deref().map(shorten)
}

/// Returns the place and reason of an error. toml's own text has the whole line, however long.
fn describe(error: &toml::de::Error, text: &str) -> String {
    let reason = excerpt(&shorten(error.message()), usize::MAX);
    let Some(before) = error.span().and_then(|span| text.get(..span.start)) else { return reason };
    let start = before.rfind('\n').map_or(0, |end| end + 1);
    let (line, column) = (before.matches('\n').count() + 1, before[start..].chars().count() + 1);
    let quoted = excerpt(text[start..].lines().next().unwrap_or_default(), LINE_CHARS_MAX);
    let cause = lookalike_in_file(text).map(|found| format!("; {found}")).unwrap_or_default();
    format!("line {line}, column {column}, in `{quoted}`: {reason}{cause}")
}

/// Path in a settings file, for `#[serde(default, deserialize_with = "basalt_settings::path")]`. An empty one
/// is refused here, where the error can name the setting; a later "no such file" could not.
///
/// # Errors
/// An empty path, one of several lines, or a value that is no text.
pub fn path<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<PathBuf>, D::Error> {
    match Option::<PathBuf>::deserialize(deserializer)? {
        Some(path) if path.as_os_str().is_empty() => {
            Err(D::Error::custom("the path is empty: name a file, or leave the setting out"))
        }
        Some(path) if is_content(&path) => Err(D::Error::custom(CONTENT_AS_PATH)),
        path => Ok(path),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
    #[serde(rename_all = "kebab-case", deny_unknown_fields)]
    struct Settings {
        member_id: Option<u64>,
        log_filter: Option<String>,
        #[serde(default, deserialize_with = "path")]
        tls_ca: Option<PathBuf>,
    }

    fn file(bytes: &[u8]) -> Result<Settings, FileError> {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(file.path(), bytes).unwrap();
        let given = Settings { member_id: Some(u64::MAX), ..Settings::default() };
        or_file(&given, file.path())
    }

    fn error(bytes: &[u8]) -> String {
        file(bytes).unwrap_err().to_string()
    }

    #[test]
    fn what_is_given_goes_before_the_file() {
        let settings = file(b"member-id = 7\nlog-filter = \"debug\"\n").unwrap();
        let expected =
            Settings { member_id: Some(u64::MAX), log_filter: Some("debug".to_owned()), tls_ca: None };
        assert_eq!(settings, expected);
    }

    #[test]
    fn a_file_is_taken_as_editors_save_it() {
        let text = "log-filter = \"d\u{e9}bug\"\r\n";
        let utf16 = |big: bool| -> Vec<u8> {
            let units = std::iter::once(0xfeff).chain(text.encode_utf16());
            units.flat_map(|unit| if big { unit.to_be_bytes() } else { unit.to_le_bytes() }).collect()
        };
        let marked = [b"\xef\xbb\xbf", text.as_bytes()].concat();
        for bytes in [text.as_bytes().to_vec(), marked, utf16(false), utf16(true)] {
            assert_eq!(file(&bytes).unwrap().log_filter.as_deref(), Some("d\u{e9}bug"));
        }
    }

    #[test]
    fn an_error_repeats_at_most_a_line() {
        for long in ["x", "x ", "x\\n"].map(|unit| unit.repeat(100_000)) {
            for line in [format!("\"{long}\" = 1"), format!("member-id = \"{long}\""), long] {
                let error = error(format!("\n{line}").as_bytes());
                assert!(error.len() < 700 && error.contains("line 2") && !error.contains('\n'), "{error}");
            }
        }
        let error_of_value = error(format!("log-filter = \"{}\"", "x".repeat(900_000)).as_bytes());
        assert!(error_of_value.len() < 700 && error_of_value.contains("`log-filter` is longer than 16 KiB"));
        assert!(error(&vec![b'\n'; (1 << 20) + 1]).contains("longer than 1 MiB"));
    }

    #[test]
    fn only_a_long_argument_changes_the_message_of_clap() {
        let said = |argument: &str| {
            let id = clap::Arg::new("id").long("id").value_parser(|it: &str| Err::<u8, _>(format!("{it:?}")));
            shortened(&clap::Command::new("a").arg(id).try_get_matches_from(["a", argument]).unwrap_err())
        };
        assert_eq!((said("--help"), said("--id=x")), (None, None));
        assert!(!said("--id=begin\nsecret\nend").unwrap().contains("secret"));
        for start in ["", "--", "--id="] {
            let text = said(&format!("{start}{}", "x ".repeat(50_000))).unwrap();
            assert!(text.len() < 400 && text.contains("--help"), "{text}");
        }
    }

    #[test]
    fn content_in_place_of_a_path_is_not_repeated() {
        let key = clap::Arg::new("key").long("key").value_parser(clap::value_parser!(PathBuf));
        let mut command = clap::Command::new("a").subcommand(clap::Command::new("b").arg(key));
        let mut check = |flag| {
            let matches = command.try_get_matches_from_mut(["a", "b", flag]).unwrap();
            check_paths(&command, &matches).map_err(|error| error.to_string())
        };
        assert_eq!(check("--key=file"), Ok(()));
        for said in [check("--key=a\nsecret").unwrap_err(), error(b"tls-ca = \"\"\"a\nsecret\"\"\"")] {
            assert!(said.contains(CONTENT_AS_PATH) && !said.contains("secret"), "{said}");
        }
    }

    #[test]
    fn a_lookalike_is_named_in_a_file_and_in_an_argument() {
        assert!(error("\nmember-id\u{a0}= 1".as_bytes()).contains("line 2 has a no-break space"));
        let note = |words: [&str; 2]| pasted_argument(words.into_iter().map(OsString::from));
        assert!(note(["a", "--id\u{a0}1"]).unwrap().contains("argument 1 has a no-break space"));
        assert_eq!(note(["my\u{a0}tools/a", "--id=1"]), None);
    }

    #[test]
    fn a_fault_is_told_with_its_place() {
        assert!(error(b"\n\nlog-filter = \"d\xe9bug\"\n").contains("from line 3 on: save it as UTF-8"));
        let empty = error(b"tls-ca = \"\"\n");
        assert!(empty.contains("line 1") && empty.contains("tls-ca") && empty.contains("the path is empty"));
        assert!(error(b"tls_ca = \"x\"\n").contains("tls_ca"));
        let missing = read::<Settings>(Path::new("/no/such.toml")).unwrap_err().to_string();
        assert!(missing.contains("/no/such.toml"));
    }
}
