//! Quotas, and the space of namespaces.

use basalt_model::{Account, Bytes, NamespaceUse, Quotas};
use basalt_proto::api;

use crate::{WireError, at_most, name};

/// Encodes the quotas.
pub fn encode(quotas: &Quotas) -> api::Quotas {
    api::Quotas {
        default_bytes: quotas.default.map(|quota| quota.0),
        namespace_bytes: quotas.namespaces.iter().map(|(name, quota)| (name.to_string(), quota.0)).collect(),
    }
}

/// Decodes the quotas.
pub fn decode(quotas: &api::Quotas) -> Result<Quotas, WireError> {
    let entry = |(key, quota): (&String, &u64)| Ok((name("quotas.namespace_bytes", key)?, Bytes(*quota)));
    let namespaces = quotas.namespace_bytes.iter().map(entry).collect::<Result<_, WireError>>()?;
    Ok(Quotas { default: quotas.default_bytes.map(Bytes), namespaces })
}

/// Encodes the space of a namespace.
pub fn encode_use(space: &NamespaceUse) -> api::NamespaceUse {
    api::NamespaceUse {
        namespace: space.namespace.to_string(),
        quota_bytes: space.quota.map(|quota| quota.0),
        volume_bytes: space.volumes.0,
        snapshot_bytes: space.snapshots.0,
        stored_bytes: space.stored.0,
    }
}

/// Decodes the space of a namespace.
pub fn decode_use(space: &api::NamespaceUse) -> Result<NamespaceUse, WireError> {
    Ok(NamespaceUse {
        namespace: name("namespace", &space.namespace)?,
        quota: space.quota_bytes.map(Bytes),
        volumes: Bytes(space.volume_bytes),
        snapshots: Bytes(space.snapshot_bytes),
        stored: Bytes(space.stored_bytes),
    })
}

pub(crate) fn encode_account(account: &Account) -> api::SnapshotAccount {
    api::SnapshotAccount {
        namespace: account.namespace.to_string(),
        replicas: account.replicas.into(),
        data_bytes: account.data.map(|data| data.0),
    }
}

pub(crate) fn decode_account(account: &api::SnapshotAccount) -> Result<Account, WireError> {
    Ok(Account {
        namespace: name("account.namespace", &account.namespace)?,
        replicas: at_most("account.replicas", account.replicas, u8::MAX)?,
        data: account.data_bytes.map(Bytes),
    })
}

#[cfg(test)]
mod tests {
    use basalt_model::{NamespaceName, VolumeSpec};

    use super::*;
    use crate::volume::{decode_spec, encode_spec};

    #[test]
    fn quotas_round_trip_and_a_quota_of_zero_stays_one() {
        let namespace = NamespaceName::new("shop").unwrap();
        let quotas = Quotas { default: Some(Bytes(0)), namespaces: [(namespace.clone(), Bytes(5))].into() };
        assert_eq!(decode(&encode(&quotas)).unwrap(), quotas);
        let wrong = api::Quotas { default_bytes: None, namespace_bytes: [("a.b".to_owned(), 1)].into() };
        assert_eq!(decode(&wrong).unwrap_err().field(), "quotas.namespace_bytes");

        let [volumes, snapshots, stored] = [1, 2, 3].map(Bytes);
        let space = NamespaceUse { namespace, quota: Some(Bytes(0)), volumes, snapshots, stored };
        assert_eq!(decode_use(&encode_use(&space)).unwrap(), space);
        let account = Account { namespace: space.namespace, replicas: 3, data: Some(Bytes(4)) };
        assert_eq!(decode_account(&encode_account(&account)).unwrap(), account);
        let spec = VolumeSpec { namespace: Some(account.namespace), ..VolumeSpec::default() };
        assert_eq!(decode_spec(encode_spec(&spec)).unwrap(), spec);
    }
}
