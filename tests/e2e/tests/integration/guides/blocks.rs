//! Code blocks of a page, as scripts.

/// Code block that the test runs.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Block<'a> {
    /// Line of the opening fence, from 1.
    pub(super) line: usize,
    pub(super) script: String,
    /// Word of the script that a reader replaces, and the shell expression for its value.
    pub(super) placeholder: Option<(&'a str, &'a str)>,
}

/// Returns the blocks that are not marked as skipped. Panics at a marker or a language that it does not know.
pub(super) fn of(page: &str) -> Vec<Block<'_>> {
    let (mut blocks, mut lines, mut marker) = (Vec::new(), page.lines().zip(1..), None);
    while let Some((text, line)) = lines.next() {
        let Some((indent, language)) = text.split_once("```").filter(|it| it.0.trim().is_empty()) else {
            assert!(marker.is_none(), "line {line}: a code block must follow the marker");
            marker = text.trim().strip_prefix("<!-- test: ").and_then(|rest| rest.strip_suffix(" -->"));
            continue;
        };
        let body = lines.by_ref().map(|(text, _)| text.strip_prefix(indent).unwrap_or(text));
        let body = Vec::from_iter(body.take_while(|text| *text != "```"));
        let placeholder = match marker.take() {
            Some(marker) if marker.starts_with("skip, ") => continue,
            Some(marker) => Some(marker.split_once('=').expect("a marker is `skip, REASON` or `WORD=VALUE`")),
            None => None,
        };
        let script = match language {
            "sh" => body.join("\n"),
            "console" => Vec::from_iter(body.iter().filter_map(|text| text.strip_prefix("$ "))).join("\n"),
            "yaml" => format!("kubectl apply -f - <<'END'\n{}\nEND", body.join("\n")),
            "text" | "json" | "hcl" => continue,
            _ => panic!("line {line}: a block of {language:?} cannot be run"),
        };
        blocks.push(Block { line, script, placeholder });
    }
    blocks
}

#[test]
fn a_marker_applies_to_one_block() {
    let page = "<!-- test: skip, needs pods -->\n```sh\na\n```\n  ```console\n  $ b\n  output\n  ```\n\
                <!-- test: ID=$(c --d=e) -->\n```sh\nf ID\n```\n```text\ng\n```\n";
    let block = |line, script: &str, placeholder| Block { line, script: script.to_owned(), placeholder };
    assert_eq!(of(page), [block(5, "b", None), block(10, "f ID", Some(("ID", "$(c --d=e)")))]);
}

#[test]
#[should_panic(expected = "skip, REASON")]
fn a_skip_needs_a_reason() {
    of("<!-- test: skip -->\n```sh\na\n```\n");
}
