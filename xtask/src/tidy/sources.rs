//! Source files: length, names, unsafe code, tests that are left out, notes to oneself, doc comments.

use std::fs;
use std::path::Path;

use anyhow::{Context, Result};

use super::{Finding, sleeps};
use crate::lint_scripts::is_shell;
use crate::workspace;

/// Lines of a file without its tests.
const LINES_MAX: usize = 600;
/// Columns of a comment: `max_width` of rustfmt.toml, which rustfmt applies to code alone.
const COLUMNS_MAX: usize = 110;
/// Names that say nothing about a module.
const VAGUE_NAMES: &[&str] = &["common", "helper", "helpers", "manager", "misc", "util", "utils"];
/// Folders and files that may hold unsafe code.
const UNSAFE_FOLDERS: &[&str] = &[
    "dataplane/block/device-nvme/",
    "dataplane/block/device-uring/",
    "dataplane/runtime/dma/",
    "dataplane/nvmf/nvmf-rdma/",
    "dataplane/runtime/reactor/",
    "dataplane/runtime/cipher/",
    "dataplane/runtime/tls/",
    "dataplane/runtime/xdp/",
    "dataplane/replication/device-nvmf/tests/",
    "dataplane/targets/vhost/",
    "dataplane/targets/vmm/",
    "dataplane/nvmf/nvmf-vfio-user/",
    "operator/csi/src/node/quiesce/ioctls.rs",
    "operator/initiator/src/program/kernel/",
];

/// Words that open no doc comment. A reader looks for the thing, as a noun, or for the effect of a function,
/// as a verb.
const VAGUE_OPENINGS: &[&str] =
    &["It", "That", "These", "They", "This", "Those", "What", "Whatever", "Where", "Whether", "Whoever"];

pub(super) fn check() -> Result<Vec<Finding>> {
    let mut findings = Vec::new();
    for path in workspace::files()? {
        let is_rust = path.extension().is_some_and(|extension| extension == "rs");
        if is_rust || is_shell(&path) {
            let text = fs::read_to_string(workspace::root().join(&path))
                .with_context(|| format!("cannot read {}", path.display()))?;
            findings.extend(sleeps::judge(&path, &text));
            findings.extend(if is_rust { judge(&path, &text) } else { Vec::new() });
        }
    }
    Ok(findings)
}

fn judge(path: &Path, text: &str) -> Vec<Finding> {
    let mut findings = Vec::new();
    let mut report = |line: Option<usize>, message: String| {
        findings.push(Finding { path: path.to_owned(), line, message });
    };
    for part in path.iter().filter_map(|part| part.to_str()) {
        let stem = part.strip_suffix(".rs").unwrap_or(part);
        if VAGUE_NAMES.contains(&stem) {
            report(None, format!("`{stem}` says nothing: name the module after what it holds"));
        }
    }
    let length = product_lines(path, text);
    if length >= LINES_MAX {
        report(None, format!("{length} lines without tests; split it (limit {LINES_MAX})"));
    }
    let may_be_unsafe = is_in(path, UNSAFE_FOLDERS);
    let (mut previous, mut in_example) = ("", false);
    for (index, line) in text.lines().enumerate() {
        let line_number = Some(index + 1);
        if let Some(word) = vague_opening(previous, line) {
            report(line_number, format!("a doc comment opens with \"{word}\": begin with a noun or a verb"));
        }
        previous = line;
        if let Some(language) = doc_comment(line).and_then(|text| text.trim().strip_prefix("```")) {
            in_example = !in_example;
            if in_example && language != "text" {
                report(
                    line_number,
                    "no step runs doctests: mark the block as `text`, or make it a test".to_owned(),
                );
            }
        }
        if !in_example && is_wide_comment(line) {
            report(
                line_number,
                format!("a comment is wider than the code: wrap it at {COLUMNS_MAX} columns"),
            );
        }
        let code = without_comment(line);
        if !may_be_unsafe && opens_unsafe(code) {
            report(line_number, "unsafe code outside of the crates that may hold it".to_owned());
        }
        if code.trim() == concat!("#[", "ignore]") {
            report(line_number, "a test that is left out says why".to_owned());
        }
        if let Some(note) = ["TODO", "FIXME"].into_iter().find(|note| notes_to_oneself(line, note)) {
            report(line_number, format!("{note}: do it, or write an issue"));
        }
    }
    findings
}

/// Lines before the test module; files of tests have none of their own.
fn product_lines(path: &Path, text: &str) -> usize {
    let is_test_file = path.iter().any(|part| part == "tests" || part == "benches")
        && !path.iter().any(|part| part == "src");
    if is_test_file || path.file_name().is_some_and(|name| name == "tests.rs") {
        return 0;
    }
    let lines: Vec<&str> = text.lines().collect();
    lines
        .windows(2)
        .position(|pair| pair[0].starts_with("#[cfg(test)]") && pair[1].starts_with("mod tests {"))
        .unwrap_or(lines.len())
}

fn is_in(path: &Path, folders: &[&str]) -> bool {
    path.to_str().is_some_and(|path| folders.iter().any(|folder| path.starts_with(folder)))
}

/// Returns the first word of a doc comment that begins at `line`, if it is one of [`VAGUE_OPENINGS`].
fn vague_opening<'a>(previous: &str, line: &'a str) -> Option<&'a str> {
    if doc_comment(previous).is_some() {
        return None;
    }
    let word = doc_comment(line)?.trim_start().split(|letter: char| !letter.is_alphabetic()).next()?;
    VAGUE_OPENINGS.contains(&word).then_some(word)
}

/// Returns the text of a line that is a doc comment.
fn doc_comment(line: &str) -> Option<&str> {
    let line = line.trim_start();
    line.strip_prefix("///").or_else(|| line.strip_prefix("//!"))
}

/// Returns true for a line of comment that is too wide. A row of a table cannot be wrapped.
fn is_wide_comment(line: &str) -> bool {
    let is_row = doc_comment(line).is_some_and(|text| text.trim_start().starts_with('|'));
    line.trim_start().starts_with("//") && !is_row && line.chars().count() > COLUMNS_MAX
}

fn without_comment(line: &str) -> &str {
    line.split_once("//").map_or(line, |(code, _)| code)
}

fn opens_unsafe(code: &str) -> bool {
    let opens = [" {", " fn", " impl", " extern", " trait"];
    let attribute = concat!("unsafe", "_code");
    opens.iter().any(|rest| code.contains(&format!("{}{rest}", concat!("un", "safe"))))
        || (code.contains(attribute) && (code.contains("allow(") || code.contains("expect(")))
}

fn notes_to_oneself(line: &str, note: &str) -> bool {
    line.split_once("//").is_some_and(|(_, comment)| {
        comment.contains(&format!("{note} ")) || comment.contains(&format!("{note}:"))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn messages(path: &str, text: &str) -> Vec<String> {
        judge(Path::new(path), text).iter().map(ToString::to_string).collect()
    }

    #[test]
    fn a_wide_comment_is_found_unless_it_is_a_table_or_a_drawing() {
        let wide = "word ".repeat(COLUMNS_MAX / 5);
        assert_eq!(messages("a.rs", &format!("    // {wide}\n")).len(), 1);
        let fixed = format!("/// | {wide} |\n/// ```text\n/// {wide}\n/// ```\n");
        assert_eq!(messages("a.rs", &fixed), Vec::<String>::new());
    }

    #[test]
    fn a_good_file_has_no_findings() {
        assert_eq!(messages("console/cli/src/main.rs", "//! Doc.\nfn main() {}\n"), Vec::<String>::new());
    }

    #[test]
    fn long_files_are_found_and_tests_do_not_count() {
        let long = "x\n".repeat(LINES_MAX);
        assert_eq!(messages("a/src/b.rs", &long).len(), 1);
        let tested = format!("{}#[cfg(test)]\nmod tests {{\n{long}}}\n", "x\n".repeat(LINES_MAX - 1));
        assert_eq!(messages("a/src/b.rs", &tested), Vec::<String>::new());
        assert_eq!(messages("a/tests/b.rs", &long), Vec::<String>::new());
    }

    #[test]
    fn unsafe_code_is_found_outside_of_its_crates() {
        let text = concat!("let x = un", "safe { y() };\n");
        assert_eq!(
            messages("cli/src/a.rs", text),
            ["cli/src/a.rs:1: unsafe code outside of the crates that may hold it"]
        );
        assert_eq!(messages("dataplane/runtime/reactor/src/a.rs", text), Vec::<String>::new());
        assert_eq!(messages("cli/src/a.rs", &format!("// {text}")), Vec::<String>::new());
    }

    #[test]
    fn vague_names_ignored_tests_and_notes_are_found() {
        assert_eq!(messages("a/src/utils.rs", "").len(), 1);
        assert_eq!(messages("a/src/helpers/x.rs", "").len(), 1);
        assert_eq!(messages("a/src/x.rs", concat!("#[", "ignore]\n")).len(), 1);
        assert_eq!(messages("a/src/x.rs", "#[ignore = \"needs a cluster\"]\n"), Vec::<String>::new());
        assert_eq!(messages("a/src/x.rs", concat!("// TO", "DO: this\n")).len(), 1);
    }

    #[test]
    fn doctests_are_found() {
        assert_eq!(messages("a/src/x.rs", "/// ```\n/// f();\n/// ```\n").len(), 1);
        assert_eq!(messages("a/src/x.rs", "/// ```text\n/// a map\n/// ```\n"), Vec::<String>::new());
    }

    #[test]
    fn doc_comments_that_open_with_a_pronoun_are_found() {
        let text = "//! This module.\n\n/// What it does.\n/// It does.\nfn f() {}\n/// Whatsoever.\n// This is no doc.\n";
        let finding = |line: usize, word: &str| {
            format!("xtask/src/a.rs:{line}: a doc comment opens with \"{word}\": begin with a noun or a verb")
        };
        assert_eq!(messages("xtask/src/a.rs", text), [finding(1, "This"), finding(3, "What")]);
    }
}
