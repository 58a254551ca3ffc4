//! Notices of the Rust libraries that are linked into a program. Most of their licenses ask for them.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;

use anyhow::{Context, Result};
use serde_json::Value;

/// Returns the libraries of these programs with their licenses, and each distinct license text once.
/// `metadata` is the output of `cargo metadata`, which also lists the libraries of other platforms.
pub(super) fn notices(metadata: &Value, programs: &[&str]) -> Result<String> {
    let by_id = |list| items(list).map(|item| (text(&item["id"]), item)).collect::<BTreeMap<_, _>>();
    let (packages, nodes) = (by_id(&metadata["packages"]), by_id(&metadata["resolve"]["nodes"]));
    let builds = |package: &Value| items(&package["targets"]).any(|it| programs.contains(&text(&it["name"])));
    let mut open: Vec<_> =
        packages.iter().filter(|(_, package)| builds(package)).map(|(id, _)| *id).collect();
    let mut linked = BTreeSet::new();
    while let Some(id) = open.pop() {
        if linked.insert(id) {
            let dependencies = nodes.get(id).into_iter().flat_map(|node| items(&node["deps"]));
            let normal = dependencies.filter(|it| items(&it["dep_kinds"]).any(|kind| kind["kind"].is_null()));
            open.extend(normal.map(|dependency| text(&dependency["pkg"])));
        }
    }
    let (mut list, mut texts) = (String::new(), BTreeMap::<String, Vec<&str>>::new());
    for package in linked.iter().filter_map(|id| packages.get(id)).filter(|it| !it["source"].is_null()) {
        let [name, version, license] = ["name", "version", "license"].map(|key| text(&package[key]));
        list.push_str(&format!("{name} {version}: {license}\n"));
        let folder = Path::new(text(&package["manifest_path"])).with_file_name("");
        for entry in fs::read_dir(&folder).with_context(|| format!("cannot list {}", folder.display()))? {
            let entry = entry?;
            let file = entry.file_name().to_string_lossy().to_uppercase();
            let is_notice = ["LICEN", "COPYING", "COPYRIGHT", "NOTICE"].iter().any(|it| file.starts_with(it));
            if is_notice && entry.path().is_file() {
                let notice = String::from_utf8_lossy(&fs::read(entry.path())?).trim().to_owned();
                texts.entry(notice).or_default().push(name);
            }
        }
    }
    let texts = texts.iter().map(|(notice, names)| format!("\n== {} ==\n\n{notice}\n", names.join(", ")));
    Ok(list + &texts.collect::<String>())
}

fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}
