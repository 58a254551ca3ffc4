//! Initiator groups: names and netmasks.

use std::net::SocketAddr;

use basalt_iscsi::{Grant, Iqn, Netmask};
use basalt_spdk_rpc::Params;
use serde_json::{Value, json};

use super::{group_exists, no_group};
use crate::serve::registry::{Method, Registry};
use crate::serve::targets::{DONE, Result, invalid, ip_address};

pub(super) const METHODS: &[Method] = &[
    ("iscsi_create_initiator_group", create),
    ("iscsi_initiator_group_add_initiators", |registry, params| change(registry, params, Edit::Add)),
    ("iscsi_initiator_group_remove_initiators", |registry, params| change(registry, params, Edit::Remove)),
    ("iscsi_delete_initiator_group", delete),
    ("iscsi_get_initiator_groups", |registry, params| {
        params.finish().map(|()| registry.targets.iscsi.initiator_groups.iter().map(describe).collect())
    }),
];

/// Names of a group, and its netmasks; one more is refused.
const ENTRIES_MAX: usize = 256;

/// Entries as they were written, each with its meaning.
type Entries<T> = Vec<(String, T)>;

#[derive(Clone, Default)]
pub(super) struct InitiatorGroup {
    names: Entries<(Option<Iqn>, bool)>,
    netmasks: Entries<Netmask>,
}

#[derive(Clone, Copy)]
enum Edit {
    Add,
    Remove,
}

impl InitiatorGroup {
    pub(super) fn grant(&self, group: u16, portals: &[SocketAddr]) -> Grant {
        let names = self.names.iter().map(|(_, name)| name.clone()).collect();
        let netmasks = self.netmasks.iter().map(|(_, netmask)| *netmask).collect();
        Grant { group, portals: portals.to_vec(), names, netmasks }
    }

    fn edited(mut self, mut params: Params, edit: Edit) -> Result<Self> {
        edit.apply(&mut self.names, params.optional("initiators")?.unwrap_or_default(), name)?;
        edit.apply(&mut self.netmasks, params.optional("netmasks")?.unwrap_or_default(), netmask)?;
        params.finish().map(|()| self)
    }
}

impl Edit {
    fn apply<T: PartialEq>(
        self,
        entries: &mut Entries<T>,
        texts: Vec<String>,
        parse: fn(&str) -> Result<T>,
    ) -> Result<()> {
        for text in texts {
            let value = parse(&text)?;
            match (self, entries.iter().position(|(_, other)| *other == value)) {
                (Self::Add, None) if entries.len() < ENTRIES_MAX => entries.push((text, value)),
                (Self::Add, None) => {
                    return Err(invalid(format!("a list has at most {ENTRIES_MAX} entries")));
                }
                (Self::Add, Some(_)) => return Err(invalid(format!("the group already has {text}"))),
                (Self::Remove, Some(index)) => drop(entries.remove(index)),
                (Self::Remove, None) => return Err(invalid(format!("the group does not have {text}"))),
            }
        }
        Ok(())
    }
}

pub(super) fn describe((tag, group): (&u32, &InitiatorGroup)) -> Value {
    let names: Value = group.names.iter().map(|(text, _)| text.as_str()).collect();
    let netmasks: Value = group.netmasks.iter().map(|(text, _)| text.as_str()).collect();
    json!({ "tag": tag, "initiators": names, "netmasks": netmasks })
}

fn create(registry: &mut Registry, mut params: Params) -> Result {
    let (groups, tag) = (&mut registry.targets.iscsi.initiator_groups, params.required::<u32>("tag")?);
    if groups.contains_key(&tag) {
        return Err(group_exists("initiator", tag));
    }
    groups.insert(tag, InitiatorGroup::default().edited(params, Edit::Add)?);
    DONE
}

fn change(registry: &mut Registry, mut params: Params, edit: Edit) -> Result {
    let (iscsi, tag) = (&mut registry.targets.iscsi, params.required::<u32>("tag")?);
    let group = iscsi.initiator_groups.get_mut(&tag).ok_or_else(|| no_group("initiator", tag))?;
    *group = group.clone().edited(params, edit)?;
    iscsi.apply()
}

fn delete(registry: &mut Registry, mut params: Params) -> Result {
    let (iscsi, tag) = (&mut registry.targets.iscsi, params.required::<u32>("tag")?);
    params.finish()?;
    iscsi.initiator_groups.remove(&tag).ok_or_else(|| no_group("initiator", tag))?;
    iscsi.nodes.values_mut().for_each(|node| node.maps.retain(|(_, group)| *group != tag));
    iscsi.apply()
}

/// `ALL` is the older spelling (SPDK's lib/iscsi/init_grp.c).
fn is_any(text: &str) -> bool {
    text.eq_ignore_ascii_case("ANY") || text == "ALL"
}

/// Reads a name, which a leading `!` denies.
fn name(text: &str) -> Result<(Option<Iqn>, bool)> {
    let (bare, is_allowed) = text.strip_prefix('!').map_or((text, true), |rest| (rest, false));
    let name = (!is_any(bare)).then(|| Iqn::new(bare)).transpose();
    Ok((name.map_err(|error| invalid(format!("initiator {text:?}: {error}")))?, is_allowed))
}

fn netmask(text: &str) -> Result<Netmask> {
    if is_any(text) {
        return Ok(Netmask::Any);
    }
    let (address, bits) = text.split_once('/').map_or((text, None), |(address, bits)| (address, Some(bits)));
    let address = ip_address(address)?;
    let max = if address.is_ipv4() { 32 } else { 128 };
    let bits = bits.map_or(Ok(max), str::parse).ok().filter(|bits| (1..=max).contains(bits));
    let bits =
        bits.ok_or_else(|| invalid(format!("netmask {text:?} needs 1 to {max} bits; ANY matches all")))?;
    Ok(Netmask::Prefix(address, bits))
}
