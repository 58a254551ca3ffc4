//! Linux's iSCSI initiator under dm-multipath, driven through the node's open-iscsi and multipath-tools.
//!
//! Each storage node is one session with one disk. A multipath map joins the disks, also a single one: it
//! holds I/O while no path serves, and keeps the device when the volume gets replicas or its portal moves.

mod chap;
mod host;
mod multipath;
mod session;

use std::collections::BTreeMap;
use std::net::SocketAddr;

use basalt_crds::Volume;
use basalt_crds::volume::AnaState;
use tonic::Status;

pub(super) use self::host::why_unusable;
use self::multipath::Map;
use self::session::Session;
use super::Result;
use super::connection::Health;
use super::records::Record;
use super::system::{wait_for, warn};

/// Portals of a volume by storage node. The key begins with false for the node that serves, so it comes
/// first.
type Portals<'a> = BTreeMap<(bool, &'a str), Vec<SocketAddr>>;

pub(super) fn health(record: &Record) -> Result<Health> {
    let Some(map) = Map::find(record)?.filter(|_| !record.ending) else { return Ok(Health::Lost) };
    let serves = Session::all(record)?.iter().any(Session::serves);
    Ok(if serves { Health::Connected(map.device()) } else { Health::Reconnecting(map.device()) })
}

/// Logs in and waits for the map. One working path is enough.
pub(super) fn attach(record: &Record, volume: &Volume) -> Result<()> {
    let portals = portals(record, volume)?;
    if Map::find(record)?.is_none() {
        multipath::admit(record)?;
    }
    let connected = connect(record, &portals);
    if Map::find(record)?.is_none() {
        connected?;
    }
    multipath::check_queueing(record)
}

/// Logs in to the nodes that have no session, then ends the sessions whose portal is gone.
pub(super) fn set_paths(record: &Record, volume: &Volume) -> Result<()> {
    connect(record, &portals(record, volume)?)
}

/// Rescans the disks for their size, and grows the map.
pub(super) fn refresh_size(record: &Record) -> Result<()> {
    let Some(map) = Map::find(record)? else { return Ok(()) };
    let sessions = Session::all(record)?;
    if let Some(down) = sessions.iter().find(|session| !session.is_logged_in()) {
        return Err(Status::unavailable(format!(
            "a multipath map grows only with all its paths, and {down} is down: check `kubectl get bv {}`",
            record.volume
        )));
    }
    // A standby learns of a growth a moment after the target.
    wait_for("all paths to have one size", || map.grow(&sessions))
}

/// Fails the requests that wait, removes the map and logs out. Without a path that serves, the logout comes
/// first. Fails while the map is open.
///
/// A later session would join that map and carry its old writes, so the connection counts as present until
/// the map is gone.
pub(super) fn detach(record: &Record) -> Result<()> {
    if let Some(map) = Map::find(record)? {
        warn("ending the wait for paths", map.stop_queueing());
    }
    let sessions = Session::all(record)?;
    // udev may be probing the map. A read that loses its path to a logout waits longer than `remove` does.
    if sessions.iter().any(Session::serves) {
        multipath::remove_if_closed(record)?;
    }
    sessions.iter().try_for_each(|session| session.log_out(record))?;
    multipath::remove(record)?;
    session::forget_all(record)
}

/// Connects one session per storage node, and never two: Linux retries a failed write on another path, while
/// the first attempt may still be running on the same node.
fn connect(record: &Record, portals: &Portals<'_>) -> Result<()> {
    let mut outcome = Ok(());
    for addresses in portals.values() {
        let joined = session_at(record, addresses).and_then(|session| multipath::join(record, &session));
        outcome = outcome.and(joined);
    }
    let is_wanted = |session: &Session| portals.values().flatten().any(|portal| session.is_at(*portal));
    let (wanted, stale): (Vec<_>, Vec<_>) = Session::all(record)?.into_iter().partition(is_wanted);
    if !stale.is_empty() && !wanted.iter().any(|session| session.is_logged_in() && session.is_held()) {
        return outcome.and(Err(Status::unavailable("the old paths stay until a new one works")));
    }
    stale.iter().try_for_each(|session| session.log_out(record)).and(outcome)
}

/// Returns the session at one of a node's portals. Without one, logs in at the first that answers.
fn session_at(record: &Record, portals: &[SocketAddr]) -> Result<Session> {
    let mut failure = Status::unavailable("a new iSCSI session has ended at once: see the log of iscsid");
    let mut untried = portals.iter();
    loop {
        let mut sessions = Session::all(record)?.into_iter();
        if let Some(session) = sessions.find(|session| portals.iter().any(|portal| session.is_at(*portal))) {
            return Ok(session);
        }
        let Some(portal) = untried.next() else { return Err(failure) };
        failure = session::log_in(record, *portal).err().unwrap_or(failure);
    }
}

fn portals<'a>(record: &Record, volume: &'a Volume) -> Result<Portals<'a>> {
    let mut portals = Portals::new();
    for path in volume.status.iter().flat_map(|status| &status.portals) {
        let (Ok(ip), Ok(port)) = (path.address.parse(), path.port.try_into()) else { continue };
        let node = (path.ana_state != AnaState::Optimized, path.node.as_str());
        portals.entry(node).or_default().push(SocketAddr::new(ip, port));
    }
    if portals.is_empty() {
        let name = &record.volume;
        return Err(Status::unavailable(format!(
            "Volume {name} has no iSCSI portal now: it needs spec.transport: iscsi, and its StorageNodes a listener with that transport; \
             see `kubectl describe bv {name}`"
        )));
    }
    Ok(portals)
}
