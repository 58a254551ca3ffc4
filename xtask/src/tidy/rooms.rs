//! Imports between the rooms of the control plane's model (docs/internals/model.md).

use std::path::Path;

use super::Finding;
use super::tree::Tree;

const MODEL: &str = "controlplane/model/src";
/// Modules below the rooms, which all may import.
const SHARED: &[&str] = &["ids", "refusal_kind", "tables"];
/// Each room with the rooms that it may import. Those are listed before it, so that there is no cycle.
const ROOMS: &[(&str, &[&str])] = &[
    ("nodes", &[]),
    ("data", &["nodes"]),
    ("keys", &["data"]),
    ("trash", &["nodes", "data"]),
    ("placement", &["nodes", "data"]),
];

pub(super) fn judge(tree: &Tree) -> Vec<Finding> {
    tree.texts.iter().filter_map(|(path, text)| judge_file(path, text)).flatten().collect()
}

/// Returns `None` for a file that belongs to no room and is not shared.
fn judge_file(path: &Path, text: &str) -> Option<Vec<Finding>> {
    let module = path.strip_prefix(MODEL).ok()?.with_extension("");
    let own = module.iter().next()?.to_str()?;
    let mut all = ROOMS.iter().copied().chain(SHARED.iter().map(|name| (*name, &[][..])));
    let (_, below) = all.find(|(name, _)| *name == own)?;
    // A path that leads to the crate's root by `super` would hide an import.
    let root = "super::".repeat(module.iter().filter(|part| *part != "mod").count());
    let mut findings = Vec::new();
    for (index, line) in text.lines().take_while(|line| !line.ends_with("mod tests {")).enumerate() {
        let code = line.split("//").next().unwrap_or_default().replace(&root, "crate::");
        for rest in code.split("crate::").skip(1) {
            let name = rest.split([':', ';', ',', ' ', '(', ')']).next().unwrap_or_default();
            if name != own && !below.contains(&name) && !SHARED.contains(&name) {
                let message = format!("`{own}` must not import `crate::{name}`: see docs/internals/model.md");
                findings.push(Finding { path: path.to_owned(), line: Some(index + 1), message });
            }
        }
    }
    Some(findings)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn lines(file: &str, text: &str) -> Vec<usize> {
        let tree = Tree::of(&[(format!("{MODEL}/{file}").as_str(), text)]);
        judge(&tree).iter().filter_map(|found| found.line).collect()
    }

    #[test]
    fn a_room_imports_only_what_is_below_it() {
        let text = "use crate::ids::A;\nuse crate::nodes::B;\nuse crate::data::C;\nuse crate::{D, E};\n\
                    let f = crate::State::new();\n/// [`crate::G`]\nmod tests {\nuse crate::state::H;\n";
        assert_eq!(lines("data/volume.rs", text), [4, 5]);
        assert_eq!(lines("nodes/mod.rs", text), [3, 4, 5]);
        assert_eq!(lines("tables.rs", text), [2, 3, 4, 5]);
        assert_eq!(lines("apply/mod.rs", text), [0; 0]);
        let text = "use super::Nodes;\nuse super::super::data::Data;\n";
        assert_eq!(lines("nodes/node.rs", text), [2]);
        assert_eq!(lines("nodes/mod.rs", text).first(), Some(&1));
    }

    #[test]
    fn the_allowed_imports_form_no_cycle() {
        for (index, (room, below)) in ROOMS.iter().enumerate() {
            assert!(below.iter().all(|name| ROOMS[..index].iter().any(|(other, _)| other == name)), "{room}");
        }
    }
}
