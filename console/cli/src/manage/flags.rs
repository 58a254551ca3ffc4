//! Command line of `apply`, `create`, `change` and `delete`, and its translation into requests.

use std::path::PathBuf;

use anyhow::{Context as _, bail, ensure};
use basalt_model::RunningTime;
use clap::{Args, Subcommand};
use serde_json::{Value, json};

use super::disks::{add_disks, has_disk};
use super::manifest::{self, merge, merge_with_zone, present};
use super::setting_flags::SettingFlags;
use super::{Edit, Kind, Options, Request, files};
use crate::access::{ALLOW_HELP, Admission};

/// Values of `--transport`.
pub(crate) const TRANSPORTS: [&str; 6] = ["tcp", "rdma", "iscsi", "vhost", "vhost-scsi", "vfio-user"];

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Without Kubernetes: create or change the StorageNodes, Volumes and Snapshots of manifests
    Apply {
        /// Files or folders with YAML or JSON; - is standard input. A field that is left out keeps its value
        #[arg(short = 'f', long, value_name = "PATH", required = true, num_args = 1..)]
        filename: Vec<PathBuf>,
        /// Read subfolders too
        #[arg(short = 'R', long)]
        recursive: bool,
        /// Allow the removal of pools, disks and replicas
        #[arg(long)]
        allow_removal: bool,
        #[command(flatten)]
        trash: TrashFlag,
        #[command(flatten)]
        options: Options,
    },
    /// Without Kubernetes: create a node, volume or snapshot
    #[command(subcommand)]
    Create(Create),
    /// Without Kubernetes: change a node or volume
    #[command(subcommand)]
    Change(Change),
    /// Without Kubernetes: delete a node, volume or snapshot
    #[command(subcommand)]
    Delete(Delete),
}

#[derive(Debug, Subcommand)]
pub(crate) enum Create {
    /// Register a storage node. Its daemon takes the disks that are named, if they are blank
    Node(NodeFlags),
    /// Create a volume
    Volume {
        #[command(flatten)]
        flags: VolumeFlags,
        /// Take space on the first write, instead of reserving all of it
        #[arg(long)]
        thin: bool,
        /// Begin with the content of this snapshot
        #[arg(long, value_name = "SNAPSHOT")]
        from_snapshot: Option<String>,
        /// Bring the deleted or released volume with this id back
        #[arg(long, value_name = "ID", conflicts_with = "from_snapshot")]
        adopt: Option<String>,
    },
    /// Take a snapshot of a volume
    Snapshot {
        /// Name of the snapshot
        name: String,
        /// The volume
        #[arg(long)]
        volume: String,
        /// Bring the deleted snapshot with this id back
        #[arg(long, value_name = "ID")]
        adopt: Option<String>,
        #[command(flatten)]
        options: Options,
    },
}

#[derive(Debug, Subcommand)]
pub(crate) enum Change {
    /// Change a node's pools, disks or settings
    Node {
        #[command(flatten)]
        flags: NodeFlags,
        /// Take a disk out of its pool; with --disk, replace it
        #[arg(long, value_name = "DISK")]
        remove_disk: Vec<String>,
        /// Remove an empty pool
        #[arg(long, value_name = "POOL")]
        remove_pool: Vec<String>,
        #[command(flatten)]
        trash: TrashFlag,
    },
    /// Grow a volume, or change its replicas or hosts
    Volume {
        #[command(flatten)]
        flags: VolumeFlags,
        /// Take a host's access away
        #[arg(long, value_name = "HOST")]
        deny_host: Vec<String>,
    },
}

#[derive(Debug, Subcommand)]
pub(crate) enum Delete {
    /// Remove a node that holds no data
    Node {
        #[command(flatten)]
        flags: DeleteFlags,
        #[command(flatten)]
        trash: TrashFlag,
    },
    /// Move a volume to the trash; with the reclaim policy Retain, release it
    Volume {
        #[command(flatten)]
        flags: DeleteFlags,
        /// Time in the trash, for example 7d; 0 erases the data at once [default: the cluster's]
        #[arg(long, value_name = "TIME")]
        retention: Option<RunningTime>,
    },
    /// Move a snapshot to the trash
    Snapshot(DeleteFlags),
}

#[derive(Debug, Args)]
pub(crate) struct NodeFlags {
    /// Name of the node, as its daemon has it
    name: String,
    /// IP address at which hosts and other nodes reach it
    #[arg(long, value_name = "IP")]
    address: Option<String>,
    /// Add a disk, by a name that survives a reboot; repeat it for more
    #[arg(long)]
    disk: Vec<String>,
    /// Pool of these disks [default: that of --remove-disk, or else a new pool for each]
    #[arg(long, requires = "disk")]
    pool: Option<String>,
    /// Failure domain of all its pools; replicas are spread over zones
    #[arg(long)]
    zone: Option<String>,
    /// Number of cores for I/O, or a list such as 0,2-5; takes effect when the daemon starts
    #[arg(long)]
    cores: Option<String>,
    /// Place no new replicas on it
    #[arg(long, value_name = "BOOL")]
    unschedulable: Option<bool>,
    /// Other fields of a StorageNode's spec, as YAML or JSON
    #[arg(long, value_name = "FIELDS", value_parser = manifest::fields)]
    spec: Option<Value>,
    #[command(flatten)]
    options: Options,
}

#[derive(Debug, Args)]
pub(crate) struct VolumeFlags {
    /// Name of the volume
    name: String,
    /// Size, for example 10Gi; a volume never shrinks
    #[arg(long)]
    size: Option<String>,
    /// Number of replicas, from 1 to 3; a new volume has 3, or as many as there are storage nodes
    #[arg(long, value_name = "COUNT")]
    replicas: Option<u8>,
    #[arg(long, value_name = "HOST", help = ALLOW_HELP)]
    allow_host: Vec<Admission>,
    /// Refuse writes
    #[arg(long, value_name = "BOOL")]
    read_only: Option<bool>,
    #[command(flatten)]
    settings: SettingFlags,
    /// Way to reach it besides NVMe over Fabrics
    #[arg(long, value_parser = TRANSPORTS)]
    transport: Option<String>,
    /// Other fields of a Volume's spec, as YAML or JSON
    #[arg(long, value_name = "FIELDS", value_parser = manifest::fields)]
    spec: Option<Value>,
    #[command(flatten)]
    options: Options,
}

#[derive(Debug, Args)]
pub(crate) struct DeleteFlags {
    /// Its name
    name: String,
    /// Succeed if it does not exist
    #[arg(long)]
    ignore_not_found: bool,
    #[command(flatten)]
    options: Options,
}

#[derive(Debug, Args)]
pub(crate) struct TrashFlag {
    /// Give up the deleted volumes and snapshots in the pools that are removed
    #[arg(long)]
    discard_trash: bool,
}

/// Meaning of a command.
pub(super) enum Wish {
    Put(Vec<Request>),
    Delete(Deletion),
}

/// Wish to delete one object.
pub(super) struct Deletion {
    pub(super) kind: Kind,
    pub(super) name: String,
    pub(super) ignore_not_found: bool,
    pub(super) retention: Option<RunningTime>,
}

impl Command {
    /// Returns true if pools may be removed with their trash.
    pub(super) fn discards_trash(&self) -> bool {
        match self {
            Self::Apply { trash, .. }
            | Self::Change(Change::Node { trash, .. })
            | Self::Delete(Delete::Node { trash, .. }) => trash.discard_trash,
            _ => false,
        }
    }

    /// Returns the hosts that the command's volume gains, and those that it loses.
    pub(super) fn hosts(&self) -> (Vec<Admission>, Vec<String>) {
        match self {
            Self::Create(Create::Volume { flags, .. }) => (flags.allow_host.clone(), Vec::new()),
            Self::Change(Change::Volume { flags, deny_host }) => {
                (flags.allow_host.clone(), deny_host.clone())
            }
            _ => Default::default(),
        }
    }

    pub(super) fn into_wish(self) -> anyhow::Result<(Wish, Options)> {
        Ok(match self {
            Self::Apply { filename, recursive, allow_removal, options, .. } => {
                (Wish::Put(files::read(&filename, recursive, allow_removal)?), options)
            }
            Self::Create(Create::Node(flags)) => flags.into_wish(false, Vec::new(), Vec::new()),
            Self::Change(Change::Node { flags, remove_disk, remove_pool, .. }) => {
                flags.into_wish(true, remove_disk, remove_pool)
            }
            Self::Create(Create::Volume { flags, thin, from_snapshot, adopt }) => {
                let source = from_snapshot.map(|snapshot| json!({ "snapshot": snapshot }));
                let fixed = json!({ "thin": thin.then_some(true), "source": source, "volumeId": adopt });
                flags.into_wish(false, present(fixed))
            }
            Self::Change(Change::Volume { flags, .. }) => flags.into_wish(true, json!({})),
            Self::Create(Create::Snapshot { name, volume, adopt, options }) => {
                let edit = Box::new(move |spec: &mut Value| {
                    merge(spec, &json!({ "volume": volume, "snapshotId": adopt }));
                    Ok(())
                });
                (put(Kind::Snapshot, name, false, edit), options)
            }
            Self::Delete(Delete::Node { flags, .. }) => flags.into_wish(Kind::Node, None),
            Self::Delete(Delete::Volume { flags, retention }) => flags.into_wish(Kind::Volume, retention),
            Self::Delete(Delete::Snapshot(flags)) => flags.into_wish(Kind::Snapshot, None),
        })
    }
}

/// Returns the wish of a command for one object. Its flags name each removal, so none needs a permission.
fn put(kind: Kind, name: String, exists: bool, edit: Edit) -> Wish {
    Wish::Put(vec![Request { kind, name, exists: Some(exists), allows_removal: true, edit }])
}

impl NodeFlags {
    fn into_wish(self, exists: bool, old_disks: Vec<String>, old_pools: Vec<String>) -> (Wish, Options) {
        let Self { name, address, disk, pool, zone, cores, unschedulable, spec: fields, options } = self;
        let cores = cores.map(|text| text.parse::<u32>().map_or_else(|_| json!(text), |count| json!(count)));
        let flags = present(json!({ "address": address, "cores": cores, "unschedulable": unschedulable }));
        let edit = Box::new(move |spec: &mut Value| {
            let mut pools = list(&spec["pools"]);
            let pool = match &pool {
                None if !disk.is_empty() => pool_of_all(&pools, &old_disks)?,
                named => named.clone(),
            };
            remove(&mut pools, &old_disks, &old_pools)?;
            add_disks(&mut pools, pool.as_deref(), &disk);
            if let Some(empty) = pools.iter().find(|pool| list(&pool["disks"]).is_empty()) {
                bail!("pool {} would have no disk: use --remove-pool", empty["name"]);
            }
            spec["pools"] = pools.into();
            // A list of pools replaces the present one, and so would remove pools that no flag names.
            if let Some(fields) = &fields {
                let asked = fields.get("pools").map(list);
                let is_kept = |pool: &Value| asked.as_ref().is_none_or(|asked| covers(asked, pool));
                ensure!(
                    list(&spec["pools"]).iter().all(is_kept),
                    "--spec leaves out a pool or disk: list it, or use --remove-pool or --remove-disk"
                );
                merge(spec, fields);
            }
            merge_with_zone(spec, &flags, zone.as_ref().map(|zone| json!(zone)).as_ref());
            Ok(())
        });
        (put(Kind::Node, name, exists, edit), options)
    }
}

/// Returns true if `asked` has the pool, and leaves none of its disks out.
fn covers(asked: &[Value], pool: &Value) -> bool {
    let has_disks = |disks: Vec<Value>| list(&pool["disks"]).iter().all(|disk| disks.contains(disk));
    asked.iter().any(|one| one["name"] == pool["name"] && one.get("disks").map(list).is_none_or(has_disks))
}

fn remove(pools: &mut Vec<Value>, disks: &[String], names: &[String]) -> anyhow::Result<()> {
    for disk in disks {
        let holder = pools.iter_mut().find(|pool| list(&pool["disks"]).contains(&json!(disk)));
        let holder = holder.with_context(|| {
            format!("it has no disk {disk}; `kubectl basalt nodes -o json` lists its disks")
        })?;
        holder["disks"] = list(&holder["disks"]).into_iter().filter(|one| one != disk).collect();
    }
    for name in names {
        let index = pools.iter().position(|pool| pool["name"] == *name);
        pools.remove(
            index.with_context(|| format!("it has no pool {name}; `kubectl basalt nodes` lists them"))?,
        );
    }
    Ok(())
}

/// Returns the pool of the disks that are replaced, if there are any.
fn pool_of_all(pools: &[Value], disks: &[String]) -> anyhow::Result<Option<String>> {
    let mut holders = pools.iter().filter(|pool| disks.iter().any(|disk| has_disk(pool, disk)));
    let first = holders.next().and_then(|pool| pool["name"].as_str());
    ensure!(holders.next().is_none(), "the disks to remove are in several pools: replace one at a time");
    Ok(first.map(str::to_owned))
}

impl VolumeFlags {
    fn into_wish(self, exists: bool, fixed: Value) -> (Wish, Options) {
        let Self { name, size, replicas, read_only, settings, transport, spec: fields, options, .. } = self;
        let flags =
            json!({ "size": size, "replicas": replicas, "readOnly": read_only, "transport": transport });
        let flags = present(flags);
        let edit = Box::new(move |spec: &mut Value| {
            fields.iter().chain([&fixed, &flags]).chain(&settings.0).for_each(|patch| merge(spec, patch));
            Ok(())
        });
        (put(Kind::Volume, name, exists, edit), options)
    }
}

impl DeleteFlags {
    fn into_wish(self, kind: Kind, retention: Option<RunningTime>) -> (Wish, Options) {
        let Self { name, ignore_not_found, options } = self;
        (Wish::Delete(Deletion { kind, name, ignore_not_found, retention }), options)
    }
}

pub(super) fn list(value: &Value) -> Vec<Value> {
    value.as_array().cloned().unwrap_or_default()
}
