//! Data keys on their way into a backup, and out of one.

use basalt_client::{Client, ClientError};
use basalt_model::{DataKey, Key, KeyChange, KeyId, KeyStage, Mutation};

use super::{KeyError, KeyStores};

/// Returns the data key of a family.
pub async fn data_key(control: &Client, stores: &KeyStores, id: KeyId) -> Result<DataKey, KeyError> {
    stores.unwrap(&record(control, id).await?.wrapped.ok_or(KeyError::Unknown(id))?).await
}

/// Gives the family of an import its first wrap, unless it has one. Its node learns of the import only then.
pub async fn supply_import_key(
    control: &Client,
    stores: &KeyStores,
    id: KeyId,
    key: &DataKey,
) -> Result<(), KeyError> {
    let Key { wrapped, imported, .. } = record(control, id).await?;
    if wrapped.as_ref().map(|wrapped| wrapped.check).or(imported) != Some(key.check()) {
        return Err(KeyError::OtherData(id));
    }
    if wrapped.is_none() {
        let change = KeyChange::Wrapped(stores.first_wrap(id, key).await?);
        control.change_once(&Mutation::ChangeKey { id, change }).await.map_err(failed)?;
    }
    Ok(())
}

async fn record(control: &Client, id: KeyId) -> Result<Key, KeyError> {
    let key = control.get_key(id).await.map_err(failed)?.map(|view| view.key);
    key.filter(|key| key.stage != KeyStage::Destroying).ok_or(KeyError::Unknown(id))
}

fn failed(error: ClientError) -> KeyError {
    KeyError::ControlPlane(Box::new(error))
}
