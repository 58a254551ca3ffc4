//! Transport of a volume, and its agreement with the volume's hosts.

use basalt_crds::volume::Transport;
use basalt_model::{Volume, is_iscsi_name};
use serde_json::{Value, json};

use super::{ActionError, Input};
use crate::monitor::State;

/// Transport of a volume that states none.
pub(in crate::web) const DEFAULT: &str = "tcp";
/// Values of `spec.transport`, with their labels.
pub(in crate::web) const ALL: [(&str, &str); 6] = [
    (DEFAULT, "NVMe/TCP alone"),
    ("rdma", "Also NVMe/RDMA"),
    ("iscsi", "Also iSCSI"),
    ("vhost", "Also a vhost-user-blk socket, for a virtual machine"),
    ("vhost-scsi", "Also a vhost-user-scsi socket, for a virtual machine"),
    ("vfio-user", "Also a vfio-user socket, for a virtual machine"),
];

/// Returns the transport of a volume. Only its object tells `rdma` from `tcp`.
pub(in crate::web) fn of(state: &State, volume: &Volume) -> &'static str {
    let stated = state.objects.transports.get(&volume.id.to_string()).find_map(|it| known(it));
    stated.unwrap_or_else(|| match volume.attachments.sockets().next() {
        Some(_) => volume.spec.policy().socket_protocol.transport(),
        None if volume.spec.iscsi => "iscsi",
        None => DEFAULT,
    })
}

/// Returns true if clients may lose the volume when it gets another transport than this one.
pub(in crate::web) fn has_own_clients(transport: &str) -> bool {
    !matches!(transport, DEFAULT | "rdma")
}

/// Returns the transport that a form chooses, if any.
pub(super) fn chosen(input: &Input<'_>) -> Result<Option<&'static str>, ActionError> {
    let given = Some(input.form.get("transport")).filter(|it| !it.is_empty());
    given.map(|it| known(it).ok_or(ActionError::NoChoice)).transpose()
}

/// Returns the transport of a new volume, unless that is the default. Refuses hosts that cannot use it.
pub(super) fn of_new(
    input: &Input<'_>,
    inherited: &'static str,
) -> Result<Option<&'static str>, ActionError> {
    let transport = chosen(input)?.unwrap_or(inherited);
    check_hosts(transport, input.form.list("hosts"))?;
    Ok(unless_default(transport))
}

pub(super) fn unless_default(transport: &'static str) -> Option<&'static str> {
    Some(transport).filter(|it| *it != DEFAULT)
}

/// Refuses an iSCSI name under any other transport.
pub(super) fn check_hosts<'a>(
    transport: &str,
    hosts: impl IntoIterator<Item = &'a str>,
) -> Result<(), ActionError> {
    let mut names = hosts.into_iter().map(|host| host.rsplit_once('@').map_or(host, |(name, _)| name));
    let stranded = names.find(|name| transport != "iscsi" && is_iscsi_name(name));
    stranded.map_or(Ok(()), |name| Err(ActionError::NeedsIscsi(name.to_owned())))
}

/// Returns the merge patch of a Volume's `spec`. Only a transport with sockets may name their nodes.
pub(super) fn patch(transport: &str) -> Value {
    let has_sockets = serde_json::from_value(json!(transport)).is_ok_and(Transport::has_sockets);
    if has_sockets { json!({"transport": transport}) } else { json!({"transport": transport, "vhost": null}) }
}

fn known(name: &str) -> Option<&'static str> {
    ALL.into_iter().map(|(value, _)| value).find(|value| *value == name)
}
