//! Bounds on what users hand to a program: the size of a file, and how much of it an error repeats.
//!
//! Every file that a flag, a variable or a setting names goes through [`read_from`], and
//! `docs/reference/limits.md` states its limit. Files are taken as editors save them: UTF-8 with or without a
//! byte-order mark, and UTF-16 with one. The crate parses no format.

mod echo;
mod file;
mod lookalike;

pub use echo::{LINE_CHARS_MAX, excerpt, first_line, shorten};
pub use file::{
    LINE_BYTES_MAX, check_system_roots, decode, decode_lines, read, read_from, read_pem, read_text, text,
};
pub use lookalike::{lookalike, lookalike_in_file};
