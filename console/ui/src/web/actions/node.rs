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

/// Returns the form's disk, unless a pool or cache of the node has it.
fn new_disk(input: &Input<'_>, node: &Node) -> Result<DiskPath, ActionError> {
    let path: DiskPath = input.parsed("disk")?;
    if node.spec.pools.values().any(|pool| pool.all_disks().any(|disk| *disk == path)) {
        return Err(ActionError::DiskTaken(path.to_string()));
    }
    Ok(path)
}
