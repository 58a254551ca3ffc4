//! Paths that pages, comments, messages, the chart and the alert rules cite: each must exist.
//!
//! A word is a citation if it begins with a top-level folder of the tree, or names a Rust or protobuf file or
//! a page. The word may leave out the first folders of its path, as a crate does for its own files. A page
//! may be followed by an anchor, or by a comma and a heading in quotes; that section must exist too. If
//! another project's path is taken for ours, add it to [`FOREIGN_PATHS`].

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use super::tree::{Tree, extension};
use super::{Finding, markdown};

/// Extensions of other projects' sources, such as Linux's, SPDK's and QEMU's. The tree has no such files.
const FOREIGN_EXTENSIONS: &[&str] = &["c", "h", "rst"];
/// Further paths of other projects, which look like ours.
const FOREIGN_PATHS: &[&str] = &[
    "blocking/wait.rs",      // reqwest
    "client/auth",           // kube
    "config/file_config.rs", // kube
    "deploy/kubernetes",     // the CSI sidecars
    "google/protobuf",       // protobuf
    "h2/src",                // h2
    "operator/csi/proto",    // our copy of the CSI specification
    "src/array_queue.rs",    // crossbeam
    "src/cargo",             // cargo
];
/// Folder of the pages that may be cited by their number alone.
const DECISIONS: &str = "docs/decisions";

/// Paths of the tree by each of their endings.
type Endings<'a> = BTreeMap<PathBuf, Vec<&'a Path>>;

pub(super) fn judge(tree: &Tree) -> Vec<Finding> {
    let endings = endings(tree);
    let mut findings = Vec::new();
    for (path, text) in tree.texts.iter().filter(|(path, _)| !is_foreign(path)) {
        for (line, text) in lines(path, text) {
            for (word, rest) in words(text).filter(|(word, _)| is_citation(tree, path, word)) {
                let message = match endings.get(Path::new(word)) {
                    None => Some(format!("there is no {word}: cite the place that has its content")),
                    Some(cited) => missing_section(tree, cited, rest)
                        .map(|section| format!("{word} has no section \"{section}\"")),
                };
                findings.extend(message.map(|message| Finding {
                    path: path.clone(),
                    line: Some(line),
                    message,
                }));
            }
        }
    }
    findings
}

fn endings(tree: &Tree) -> Endings<'_> {
    let mut endings = Endings::new();
    for path in &tree.paths {
        for skipped in 0..path.iter().count() {
            endings.entry(path.iter().skip(skipped).collect()).or_default().push(path);
        }
        let decision = path.strip_prefix(DECISIONS).ok().and_then(|name| name.to_str()?.split_once('-'));
        if let Some((number, _)) = decision {
            endings.entry(Path::new(DECISIONS).join(number)).or_default().push(path);
        }
    }
    endings
}

/// Returns the lines that may cite, each with its number from 1. The code of unit tests invents paths, so
/// only its comments count.
fn lines<'a>(path: &Path, text: &'a str) -> impl Iterator<Item = (usize, &'a str)> {
    let (is_rust, mut in_tests) = (extension(path) == "rs", false);
    (1..).zip(text.lines()).filter(move |(_, line)| {
        in_tests |= is_rust && line.starts_with("mod tests {");
        !in_tests || line.trim_start().starts_with("//")
    })
}

/// Returns the words of a line that may be relative paths, each with the rest of the line. Of a pattern such
/// as `crds/yaml/basalt*`, the folder is the word.
fn words(line: &str) -> impl Iterator<Item = (&str, &str)> {
    let is_part = |letter: char| letter.is_ascii_alphanumeric() || "_./-".contains(letter);
    let mut rest = line;
    let runs = std::iter::from_fn(move || {
        let (before, from) = rest.split_at(rest.find(is_part)?);
        let (run, after) = from.split_at(from.find(|letter| !is_part(letter)).unwrap_or(from.len()));
        rest = after;
        Some((before, run, after))
    });
    runs.filter_map(|(before, run, after)| {
        // Link destinations have a check of their own; the others continue a variable or a pattern.
        if before.ends_with("](") || before.ends_with(['$', '}', '*']) || run.starts_with('/') {
            return None;
        }
        let is_pattern = after.starts_with(['*', '{', '<', '$']);
        let word = if is_pattern { &run[..=run.rfind('/')?] } else { run.trim_end_matches('.') };
        Some((word.trim_start_matches("../").trim_start_matches("./"), after))
    })
}

fn is_citation(tree: &Tree, citing: &Path, word: &str) -> bool {
    let (path, folder) = (Path::new(word), word.split_once('/').map(|(folder, _)| folder));
    match extension(path) {
        _ if is_foreign(path) => false,
        "rs" | "proto" => true,
        // Code cites our pages with their folder, and chapters of specifications without.
        "md" => folder.is_some() || extension(citing) == "md",
        // A hidden folder may be one of a home directory.
        _ => folder.is_some_and(|folder| {
            folder.starts_with(char::is_alphabetic) && tree.paths.contains(Path::new(folder))
        }),
    }
}

fn is_foreign(path: &Path) -> bool {
    FOREIGN_EXTENSIONS.contains(&extension(path))
        || FOREIGN_PATHS.iter().any(|foreign| path.starts_with(foreign))
}

/// Returns the section that `rest` names, if none of the cited pages has it. A heading in quotes may be cut
/// short, or go on in the next line.
fn missing_section<'a>(tree: &Tree, cited: &[&Path], rest: &'a str) -> Option<&'a str> {
    let mut pages = cited.iter().filter_map(|path| tree.page(path)).peekable();
    pages.peek()?;
    if let Some(rest) = rest.strip_prefix('#') {
        let anchor = rest.split(|letter: char| !letter.is_alphanumeric() && !"-_".contains(letter)).next()?;
        return (!pages.flat_map(markdown::anchors).any(|known| known == anchor)).then_some(anchor);
    }
    let quoted =
        rest.trim_start_matches('`').strip_prefix(", ")?.trim_start_matches('\\').strip_prefix('"')?;
    let heading = quoted.split(['"', '\\']).next()?.trim_end();
    (!pages.flat_map(markdown::headings).any(|known| known.starts_with(heading))).then_some(heading)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn findings(path: &str, text: &str) -> Vec<String> {
        let tree = Tree::of(&[
            ("docs/guide/a.md", "# A\n## Old writes (twice)\n"),
            ("docs/decisions/0050-thin.md", ""),
            ("libs/ids/src/lib.rs", ""),
            ("libs/ids/tests/golden/one.json", ""),
            ("tests/wait/Cargo.toml", ""),
            (".config/nextest.toml", ""),
            (path, text),
        ]);
        judge(&tree).iter().map(ToString::to_string).collect()
    }

    #[test]
    fn paths_that_exist_pass_whole_or_by_their_end() {
        let text =
            "See docs/guide/a.md. `libs/ids/`, lib.rs, tests/golden, docs/decisions/0050, libs/ids/s*.rs";
        assert_eq!(findings("b.rs", text), Vec::<String>::new());
    }

    #[test]
    fn a_path_that_is_gone_is_found_in_every_kind_of_file() {
        for file in ["b.rs", "b.md", "deploy/values.yaml", "deploy/NOTES.txt"] {
            assert_eq!(
                findings(file, "\n\"see docs/a.md\""),
                [format!("{file}:2: there is no docs/a.md: cite the place that has its content")]
            );
        }
        for gone in
            ["libs/gone", "old/src/lib.rs", "gone.rs", "gone.md", "docs/decisions/0051", "libs/gone/*"]
        {
            assert_eq!(findings("b.md", gone).len(), 1, "{gone}");
        }
    }

    #[test]
    fn paths_of_other_projects_and_of_machines_are_not_ours() {
        let text = "drivers/nvme/host/tcp.c, docs/interop/vhost-user.rst, manifest.md, google/protobuf/any.proto, \
                    https://a.example/docs/b.md, /run/libs/x, $docs/x, {name}.rs, .config/a.toml";
        assert_eq!(findings("b.rs", text), Vec::<String>::new());
    }

    #[test]
    fn cited_sections_must_exist() {
        for good in ["a.md#old-writes-twice.", "a.md, \"Old writes\"", "a.md`, \"Old", "a.md, \\\"A\\\""] {
            assert_eq!(findings("b.rs", &format!("docs/guide/{good}")), Vec::<String>::new());
        }
        for bad in ["a.md#new", "a.md, \"new\""] {
            let found = findings("b.rs", &format!("docs/guide/{bad}"));
            assert_eq!(found, ["b.rs:1: docs/guide/a.md has no section \"new\""]);
        }
    }

    #[test]
    fn unit_tests_may_invent_paths_but_their_comments_may_not() {
        let text = "mod tests {\n    f(\"libs/x.rs\");\n    // libs/y.rs\n}";
        assert_eq!(
            findings("b.rs", text),
            ["b.rs:3: there is no libs/y.rs: cite the place that has its content"]
        );
    }
}
