//! Settings of a program from a TOML file: defaults below flags and environment.
//!
//! A program describes its settings once, as a struct of options with the names of its flags. [`or_file`]
//! fills the gaps from a file, [`read`] reads a file alone. Files are taken as editors save them: UTF-8 with
//! or without a byte-order mark, and UTF-16 with one.

use std::path::{Path, PathBuf};
use std::{fs, io};

use serde::de::{DeserializeOwned, Deserializer, Error as _};
use serde::{Deserialize, Serialize};
use serde_json::Value;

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
    #[error("the settings file {}: {source}", path.display())]
    Parse {
        /// The file.
        path: PathBuf,
        /// Place and reason.
        source: Box<toml::de::Error>,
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
    let bytes = fs::read(path).map_err(|source| FileError::Read { path: path.to_owned(), source })?;
    let text = decode(&bytes).map_err(|line| FileError::Encoding { path: path.to_owned(), line })?;
    toml::from_str(&text)
        .map_err(|source| FileError::Parse { path: path.to_owned(), source: Box::new(source) })
}

/// Text of a file by its byte-order mark, UTF-8 without one.
///
/// # Errors
/// The first line with another encoding, from 1.
pub fn decode(bytes: &[u8]) -> Result<String, usize> {
    let (encoding, mark) = encoding_rs::Encoding::for_bom(bytes).unwrap_or((encoding_rs::UTF_8, 0));
    let text = &bytes[mark..];
    match encoding.decode_without_bom_handling_and_without_replacement(text) {
        Some(text) => Ok(text.into_owned()),
        None => {
            let valid = std::str::from_utf8(text).err().map_or(0, |error| error.valid_up_to());
            Err(1 + text[..valid].iter().filter(|byte| **byte == b'\n').count())
        }
    }
}

/// As [`decode`], and every line ends with a line feed alone.
///
/// # Errors
/// Those of [`decode`].
pub fn decode_lines(bytes: &[u8]) -> Result<String, usize> {
    Ok(decode(bytes)?.replace("\r\n", "\n").replace('\r', "\n"))
}

/// Path in a settings file, for `#[serde(default, deserialize_with = "basalt_settings::path")]`. An empty one
/// is refused here, where the error can name the setting; a later "no such file" could not.
///
/// # Errors
/// An empty path, or a value that is no text.
pub fn path<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<PathBuf>, D::Error> {
    match Option::<PathBuf>::deserialize(deserializer)? {
        Some(path) if path.as_os_str().is_empty() => {
            Err(D::Error::custom("the path is empty: name a file, or leave the setting out"))
        }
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
        fs::write(file.path(), bytes).unwrap();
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
    fn a_fault_is_told_with_its_place() {
        assert!(error(b"\n\nlog-filter = \"d\xe9bug\"\n").contains("from line 3 on: save it as UTF-8"));
        let empty = error(b"tls-ca = \"\"\n");
        assert!(empty.contains("line 1") && empty.contains("tls-ca") && empty.contains("the path is empty"));
        assert!(error(b"tls_ca = \"x\"\n").contains("tls_ca"));
        let missing = read::<Settings>(Path::new("/no/such.toml")).unwrap_err().to_string();
        assert!(missing.contains("/no/such.toml"));
    }
}
