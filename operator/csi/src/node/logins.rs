//! Logins: the key and the addresses by which targets recognise a connection of this node
//! (docs/internals/logins.md).
//!
//! The record has the login before anybody else does, and the host uses a key before the targets are told to
//! drop the one before it. Both steps can be repeated.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::{Duration, SystemTime};

use basalt_crds::Volume;
use basalt_crds::login::{NAT_ANNOTATION, SealedLogin};
use basalt_identity::sealing::seal;
use basalt_model::{Login, LoginKey, Proof};
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep};
use tonic::Status;

use super::records::Record;
use super::{Node, Result, connection, interfaces};

/// Longest wait for the target to confirm a login. Then staging fails, and kubelet tries again.
const CONFIRMATION_TIME_MAX: Duration = Duration::from_secs(30);

/// Login of a connection, as its record has it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct OwnLogin {
    pub(super) login: Login,
    rotated: SystemTime,
}

impl OwnLogin {
    /// Makes the login of a new connection.
    pub(super) async fn new(node: &Node, volume: &Volume, proof: Proof) -> Result<Self> {
        let keys = match proof {
            Proof::None => Vec::new(),
            // iscsid keeps a session's secret for its later logins, so that key is never replaced.
            Proof::Chap => vec![new_key()?],
            Proof::DhChap | Proof::Tls => vec![new_key()?, new_key()?],
        };
        let version = next_version(highest_known(node, volume));
        let login = Login { version, proof, keys, addresses: addresses(node, volume).await? };
        Ok(Self { login, rotated: SystemTime::now() })
    }

    /// Returns true if the key is old enough to be replaced. A clock that went back makes it so.
    pub(super) fn is_due(&self, node: &Node) -> bool {
        let is_older = |interval| self.rotated.elapsed().ok().is_none_or(|age| age >= interval);
        self.login.keys.len() > 1 && node.rotation_interval.is_some_and(is_older)
    }

    /// Returns the login for the present time and addresses. The key changes only to one that is confirmed,
    /// and only if the host `takes_key` now. An address stays until then, so that an interface may go down
    /// and up without the control plane.
    pub(super) async fn renewed(&self, node: &Node, volume: &Volume, takes_key: bool) -> Result<Self> {
        let mut next = self.clone();
        next.login.addresses = addresses(node, volume).await?;
        if takes_key && self.is_due(node) && self.is_confirmed(node, volume) {
            next.login.keys = self.login.keys.last().copied().into_iter().chain([new_key()?]).collect();
            next.rotated = SystemTime::now();
        } else if let (Some(now), Some(before)) = (&mut next.login.addresses, &self.login.addresses)
            && now.union(before).count() <= Login::ADDRESSES_MAX
        {
            now.extend(before);
        }
        // A higher version is that of another connection, from a backup of Kubernetes.
        let known = highest_known(node, volume);
        if next != *self || known > self.login.version {
            next.login.version = next_version(known.max(self.login.version));
        }
        Ok(next)
    }

    fn is_confirmed(&self, node: &Node, volume: &Volume) -> bool {
        confirmed(node, volume).map(i64::unsigned_abs) == Some(self.login.version)
    }
}

/// Returns a version above `highest`, and by the clock above those of earlier attachments.
fn next_version(highest: u64) -> u64 {
    let now_ms = SystemTime::UNIX_EPOCH.elapsed().map_or(0, |time| time.as_millis());
    u64::try_from(now_ms).unwrap_or(0).max(highest + 1)
}

fn highest_known(node: &Node, volume: &Volume) -> u64 {
    let announced = volume.spec.logins.get(&node.name).and_then(|entry| entry.version);
    announced.max(confirmed(node, volume)).map_or(0, i64::unsigned_abs)
}

/// Returns the version of this node's login that the target has confirmed.
fn confirmed(node: &Node, volume: &Volume) -> Option<i64> {
    volume.status.as_ref()?.attachments.iter().find(|entry| entry.node == node.name)?.login
}

/// Returns the operator's key, if the cluster takes logins.
pub(super) fn sealing_key(volume: &Volume) -> Option<&String> {
    volume.status.as_ref()?.sealing_key.as_ref()
}

/// Writes the record's login into the `Volume`, unless it is there.
pub(super) async fn announce(node: &Node, record: &Record, volume: &Volume) -> Result<()> {
    let (Some(OwnLogin { login, .. }), Some(key)) = (&record.login, sealing_key(volume)) else {
        return Ok(());
    };
    let version = Some(login.version.cast_signed());
    let is_there = |entry: &SealedLogin| entry.version == version && entry.sealing_key == *key;
    if volume.spec.logins.get(&node.name).is_some_and(is_there) {
        return Ok(());
    }
    let sealed = serde_json::to_vec(&(&record.host_nqn, login)).ok().and_then(|content| seal(key, &content));
    let sealed = sealed.ok_or_else(|| Status::internal("status.sealingKey of the Volume is not a key"))?;
    let entry = SealedLogin { version, sealing_key: key.clone(), sealed };
    node.apiserver.set_login(volume, &entry).await
}

/// Announces the record's login, and waits until the target has it. Returns the volume as read then.
pub(super) async fn establish(node: &Node, record: &Record, mut volume: Volume) -> Result<Volume> {
    let (name, began) = (&record.volume, Instant::now());
    while record.login.as_ref().is_some_and(|own| !own.is_confirmed(node, &volume)) {
        if began.elapsed() >= CONFIRMATION_TIME_MAX {
            return Err(Status::unavailable(format!(
                "the target of Volume {name} has not confirmed this node's login: check that basalt-operator and the \
                 control plane run, and see `kubectl describe bv {name}`"
            )));
        }
        announce(node, record, &volume).await?;
        sleep(Duration::from_millis(50) + began.elapsed() / 10).await;
        volume = connection::admitted(node, record).await?;
    }
    Ok(volume)
}

/// Returns the addresses from which this node may reach the volume; `None` for any.
async fn addresses(node: &Node, volume: &Volume) -> Result<Option<BTreeSet<IpAddr>>> {
    let annotations = node.apiserver.node().await?.annotations.unwrap_or_default();
    let Some(translated) = parse_nat(annotations.get(NAT_ANNOTATION).map_or("", String::as_str))? else {
        return Ok(None);
    };
    let paths = volume.status.iter().flat_map(|status| [&status.paths, &status.rdma_paths, &status.portals]);
    let targets: BTreeSet<_> = paths.flatten().flat_map(|path| path.address.parse()).collect();
    let routed = targets.into_iter().filter_map(interfaces::source_for);
    let all = routed.chain(translated).chain(interfaces::own()?).take(Login::ADDRESSES_MAX);
    Ok(Some(all.map(|address| address.to_canonical()).collect()))
}

fn parse_nat(text: &str) -> Result<Option<Vec<IpAddr>>> {
    if text.trim() == "*" {
        return Ok(None);
    }
    let words = text.split([',', ' ']).filter(|word| !word.is_empty());
    words.map(str::parse).collect::<Result<_, _>>().map(Some).map_err(|_| {
        Status::failed_precondition(format!(
            "the Node's annotation {NAT_ANNOTATION} must be IP addresses with commas between them, or *; not {text:?}"
        ))
    })
}

fn new_key() -> Result<LoginKey> {
    let mut key = LoginKey([0; 16]);
    getrandom::fill(&mut key.0)
        .map_err(|error| Status::internal(format!("cannot make a random key: {error}")))?;
    Ok(key)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_annotation_lists_addresses_or_allows_all() {
        let count =
            |text| parse_nat(text).map(|list| list.map(|list| list.len())).map_err(|error| error.code());
        assert_eq!(["", "192.0.2.1, 2001:db8::1", " * "].map(count), [Ok(Some(0)), Ok(Some(2)), Ok(None)]);
        assert_eq!(count("192.0.2.0/24"), Err(tonic::Code::FailedPrecondition));
    }
}
