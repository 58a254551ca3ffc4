//! Reference pages that list all of a kind: every metric and reason of the code is on its page.

use std::path::Path;

use super::Finding;
use super::tree::{Tree, extension};

/// Page that lists names, and the way to find them in the code.
struct Catalogue {
    page: &'static str,
    /// Folders whose product code has the names.
    folders: &'static [&'static str],
    names: fn(&str) -> Vec<&str>,
}

const CATALOGUES: [Catalogue; 2] = [
    Catalogue {
        page: "docs/reference/metrics.md",
        folders: &["console", "controlplane", "dataplane", "libs", "operator"],
        names: metrics,
    },
    Catalogue {
        page: "docs/reference/reasons.md",
        folders: &["controlplane/core", "controlplane/model", "libs/desired/src/report.rs", "operator/plan"],
        names: reasons,
    },
];

/// Strings that look like a reason and are none.
const NO_REASONS: &[&str] = &[
    "Failed",
    "Gi",
    "LinkKey",
    "Never",
    "NoExecute",
    "OnFailure",
    "Pi",
    "Snapshot",
    "StorageNode",
    "Stored",
    "String",
    "Ti",
    "Unsafe",
    "Volume",
    "WriteThrough",
];

pub(super) fn judge(tree: &Tree) -> Vec<Finding> {
    let mut findings = Vec::new();
    for Catalogue { page, folders, names } in CATALOGUES {
        let listed = tree.page(Path::new(page)).unwrap_or_default();
        let sources =
            tree.texts.iter().filter(|(path, _)| folders.iter().any(|folder| path.starts_with(folder)));
        for (path, text) in sources {
            let mut missing =
                names(&product_code(path, text)).into_iter().map(str::to_owned).collect::<Vec<_>>();
            missing.retain(|name| !listed.contains(&format!("`{name}`")));
            missing.sort();
            missing.dedup();
            findings.extend(missing.iter().map(|name| Finding {
                path: path.clone(),
                line: None,
                message: format!("{page} does not list `{name}`"),
            }));
        }
    }
    findings
}

/// Returns the code of a Rust file without its comments and tests; nothing for any other file.
fn product_code(path: &Path, text: &str) -> String {
    if extension(path) != "rs" || path.iter().any(|part| part == "tests" || part == "tests.rs") {
        return String::new();
    }
    let lines = text.lines().take_while(|line| !line.starts_with("mod tests {"));
    lines.filter(|line| !line.trim_start().starts_with("//")).collect::<Vec<_>>().join("\n")
}

/// Returns the string literals that are one word.
fn quoted_words(code: &str) -> impl Iterator<Item = &str> {
    let is_word = |part: &&str| part.chars().all(|letter| letter.is_ascii_alphanumeric() || letter == '_');
    code.split('"').filter(is_word)
}

fn metrics(code: &str) -> Vec<&str> {
    quoted_words(code).filter(|word| word.starts_with("basalt_")).collect()
}

/// Returns the strings in CamelCase, and the variants in each macro `reasons!`.
fn reasons(code: &str) -> Vec<&str> {
    let variants = code.split("\nreasons! {").skip(1).flat_map(|rest| rest.split('}').take(1));
    let variants = variants.flat_map(|list| list.split(',')).map(str::trim);
    let is_reason = |word: &&str| {
        word.starts_with(char::is_uppercase)
            && word.contains(char::is_lowercase)
            && !NO_REASONS.contains(word)
    };
    quoted_words(code).chain(variants).filter(is_reason).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn messages(files: &[(&str, &str)]) -> Vec<String> {
        judge(&Tree::of(files)).into_iter().map(|finding| finding.message).collect()
    }

    #[test]
    fn a_metric_that_its_page_lacks_is_found_once() {
        let code = "f(\"basalt_a\", \"basalt_a_b\", \"basalt_a\", \"basalt_settings::path\");\n// \"basalt_c\"\n\
                    mod tests {\n\"basalt_d\"";
        let files = [
            ("docs/reference/metrics.md", "`basalt_a_b`"),
            ("libs/a/src/lib.rs", code),
            ("libs/a/tests/b.rs", "\"basalt_e\""),
        ];
        assert_eq!(messages(&files), ["docs/reference/metrics.md does not list `basalt_a`"]);
    }

    #[test]
    fn reasons_are_strings_in_camel_case_and_variants_of_the_macro() {
        let code = "f(\"NoRoom\", \"No room\", \"Volume\", \"TCP\");\nreasons! {\n    DiskMissing,\n    Fenced,\n}\n";
        assert_eq!(reasons(code), ["NoRoom", "DiskMissing", "Fenced"]);
    }
}
