//! Actions on a node.

use basalt_model::{DiskPath, Node, PoolName};

use super::{ActionError, Input, Request};

pub(super) fn drain(input: &Input<'_>, node: &Node) -> Result<Request, ActionError> {
    let scope = match (input.action, input.form.get("scope")) {
        ("undrain", _) => "--cancel".to_owned(),
        (_, "targets") => "--targets-only".to_owned(),
        (_, "node") => String::new(),
        (_, scope) => format!("--pool={}", scope.strip_prefix("pool/").ok_or(ActionError::NoChoice)?),
    };
    Ok(Request::plugin(&["drain", node.name.as_str(), &scope], &[]))
}

pub(super) fn add_disk(input: &Input<'_>, node: &Node) -> Result<Request, ActionError> {
    let path = new_disk(input, node)?;
    let pool = match input.form.get("pool") {
        "" => String::new(),
        _ => format!("--pool={}", input.parsed::<PoolName>("pool")?),
    };
    input.confirm()?;
    Ok(Request::plugin(&["disk", "add", node.name.as_str(), &pool, "--", path.as_str()], &[]))
}

pub(super) fn add_blank_disks(input: &Input<'_>, node: &Node) -> Result<Request, ActionError> {
    input.confirm()?;
    Ok(Request::plugin(
        &["disk", "add", node.name.as_str(), "--blank"],
        &[("model", input.form.get("model"))],
    ))
}

pub(super) fn replace_disk(input: &Input<'_>, node: &Node) -> Result<Request, ActionError> {
    let (old, new) = (old_disk(input, node)?, new_disk(input, node)?);
    input.confirm()?;
    let (name, recreate) = (node.name.as_str(), input.switch("--recreate-pool"));
    Ok(Request::plugin(&["disk", "replace", name, recreate, "--wait", "--", old, new.as_str()], &[]))
}

pub(super) fn retire_disk(input: &Input<'_>, node: &Node) -> Result<Request, ActionError> {
    let old = old_disk(input, node)?;
    input.confirm()?;
    Ok(Request::plugin(&["disk", "remove", node.name.as_str(), "--wait", "--", old], &[]))
}

/// Returns the disk of a pool that the form has chosen.
fn old_disk<'a>(input: &Input<'_>, node: &'a Node) -> Result<&'a str, ActionError> {
    let mut all = node.spec.pools.values().flat_map(|pool| &pool.disks).map(DiskPath::as_str);
    all.find(|disk| *disk == input.form.get("old")).ok_or(ActionError::NoChoice)
}

/// Returns the form's disk, unless a pool or cache of the node has it.
fn new_disk(input: &Input<'_>, node: &Node) -> Result<DiskPath, ActionError> {
    let path: DiskPath = input.parsed("disk")?;
    if node.spec.pools.values().any(|pool| pool.all_disks().any(|disk| *disk == path)) {
        return Err(ActionError::DiskTaken(path.to_string()));
    }
    Ok(path)
}
