//! Small text files that flags name, taken as editors save them.

use std::fs::File;
use std::io::Read;
use std::path::Path;

use anyhow::{anyhow, ensure};

/// Reads a file of at most `bytes_max` bytes. Every line of the text ends with a line feed alone.
pub(super) fn read(path: &Path, bytes_max: u64) -> anyhow::Result<String> {
    let mut bytes = Vec::new();
    File::open(path)?.take(bytes_max + 1).read_to_end(&mut bytes)?;
    ensure!(bytes.len() as u64 <= bytes_max, "it is longer than {bytes_max} bytes: is it the right file?");
    basalt_settings::decode_lines(&bytes)
        .map_err(|line| anyhow!("it is not UTF-8 text from line {line} on: save it as UTF-8"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn marks_and_line_ends_of_editors_are_dropped() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let read = |bytes: &[u8]| {
            std::fs::write(file.path(), bytes).unwrap();
            read(file.path(), 8).map_err(|error| error.to_string())
        };
        for bytes in [&b"\xef\xbb\xbfa\r\nb"[..], b"a\rb", b"\xff\xfea\0\n\0b\0"] {
            assert_eq!(read(bytes).unwrap(), "a\nb");
        }
        assert!(read(b"a\n\xe4").unwrap_err().contains("line 2"));
        assert!(read(&[b'a'; 9]).unwrap_err().contains("longer than 8"));
    }
}
