//! Bounded reads. Their errors leave the path to the caller, who knows what the file is for.

use std::env;
use std::ffi::OsStr;
use std::fs::File;
use std::io::{self, ErrorKind, Read};
use std::os::unix::fs::FileTypeExt as _;
use std::path::{Path, PathBuf};

/// Largest file of one line: a token, or a list of addresses.
pub const LINE_BYTES_MAX: u64 = 64 << 10;
/// Largest file of certificates or keys. All public authorities together take about 250 KiB.
const PEM_BYTES_MAX: u64 = 4 << 20;

/// Reads a source to its end. The bytes are counted as they come, since pipes and devices have no size.
///
/// # Errors
/// Those of the source, and [`ErrorKind::FileTooLarge`] for more than `bytes_max` bytes.
pub fn read_from(source: impl Read, bytes_max: u64) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    if source.take(bytes_max.saturating_add(1)).read_to_end(&mut bytes)? as u64 <= bytes_max {
        return Ok(bytes);
    }
    let limit = match bytes_max.trailing_zeros() {
        20.. => format!("{} MiB", bytes_max >> 20),
        10.. => format!("{} KiB", bytes_max >> 10),
        _ => format!("{bytes_max} bytes"),
    };
    Err(io::Error::new(ErrorKind::FileTooLarge, format!("it is longer than {limit}: is it the right file?")))
}

/// Reads a file, with the errors of [`read_from`].
pub fn read(path: &Path, bytes_max: u64) -> io::Result<Vec<u8>> {
    read_from(File::open(path)?, bytes_max)
}

/// Reads a text file, with the errors of [`read_from`] and [`text`].
pub fn read_text(path: &Path, bytes_max: u64) -> io::Result<String> {
    text(&read(path, bytes_max)?)
}

/// Reads certificates or a key, with the errors of [`read_from`]. Comments between the sections may have any
/// encoding, and files that were joined may each bring a byte-order mark.
pub fn read_pem(path: &Path) -> io::Result<String> {
    Ok(encoding_rs::UTF_8.decode(&read(path, PEM_BYTES_MAX)?).0.replace('\u{feff}', ""))
}

/// Checks the files of `SSL_CERT_FILE` and `SSL_CERT_DIR`, which rustls-native-certs (`load_native_certs`)
/// reads without a limit. A pipe is left alone, because the check would empty it.
///
/// # Errors
/// [`ErrorKind::FileTooLarge`], with the variable's name.
pub fn check_system_roots() -> io::Result<()> {
    check_roots(
        env::var_os("SSL_CERT_FILE").map(PathBuf::from),
        &env::var_os("SSL_CERT_DIR").unwrap_or_default(),
    )
}

fn check_roots(file: Option<PathBuf>, folders: &OsStr) -> io::Result<()> {
    let file = file.filter(|path| path.metadata().is_ok_and(|file| !file.file_type().is_fifo()));
    let entries = env::split_paths(folders).flat_map(|folder| folder.read_dir()).flatten().flatten();
    // Of a folder it reads regular files only, and their sizes are known.
    let is_large =
        |path: &PathBuf| path.metadata().is_ok_and(|file| file.is_file() && file.len() > PEM_BYTES_MAX);
    let large = entries.map(|entry| entry.path()).find(is_large);
    let named = large.map(|path| (format!("{} in SSL_CERT_DIR", path.display()), path));
    for (name, path) in
        file.map(|path| ("the file of SSL_CERT_FILE".to_owned(), path)).into_iter().chain(named)
    {
        if let Err(error) = read(&path, PEM_BYTES_MAX)
            && error.kind() == ErrorKind::FileTooLarge
        {
            return Err(io::Error::new(error.kind(), format!("cannot read {name}: {error}")));
        }
    }
    Ok(())
}

/// As [`decode_lines`], with an error for people.
///
/// # Errors
/// [`ErrorKind::InvalidData`] names the line.
pub fn text(bytes: &[u8]) -> io::Result<String> {
    decode_lines(bytes).map_err(|line| {
        let message = format!("it is not UTF-8 text from line {line} on: save it as UTF-8");
        io::Error::new(ErrorKind::InvalidData, message)
    })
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

#[cfg(test)]
mod tests {
    use std::io::Write as _;
    use std::os::fd::AsRawFd as _;

    use super::*;

    fn file(bytes: &[u8]) -> tempfile::NamedTempFile {
        let mut file = tempfile::NamedTempFile::new().unwrap();
        file.write_all(bytes).unwrap();
        file
    }

    #[test]
    fn a_file_may_reach_its_limit_and_not_pass_it() {
        let file = file(b"12345678");
        assert_eq!(read(file.path(), 8).unwrap(), b"12345678");
        assert!(read(file.path(), 7).unwrap_err().to_string().contains("longer than 7 bytes"));
        file.as_file().set_len(4 << 30).unwrap();
        for path in [file.path(), Path::new("/dev/zero")] {
            assert!(read_pem(path).unwrap_err().to_string().contains("longer than 4 MiB"));
        }
    }

    #[test]
    fn a_pipe_is_read() {
        let (reader, mut writer) = io::pipe().unwrap();
        writer.write_all(b"a").unwrap();
        drop(writer);
        assert_eq!(read(format!("/dev/fd/{}", reader.as_raw_fd()).as_ref(), 8).unwrap(), b"a");
    }

    #[test]
    fn marks_and_line_ends_of_editors_are_dropped() {
        for bytes in [&b"\xef\xbb\xbfa\r\nb"[..], b"a\rb", b"\xff\xfea\0\n\0b\0"] {
            assert_eq!(read_text(file(bytes).path(), 8).unwrap(), "a\nb");
        }
        assert!(text(b"a\n\xe4").unwrap_err().to_string().contains("line 2"));
        assert_eq!(read_pem(file(b"\xef\xbb\xbfa\n\xe4\n\xef\xbb\xbfb").path()).unwrap(), "a\n\u{fffd}\nb");
        assert_eq!(read_pem(file(b"\xff\xfea\0").path()).unwrap(), "a");
    }

    #[test]
    fn a_huge_file_among_the_system_roots_is_refused() {
        let folder = tempfile::tempdir().unwrap();
        let file = File::create(folder.path().join("root.pem")).unwrap();
        check_roots(None, folder.path().as_os_str()).unwrap();
        file.set_len(4 << 30).unwrap();
        let error = check_roots(None, folder.path().as_os_str()).unwrap_err().to_string();
        assert!(error.contains("root.pem in SSL_CERT_DIR: it is longer than 4 MiB"), "{error}");
    }
}
