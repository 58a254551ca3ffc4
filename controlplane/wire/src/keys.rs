//! Keys of encrypted volumes.

use basalt_model::{
    DataKey, Key, KeyChange, KeyCheck, KeyId, KeyStage, KeyUser, KeyView, Revision, Timestamp, WrappedKey,
};
use basalt_proto::api::{self, change_key_request::Change, supplied_key::Outcome};
use basalt_proto::node;

use crate::enums::WireEnum;
use crate::{WireError, required, uuid};

/// Data key that the key service has, or the reason why it failed.
pub type Supplied = (KeyId, Result<DataKey, String>);

/// Encodes a key with its family.
pub fn encode(view: &KeyView) -> api::Key {
    let user = |user: &KeyUser| api::KeyUser {
        id: user.id.to_string(),
        name: user.name.clone(),
        snapshot: user.is_snapshot,
        deleted: user.is_deleted,
        has_newest_wrap: user.has_newest_wrap,
    };
    api::Key {
        id: view.id.to_string(),
        stage: view.key.stage.encode().into(),
        wrapped: view.key.wrapped.as_ref().map(encode_wrapped),
        wrapped_revision: view.key.wrapped_at.0,
        imported_check: view.key.imported.map(|check| check.0.to_vec()),
        created_at_ms: view.key.created_at.0,
        family: view.family.iter().map(user).collect(),
        missing: view.is_missing,
        held_back: view.held_back.clone().unwrap_or_default(),
        problem: view.problem.clone().unwrap_or_default(),
    }
}

/// Decodes a key with its family.
pub fn decode(key: api::Key) -> Result<KeyView, WireError> {
    let user = |user: api::KeyUser| {
        let api::KeyUser { id, name, snapshot: is_snapshot, deleted: is_deleted, has_newest_wrap } = user;
        Ok(KeyUser { id: uuid("family.id", &id)?, name, is_snapshot, is_deleted, has_newest_wrap })
    };
    let stage = KeyStage::decode("stage", key.stage)?;
    Ok(KeyView {
        id: uuid("id", &key.id)?,
        key: Key {
            wrapped: key.wrapped.map(decode_wrapped).transpose()?,
            stage,
            created_at: Timestamp(key.created_at_ms),
            wrapped_at: Revision(key.wrapped_revision),
            imported: decode_check("imported_check", key.imported_check.as_deref())?,
        },
        family: key.family.into_iter().map(user).collect::<Result<_, _>>()?,
        is_missing: key.missing,
        held_back: Some(key.held_back).filter(|reason| !reason.is_empty()),
        problem: Some(key.problem).filter(|problem| !problem.is_empty()),
    })
}

/// Encodes a change of a key.
pub fn encode_change(change: &KeyChange) -> Change {
    match change {
        KeyChange::Rotate => Change::Rotate(true),
        KeyChange::Destroy => Change::Destroy(true),
        KeyChange::Wrapped(wrapped) => Change::Wrapped(encode_wrapped(wrapped)),
        KeyChange::Retired(version) => Change::RetiredBelowVersion(*version),
        KeyChange::Destroyed => Change::Destroyed(true),
    }
}

/// Decodes a change of a key.
pub fn decode_change(change: Option<Change>) -> Result<KeyChange, WireError> {
    match required("change", change)? {
        Change::Rotate(true) => Ok(KeyChange::Rotate),
        Change::Destroy(true) => Ok(KeyChange::Destroy),
        Change::Wrapped(wrapped) => decode_wrapped(wrapped).map(KeyChange::Wrapped),
        Change::RetiredBelowVersion(version) => Ok(KeyChange::Retired(version)),
        Change::Destroyed(true) => Ok(KeyChange::Destroyed),
        Change::Rotate(false) | Change::Destroy(false) | Change::Destroyed(false) => {
            Err(WireError::Missing { field: "change" })
        }
    }
}

/// Encodes a result of the key service.
pub fn encode_supplied((id, outcome): &Supplied) -> api::SuppliedKey {
    let outcome = match outcome {
        Ok(key) => Outcome::DataKey(key.expose().to_vec()),
        Err(problem) => Outcome::Problem(problem.clone()),
    };
    api::SuppliedKey { id: id.to_string(), outcome: Some(outcome) }
}

/// Decodes a result of the key service.
pub fn decode_supplied(key: &api::SuppliedKey) -> Result<Supplied, WireError> {
    let outcome = match required("keys.outcome", key.outcome.as_ref())? {
        Outcome::DataKey(bytes) => Ok(decode_data_key(bytes)?),
        Outcome::Problem(problem) => Err(problem.clone()),
    };
    Ok((uuid("keys.id", &key.id)?, outcome))
}

/// Encodes the data keys of a node.
pub fn encode_data_keys(keys: &[DataKey]) -> node::DataKeys {
    node::DataKeys { keys: keys.iter().map(|key| key.expose().to_vec()).collect() }
}

/// Decodes the data keys of a node.
pub fn decode_data_keys(keys: &node::DataKeys) -> Result<Vec<DataKey>, WireError> {
    keys.keys.iter().map(|bytes| decode_data_key(bytes)).collect()
}

pub(crate) fn decode_check(field: &'static str, bytes: Option<&[u8]>) -> Result<Option<KeyCheck>, WireError> {
    bytes.map(|bytes| bytes.try_into().map(KeyCheck).map_err(|_| WireError::Range { field })).transpose()
}

fn decode_data_key(bytes: &[u8]) -> Result<DataKey, WireError> {
    DataKey::new(bytes).ok_or(WireError::Range { field: "keys.data_key" })
}

pub(crate) fn encode_wrapped(key: &WrappedKey) -> api::WrappedKey {
    let WrappedKey { id, check, version, wrap } = key.clone();
    api::WrappedKey { id: id.to_string(), check: check.0.to_vec(), version, wrap }
}

pub(crate) fn decode_wrapped(key: api::WrappedKey) -> Result<WrappedKey, WireError> {
    let check = key.check.try_into().map_err(|_| WireError::Range { field: "wrapped.check" })?;
    let key = WrappedKey {
        id: uuid("wrapped.id", &key.id)?,
        check: KeyCheck(check),
        version: key.version,
        wrap: key.wrap,
    };
    Some(key).filter(WrappedKey::is_valid).ok_or(WireError::Range { field: "wrapped" })
}

#[cfg(test)]
pub(crate) mod tests {
    use basalt_model::VolumeId;

    use super::*;

    pub(crate) fn wrapped() -> WrappedKey {
        WrappedKey {
            id: KeyId::from_random(1),
            check: KeyCheck([2; 16]),
            version: 3,
            wrap: "wrap".to_owned(),
        }
    }

    #[test]
    fn keys_and_their_changes_round_trip() {
        let (stage, created_at, wrapped_at) = (KeyStage::Retiring, Timestamp(4), Revision(5));
        let (id, name) = (VolumeId::from_random(6), "db".to_owned());
        let view = KeyView {
            held_back: Some("node a is away".to_owned()),
            id: wrapped().id,
            key: Key {
                wrapped: Some(wrapped()),
                stage,
                created_at,
                wrapped_at,
                imported: Some(wrapped().check),
            },
            family: vec![KeyUser { id, name, is_snapshot: true, is_deleted: false, has_newest_wrap: true }],
            is_missing: true,
            problem: Some("sealed".to_owned()),
        };
        assert_eq!(decode(encode(&view)), Ok(view));
        for change in [
            KeyChange::Rotate,
            KeyChange::Destroy,
            KeyChange::Wrapped(wrapped()),
            KeyChange::Retired(2),
            KeyChange::Destroyed,
        ] {
            assert_eq!(decode_change(Some(encode_change(&change))), Ok(change));
        }
    }

    #[test]
    fn malformed_keys_and_negative_orders_are_refused() {
        assert!(decode_change(Some(Change::Destroy(false))).is_err());
        assert!(
            decode_wrapped(api::WrappedKey { wrap: "w".repeat(257), ..encode_wrapped(&wrapped()) }).is_err()
        );
        assert!(decode_data_keys(&node::DataKeys { keys: vec![vec![1; 32]] }).is_err());
    }
}
