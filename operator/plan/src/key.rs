//! Keys of requests: a retry has the same one, also from the next release; another content never has.
//!
//! A key ends with a digest over this text, whose two lines are JSON:
//!
//! ```text
//! [encoding, verb, owner, generation, seen, accepted]
//! [name, ...]                                             the arguments of the verb
//! ```
//!
//! Arguments have the form in which commands stand in the replicated log
//! (docs/internals/control-plane-format.md): a field of theirs keeps its name and place permanently, and a
//! new one is left out while it has its default.

use basalt_model::{Mutation, RequestId};
use sha2::{Digest, Sha256};

use crate::object::Facts;

/// The encoding above. Encoding 1 was Rust's debug output; requests that have such keys are harmless when
/// they are repeated under a new one (`tests/integration/repeated.rs`).
const ENCODING: u8 = 2;

/// Key of a mutation. `seen` is the revision of what it changes, 0 where it creates: an intent that was
/// carried out and then undone by somebody else is a new intent. So is one that was accepted and yet is still
/// to be done, because the control plane remembers the key from before the object was restored from a backup.
pub(crate) fn of(facts: &Facts<'_>, seen: u64, mutation: &Mutation) -> RequestId {
    let Facts { owner, generation, accepted, .. } = facts;
    let verb = mutation.verb();
    let text = serde_json::to_string(&(ENCODING, verb, owner, generation, seen, accepted))
        .and_then(|head| Ok(format!("{head}\n{}", arguments(mutation)?)))
        .unwrap_or_else(|error| unreachable!("every key of a map is a string, as JSON needs it: {error}"));
    let digest = hex::encode(&Sha256::digest(text)[..16]);
    RequestId::new(format!("operator.{verb}.{generation}.{digest}")).unwrap_or_else(|error| {
        unreachable!("a verb, a number and hex digits are visible ASCII and short: {error}")
    })
}

/// Arguments in a fixed order, without the UID, which the first line has.
fn arguments(mutation: &Mutation) -> serde_json::Result<String> {
    match mutation {
        Mutation::PutNode { name, spec, .. } => serde_json::to_string(&(name, spec)),
        Mutation::DeleteNode { name, .. } => serde_json::to_string(&(name,)),
        Mutation::CreateVolume { name, spec, adopt, .. } => serde_json::to_string(&(name, spec, adopt)),
        Mutation::UpdateVolume { name, change, .. } => serde_json::to_string(&(name, change)),
        // Keys are logged, and a weak password could be guessed from its digest.
        Mutation::SetAttachments { name, change, .. } => serde_json::to_string(&(name, change.redacted())),
        Mutation::DeleteVolume { name, retention: Some(retention), .. } => {
            serde_json::to_string(&(name, retention))
        }
        Mutation::DeleteVolume { name, retention: None, .. } | Mutation::ReleaseVolume { name, .. } => {
            serde_json::to_string(&(name,))
        }
        Mutation::CreateSnapshot { name, volume, adopt, .. } => serde_json::to_string(&(name, volume, adopt)),
        Mutation::DeleteSnapshot { name, .. } | Mutation::ReleaseSnapshot { name, .. } => {
            serde_json::to_string(&(name,))
        }
        Mutation::SetClaimRecord { name, record, .. } => serde_json::to_string(&(name, record)),
        // The operator asks for nothing else.
        other => serde_json::to_string(other),
    }
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, BTreeSet};

    use basalt_model::{
        AllocationUnit, AllowedHosts, Bytes, Cores, DiskPath, HostNqn, Listener, NodeSpec, ObjectUid,
        OverProvisioning, PoolLayout, PoolName, PoolSpec, ReclaimPolicy, Selector, Transport, VolumeChange,
        VolumeSpec,
    };

    use super::*;

    fn key(owner: &str, generation: i64, seen: u64, mutation: &Mutation) -> String {
        let owner = ObjectUid::new(owner).unwrap();
        let facts = Facts {
            name: "",
            owner,
            generation,
            created: None,
            deleted: None,
            has_finalizer: true,
            accepted: 0,
        };
        of(&facts, seen, mutation).to_string()
    }

    fn delete(name: &str) -> Mutation {
        Mutation::DeleteVolume { name: name.parse().unwrap(), uid: None, retention: None }
    }

    fn node_spec() -> NodeSpec {
        let address = "192.0.2.7:4420".parse().unwrap();
        let pool = PoolSpec {
            disks: vec![DiskPath::new("/dev/x").unwrap()],
            labels: BTreeMap::from([("tier".to_owned(), "nvme".to_owned())]),
            over_provisioning: OverProvisioning(200),
            layout: PoolLayout::Striped,
            allocation_unit: AllocationUnit(64 << 10),
            driver: Default::default(),
            cache: None,
        };
        NodeSpec {
            address: "192.0.2.7".parse().unwrap(),
            listeners: vec![Listener { transport: Transport::Tcp, bind: address, advertise: address }],
            pools: BTreeMap::from([(PoolName::new("fast").unwrap(), pool)]),
            cores: Cores::List(vec![0, 2]),
            unschedulable: true,
            unsafe_no_iommu: false,
        }
    }

    fn hosts() -> AllowedHosts {
        AllowedHosts(BTreeSet::from([HostNqn::new("nqn.2024-01.com.example:a").unwrap()]))
    }

    fn volume_spec() -> VolumeSpec {
        VolumeSpec {
            size: Bytes(1 << 30),
            replicas: 1,
            replica_policy: basalt_model::ReplicaPolicy::default(),
            thin: true,
            read_only: true,
            allowed_hosts: hosts(),
            selector: Selector {
                node: Some("n".parse().unwrap()),
                pool: None,
                preferred: None,
                labels: BTreeMap::from([("tier".to_owned(), "nvme".to_owned())]),
            },
            reclaim: ReclaimPolicy::Retain,
            source: Some("s".parse().unwrap()),
            ..VolumeSpec::default()
        }
    }

    /// One request of each verb, with every field of feature level 6.
    fn requests() -> [Mutation; 9] {
        let change = VolumeChange {
            allowed_hosts: Some(hosts()),
            reclaim: Some(ReclaimPolicy::Delete),
            size: Some(Bytes(2 << 30)),
            read_only: Some(false),
            ..VolumeChange::default()
        };
        let adopt = Some("00000000-0000-4000-8000-000000000007".parse().unwrap());
        let (volume, snapshot) = (|| "v".parse().unwrap(), || "s".parse().unwrap());
        [
            Mutation::PutNode { name: "n".parse().unwrap(), uid: None, spec: node_spec() },
            Mutation::DeleteNode { name: "n".parse().unwrap(), uid: None },
            Mutation::CreateVolume { name: volume(), uid: None, spec: volume_spec(), adopt },
            Mutation::UpdateVolume { name: volume(), uid: None, change },
            delete("v"),
            Mutation::ReleaseVolume { name: volume(), uid: None },
            Mutation::CreateSnapshot { name: snapshot(), uid: None, volume: volume(), adopt },
            Mutation::DeleteSnapshot { name: snapshot(), uid: None },
            Mutation::ReleaseSnapshot { name: snapshot(), uid: None },
        ]
    }

    /// Keys never change: the next release must repeat a request of this one under the same key. A field that
    /// is added to a specification is left out of its JSON while it has its default.
    #[test]
    fn keys_stay_what_they_are() {
        let keys = requests().map(|mutation| key("5c0c1a5e-uid", 3, 17, &mutation));
        assert_eq!(
            keys,
            [
                "operator.put_node.3.db2208a8e20656667df1ee765dce7329",
                "operator.delete_node.3.1889c221f74e1fd4806a0d7f4cd5350c",
                "operator.create_volume.3.f812e2690ef7dc2db931e4916d2de40c",
                "operator.update_volume.3.d8ada3f6ff4ec62736f8fa34022eb106",
                "operator.delete_volume.3.d92901b56ad75977aec451dbed1f4b62",
                "operator.release_volume.3.9c09018f37ae6699f43878f2ee527795",
                "operator.create_snapshot.3.525c5b3c1dabd5ab30630ae8085a929c",
                "operator.delete_snapshot.3.ea6cff30af1b327cc453e7689f2fc0ab",
                "operator.release_snapshot.3.0fc69590f1311786be4acd99f3743e54",
            ]
        );
    }

    #[test]
    fn a_key_follows_from_all_that_is_asked_and_from_nothing_else() {
        let first = key("u", 1, 2, &delete("a"));
        assert_eq!(first, key("u", 1, 2, &delete("a")));
        for other in [
            key("v", 1, 2, &delete("a")),
            key("u", 2, 2, &delete("a")),
            key("u", 1, 3, &delete("a")),
            key("u", 1, 2, &delete("b")),
        ] {
            assert_ne!(first, other);
        }
    }

    #[test]
    fn the_longest_key_is_a_valid_one() {
        let long = key(&"u".repeat(128), i64::MIN, u64::MAX, &delete(&"a".repeat(253)));
        assert!(long.len() <= RequestId::MAX_LENGTH);
    }
}
