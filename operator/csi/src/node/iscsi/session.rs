//! Sessions of open-iscsi: made and ended by iscsiadm, observed in sysfs
//! (`drivers/scsi/scsi_transport_iscsi.c`).
//!
//! An iface record gives them the initiator name of the attachment. The node's own name is not used, as
//! cloned machines share it.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::{fmt, fs};

use basalt_model::{Proof, VolumeId, attached_iqn, target_iqn};
use tonic::Status;

use super::{chap, host};
use crate::node::Result;
use crate::node::records::Record;
use crate::node::system::{attribute, cannot, names_in, reach, wait_for};

const SESSIONS: &str = "/sys/class/iscsi_session";
const CONNECTIONS: &str = "/sys/class/iscsi_connection";
/// Exit statuses of iscsiadm (`include/iscsi_err.h`).
const NO_SESSION: i32 = 2;
const EXISTS: i32 = 15;
const NO_RECORD: i32 = 21;

/// Settings of a session, whatever the node's `iscsid.conf` says.
const SETTINGS: [(&str, &str); 10] = [
    // A login after a reboot would come before the driver knows that the node is still attached.
    ("node.startup", "manual"),
    ("node.session.scan", "auto"),
    // With a data digest, Linux keeps pages of its cache stable while they are written
    // (`BLK_FEAT_STABLE_WRITES` in drivers/scsi/iscsi_tcp.c).
    ("node.conn[0].iscsi.HeaderDigest", "CRC32C"),
    ("node.conn[0].iscsi.DataDigest", "CRC32C"),
    // The driver retries the first login itself; iscsid retries later ones indefinitely.
    ("node.session.initial_login_retry_max", "1"),
    ("node.session.reopen_max", "0"),
    ("node.conn[0].timeo.login_timeout", "10"),
    // A silent path hands its requests back to the map after the sum of these three.
    ("node.conn[0].timeo.noop_out_interval", "2"),
    ("node.conn[0].timeo.noop_out_timeout", "5"),
    ("node.session.timeo.replacement_timeout", "5"),
];

/// A session, by its number.
pub(super) struct Session(String);

impl Session {
    pub(super) fn all(record: &Record) -> Result<Vec<Self>> {
        let (target, initiator) = (target(record), initiator(record));
        let names = names_in(Path::new(SESSIONS))?;
        let all = names.iter().filter_map(|name| Some(Self(name.strip_prefix("session")?.to_owned())));
        let is_ours = |session: &Self| {
            attribute(&session.folder(), "targetname") == target
                && attribute(&session.folder(), "initiatorname") == initiator
        };
        Ok(all.filter(is_ours).collect())
    }

    pub(super) fn is_at(&self, portal: SocketAddr) -> bool {
        self.portal() == Some(portal)
    }

    pub(super) fn is_logged_in(&self) -> bool {
        attribute(&self.folder(), "state") == "LOGGED_IN"
    }

    /// Returns true if its disk is a path of a map.
    pub(super) fn is_held(&self) -> bool {
        self.disk().is_some_and(|disk| names_in(&disk.join("holders")).is_ok_and(|maps| !maps.is_empty()))
    }

    /// Returns true if it is a working path that is no standby.
    pub(super) fn serves(&self) -> bool {
        let is_standby = |disk: PathBuf| attribute(&disk, "device/access_state").starts_with("standby");
        self.is_logged_in() && self.is_held() && !self.disk().is_some_and(is_standby)
    }

    /// Returns the sysfs folder of the disk at LUN 0, once the kernel has found it.
    pub(super) fn disk(&self) -> Option<PathBuf> {
        let child = |folder: PathBuf, fits: fn(&str) -> bool| {
            names_in(&folder).ok()?.into_iter().find(|name| fits(name)).map(|name| folder.join(name))
        };
        let target = child(self.folder().join("device"), |name| name.starts_with("target"))?;
        child(child(target, |name| name.ends_with(":0"))?.join("block"), |_| true)
    }

    /// Makes the disk read its size again.
    pub(super) fn rescan(&self) -> Result<()> {
        let Some(path) = self.disk().map(|disk| disk.join("device/rescan")) else { return Ok(()) };
        fs::write(&path, "1").map_err(cannot("write", &path))
    }

    pub(super) fn log_out(&self, record: &Record) -> Result<()> {
        let portal = self.portal();
        host::run("iscsiadm", &["--mode=session", "--sid", &self.0, "--logout"], &[NO_SESSION, NO_RECORD])?;
        wait_for(&format!("the end of {self}"), || Ok((!self.folder().exists()).then_some(())))?;
        portal.map_or(Ok(()), |portal| on_record(record, Some(portal), &["--op=delete"], &[NO_RECORD]))
    }

    fn portal(&self) -> Option<SocketAddr> {
        let folder = Path::new(CONNECTIONS).join(format!("connection{}:0", self.0));
        let (address, port) =
            (attribute(&folder, "persistent_address"), attribute(&folder, "persistent_port"));
        Some(SocketAddr::new(address.parse().ok()?, port.parse().ok()?))
    }

    fn folder(&self) -> PathBuf {
        Path::new(SESSIONS).join(format!("session{}", self.0))
    }
}

impl fmt::Display for Session {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "iSCSI session {}", self.0)?;
        self.portal().map_or(Ok(()), |portal| write!(f, " to {portal}"))
    }
}

pub(super) fn log_in(record: &Record, portal: SocketAddr) -> Result<()> {
    let refusal = |cause: &dyn fmt::Display| {
        Status::unavailable(format!(
            "cannot log in at {portal} ({cause}): check `kubectl get bv {}`, the network, and that iscsid runs on the node",
            record.volume
        ))
    };
    reach(portal).map_err(|error| refusal(&error))?;
    let steps = || {
        make_iface(record)?;
        on_record(record, Some(portal), &["--op=new"], &[])?;
        let (key, user) = (record.key_for(Proof::Chap), initiator(record));
        let settings = SETTINGS.into_iter().chain(chap::settings(key.map(|_| user.as_str())));
        let settings = settings.flat_map(|(name, value)| ["--name", name, "--value", value]);
        on_record(
            record,
            Some(portal),
            &["--op=update"].into_iter().chain(settings).collect::<Vec<_>>(),
            &[],
        )?;
        key.map_or(Ok(()), |key| chap::write_secret(&target(record), key))?;
        on_record(record, Some(portal), &["--login"], &[EXISTS])
    };
    steps().map_err(|error| refusal(&error.message()))
}

/// Deletes the volume's records in open-iscsi's database, also those of logins that failed.
pub(super) fn forget_all(record: &Record) -> Result<()> {
    on_record(record, None, &["--op=delete"], &[NO_RECORD])
}

/// Makes the iface record, which all volumes of this Node object share. It is never rewritten, as another
/// login may be reading it.
fn make_iface(record: &Record) -> Result<()> {
    static MAKING: std::sync::Mutex<()> = std::sync::Mutex::new(());
    let _lock = MAKING.lock();
    let (iface, initiator) = (iface(record), initiator(record));
    let on_iface = |more: &[&str]| {
        host::run("iscsiadm", &[&["--mode=iface", "--interface", &iface], more].concat(), &[])
    };
    if !on_iface(&[]).is_ok_and(|shown| shown.contains(&initiator)) {
        on_iface(&["--op=new"])?;
        on_iface(&["--op=update", "--name=iface.initiatorname", "--value", &initiator])?;
    }
    Ok(())
}

/// Runs iscsiadm on the volume's record for one portal, or on all of them.
fn on_record(record: &Record, portal: Option<SocketAddr>, action: &[&str], tolerated: &[i32]) -> Result<()> {
    let mut chosen = vec![format!("--targetname={}", target(record))];
    chosen.extend(
        portal
            .into_iter()
            .flat_map(|portal| [format!("--portal={portal}"), format!("--interface={}", iface(record))]),
    );
    let arguments =
        ["--mode=node"].into_iter().chain(chosen.iter().map(String::as_str)).chain(action.iter().copied());
    host::run("iscsiadm", &arguments.collect::<Vec<_>>(), tolerated).map(drop)
}

/// Returns the target's IQN. The namespace's UUID is the volume's id (docs/reference/volume-identity.md).
fn target(record: &Record) -> String {
    target_iqn(VolumeId(record.uuid))
}

fn initiator(record: &Record) -> String {
    attached_iqn(record.host_id.into_bytes())
}

fn iface(record: &Record) -> String {
    format!("basalt-{}", record.host_id)
}
