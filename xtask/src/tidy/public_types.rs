//! Public types: the consumer of a release is never edited, and a type that it does not know can grow.

use std::path::{Path, PathBuf};

use sha2::{Digest, Sha256};

use super::Finding;
use super::tree::Tree;
use crate::semver::PUBLIC_CRATES;

/// Sources of the consumer.
const CONSUMER: &str = "tests/consumer/src";
/// Module of each release in the consumer, and the SHA-256 of its files, joined in the order of their names.
const RELEASES: &[(&str, &str)] =
    &[("v0_2", "7cdc55df581d90ef60581cb64e2998e6e34cf86068d322302b762690c5f95240")];
const PAGE: &str = "docs/develop/public-types.md";

pub(super) fn judge(tree: &Tree) -> Vec<Finding> {
    RELEASES
        .iter()
        .filter_map(|(module, hash)| edit(tree, module, hash))
        .chain(new_exhaustive_types(tree))
        .collect()
}

/// Finds an edit of a release's module, or its removal from the crate.
fn edit(tree: &Tree, module: &str, hash: &str) -> Option<Finding> {
    let path = Path::new(CONSUMER).join(module);
    let text: String = files(tree, &path).map(|(_, text)| text.as_str()).collect();
    let root = tree.texts.get(&path.with_file_name("lib.rs"));
    let is_compiled = root.is_some_and(|root| root.contains(&format!("\nmod {module};")));
    let message =
        format!("the consumer of a release is never edited or left out: restore it, and see {PAGE}");
    (!is_compiled || hex::encode(Sha256::digest(text)) != hash).then_some(Finding {
        path,
        line: None,
        message,
    })
}

fn new_exhaustive_types(tree: &Tree) -> Vec<Finding> {
    let mut findings = Vec::new();
    for (name, folder) in PUBLIC_CRATES {
        let lines = files(tree, Path::new(CONSUMER)).flat_map(|(_, text)| text.lines());
        let mut released: Vec<&str> = lines.filter_map(|line| pinned_type(line, name)).collect();
        for (path, text) in files(tree, &Path::new(folder).join("src")) {
            for (line, name) in exhaustive_types(text) {
                // A pattern excuses one definition, because a successor may have the same name.
                if let Some(index) = released.iter().position(|known| *known == name) {
                    released.swap_remove(index);
                } else {
                    let message = format!("the new public type {name} needs #[non_exhaustive]; see {PAGE}");
                    findings.push(Finding { path: path.clone(), line: Some(line), message });
                }
            }
        }
    }
    findings
}

fn files<'a>(tree: &'a Tree, folder: &Path) -> impl Iterator<Item = (&'a PathBuf, &'a String)> {
    tree.texts.iter().filter(move |(path, _)| path.starts_with(folder))
}

/// Returns the type of this crate for which a line of the consumer begins an exhaustive pattern.
fn pinned_type<'a>(line: &'a str, crate_name: &str) -> Option<&'a str> {
    let rest = line.strip_prefix("structure! { ").or_else(|| line.strip_prefix("enumeration! { "))?;
    rest.strip_prefix(crate_name)?.split([' ', '<']).next()?.rsplit("::").next()
}

/// Returns the line and name of each public type that has neither `#[non_exhaustive]` nor a private field.
/// The text must be as rustfmt writes it.
fn exhaustive_types(text: &str) -> Vec<(usize, &str)> {
    let lines: Vec<&str> = text.lines().map(str::trim).collect();
    let is_private = |field: &str| {
        let is_name = |name: &str| name.chars().all(|letter| letter.is_alphanumeric() || letter == '_');
        field.starts_with("pub(") || field.split_once(": ").is_some_and(|(name, _)| is_name(name))
    };
    let exhaustive = |index: usize| {
        let line = lines[index];
        let rest = line.strip_prefix("pub struct ").or_else(|| line.strip_prefix("pub enum "))?;
        let mut above = lines[..index].iter().rev().take_while(|line| !line.is_empty());
        let mut body = lines[index..].iter().take_while(|line| **line != "}");
        let has_private_field = match rest.split_once('(') {
            Some((_, fields)) => !fields.starts_with("pub "),
            None => {
                line.starts_with("pub struct ") && line.ends_with('{') && body.any(|line| is_private(line))
            }
        };
        let can_grow = has_private_field || above.any(|line| *line == "#[non_exhaustive]");
        (!can_grow).then_some((index + 1, rest.split([' ', '<', '(', ';']).next()?))
    };
    (0..lines.len()).filter_map(exhaustive).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_consumer_that_is_edited_or_left_out_is_found() {
        let is_found = |root, text| {
            let tree =
                Tree::of(&[("tests/consumer/src/lib.rs", root), ("tests/consumer/src/v1/mod.rs", text)]);
            edit(&tree, "v1", &hex::encode(Sha256::digest("released"))).is_some()
        };
        assert!(!is_found("\nmod v1;", "released"));
        assert!(is_found("\nmod v1;", "edited"));
        assert!(is_found("\n// mod v1;", "released"));
    }

    #[test]
    fn a_new_type_must_be_able_to_grow() {
        for (text, findings) in [
            ("pub struct New {\n    /// Unit: bytes.\n    pub a: u8,\n}", 1),
            ("pub enum New {\n    A {\n        a: u8,\n    },\n}", 1),
            ("pub struct New(pub u8);", 1),
            ("pub struct Old;", 1),
            ("#[non_exhaustive]\n#[derive(Debug)]\npub struct Old;", 0),
            ("#[non_exhaustive]\npub struct One;\n\npub struct Two;", 1),
            ("pub struct New {\n    pub a: u8,\n    b: u8,\n}", 0),
            ("pub struct New(u8);", 0),
            ("pub(crate) enum New {}", 0),
        ] {
            let tree = Tree::of(&[
                ("tests/consumer/src/v1/mod.rs", "structure! { crds::a::Old { } }"),
                ("crds/src/a.rs", "pub struct Old;"),
                ("crds/src/b.rs", text),
            ]);
            assert_eq!(new_exhaustive_types(&tree).len(), findings, "{text}");
        }
    }
}
