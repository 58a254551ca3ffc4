//! Provenance of volumes, and copies that are newer than their desired state.

use basalt_desired::NewerCopy;
use basalt_ids::{Generation, Provenance, VolumeId};
use basalt_proto::node as proto;

use crate::{WireError, uuid};

pub(super) fn encode_provenance(provenance: &Provenance) -> proto::Provenance {
    proto::Provenance {
        adopted: provenance.adopted,
        reverts: provenance.reverts,
        text: provenance.text.clone(),
    }
}

pub(super) fn decode_provenance(provenance: proto::Provenance) -> Result<Provenance, WireError> {
    match provenance.text.len() {
        1..=Provenance::TEXT_BYTES_MAX => {
            Ok(Provenance::new(provenance.adopted, provenance.reverts, provenance.text))
        }
        _ => Err(WireError::Range { field: "provenance.text" }),
    }
}

pub(super) fn encode_copy((id, copy): (&VolumeId, &NewerCopy)) -> (String, proto::NewerCopy) {
    let (name, provenance) = (copy.name.clone(), copy.provenance.as_ref().map(encode_provenance));
    (
        id.to_string(),
        proto::NewerCopy { generation: copy.generation.0, size_bytes: copy.size, name, provenance },
    )
}

pub(super) fn decode_copy(
    (id, copy): (String, proto::NewerCopy),
) -> Result<(VolumeId, NewerCopy), WireError> {
    let (generation, provenance) =
        (Generation(copy.generation), copy.provenance.map(decode_provenance).transpose()?);
    Ok((
        uuid("report.newer", &id)?,
        NewerCopy { generation, size: copy.size_bytes, name: copy.name, provenance },
    ))
}
