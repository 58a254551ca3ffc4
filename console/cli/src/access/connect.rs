//! Commands by which a Linux host connects to a volume.

use basalt_model::{Volume, is_iscsi_name, target_iqn};
use basalt_ui::web::quoted;

/// Returns the lines for a shell on the host; none while the volume has no path.
pub(super) fn commands(volume: &Volume, host: &str, key: Option<&str>) -> Vec<String> {
    let Some(observed) = &volume.observed else { return Vec::new() };
    let (name, key) = (quoted(host), key.map(quoted));
    if !is_iscsi_name(host) {
        let (nqn, key) = (&volume.identity.nqn, key.map(|key| format!(" --dhchap-secret={key}")));
        let rest = format!("-n {nqn} -q {name} --ctrl-loss-tmo=-1{}", key.unwrap_or_default());
        let addresses = observed.paths.iter().map(|path| path.address);
        return addresses
            .map(|at| format!("nvme connect -t tcp -a {} -s {} {rest}", at.ip(), at.port()))
            .collect();
    }
    if observed.portals.is_empty() {
        return Vec::new();
    }
    let node = format!("iscsiadm -m node -T {}", target_iqn(volume.id));
    let portals = observed.portals.iter().map(|portal| portal.address.to_string());
    let mut lines = Vec::from_iter(portals.map(|portal| format!("{node} -p {} -o new", quoted(&portal))));
    for (field, value) in
        key.iter().flat_map(|key| [("authmethod", "CHAP"), ("username", &name), ("password", key)])
    {
        lines.push(format!("{node} -o update -n node.session.auth.{field} -v {value}"));
    }
    lines.push(format!("{node} --login"));
    lines
}
