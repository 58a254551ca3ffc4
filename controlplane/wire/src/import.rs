//! Imported snapshots.

use basalt_model::{Bytes, Demand, Import, ImportRequest, SnapshotName};
use basalt_proto::api;

use crate::{WireError, keys, name, optional_name, optional_uuid, required, text, volume};

/// Encodes the request for an import.
pub fn encode_request(
    context: Option<api::MutationContext>,
    name: &SnapshotName,
    request: &ImportRequest,
) -> api::ImportSnapshotRequest {
    api::ImportSnapshotRequest {
        context,
        name: name.to_string(),
        volume: request.volume.to_string(),
        spec: Some(volume::encode_spec(&request.spec)),
        size_bytes: request.size.0,
        block_size_bytes: request.block_size,
        data_bytes: request.data.0,
        key_check: request.key.map(|check| check.0.to_vec()),
        base: text(request.base.as_ref()),
    }
}

/// Decodes the request for an import.
pub fn decode_request(message: &api::ImportSnapshotRequest) -> Result<ImportRequest, WireError> {
    Ok(ImportRequest {
        volume: name("volume", &message.volume)?,
        spec: volume::decode_spec(required("spec", message.spec.clone())?)?,
        size: Bytes(message.size_bytes),
        block_size: message.block_size_bytes,
        data: Bytes(message.data_bytes),
        key: keys::decode_check("key_check", message.key_check.as_deref())?,
        base: optional_name("base", &message.base)?,
    })
}

pub(crate) fn encode(import: &Import) -> api::SnapshotImport {
    api::SnapshotImport {
        base_id: text(import.base.as_ref()),
        block_size_bytes: import.block_size,
        data_bytes: import.data.0,
        reserved_bytes: import.reserved.map(|demand| demand.size.0),
        thin: import.reserved.is_some_and(|demand| demand.thin),
    }
}

pub(crate) fn decode(import: &api::SnapshotImport, checksums: bool) -> Result<Import, WireError> {
    Ok(Import {
        base: optional_uuid("imported.base_id", &import.base_id)?,
        block_size: import.block_size_bytes,
        data: Bytes(import.data_bytes),
        reserved: import.reserved_bytes.map(|size| Demand {
            size: Bytes(size),
            thin: import.thin,
            checksums,
        }),
        group: None,
    })
}

#[cfg(test)]
mod tests {
    use basalt_model::{KeyCheck, VolumeId, VolumeSpec};

    use super::*;

    #[test]
    fn imports_round_trip_and_a_short_check_value_is_refused() {
        let request = ImportRequest {
            volume: "db".parse().unwrap(),
            spec: VolumeSpec { size: Bytes(4 << 20), ..VolumeSpec::default().with_checksums(Some(false)) },
            size: Bytes(2 << 20),
            block_size: 512,
            data: Bytes(3),
            key: Some(KeyCheck([7; 16])),
            base: "first".parse().ok(),
        };
        let message = encode_request(None, &"second".parse().unwrap(), &request);
        assert_eq!(decode_request(&message), Ok(request));
        assert!(decode_request(&api::ImportSnapshotRequest { key_check: Some(vec![]), ..message }).is_err());
        let reserved = Some(Demand { size: Bytes(5), thin: true, checksums: true });
        let import = Import {
            base: Some(VolumeId::from_random(1)),
            block_size: Some(512),
            data: Bytes(3),
            reserved,
            group: None,
        };
        assert_eq!(decode(&encode(&import), true), Ok(import));
    }
}
