//! Space of volumes and snapshots: the reports of nodes, and the entries that clients read.

use basalt_model::{Bytes, SpaceReport, SpaceUse, VolumeId};
use basalt_proto::{api, node};

use super::volume::{decode_placement, encode_placement};
use super::{WireError, required, uuid};

/// Encodes the space of a volume or snapshot in one pool.
pub fn encode(space: &SpaceUse) -> api::SpaceUse {
    api::SpaceUse {
        id: space.id.to_string(),
        placement: Some(encode_placement(&space.placement)),
        charged_bytes: space.charged.0,
        exclusive_bytes: space.exclusive.0,
        reserved_bytes: space.reserved.0,
        with_snapshots_bytes: space.with_snapshots.0,
        expendable: space.expendable,
    }
}

/// Decodes the space of a volume or snapshot in one pool.
pub fn decode(entry: api::SpaceUse) -> Result<SpaceUse, WireError> {
    let placement = decode_placement(required("space.placement", entry.placement)?)?;
    let mut space = SpaceUse::new(uuid("space.id", &entry.id)?, placement);
    space.charged = Bytes(entry.charged_bytes);
    space.exclusive = Bytes(entry.exclusive_bytes);
    space.reserved = Bytes(entry.reserved_bytes);
    space.with_snapshots = Bytes(entry.with_snapshots_bytes);
    space.expendable = entry.expendable;
    Ok(space)
}

pub(crate) fn encode_report((id, report): (&VolumeId, &SpaceReport)) -> (String, node::SpaceReport) {
    let SpaceReport { charged: charged_bytes, exclusive: exclusive_bytes, reserved: reserved_bytes } =
        *report;
    (id.to_string(), node::SpaceReport { charged_bytes, exclusive_bytes, reserved_bytes })
}

pub(crate) fn decode_report(
    (id, report): (String, node::SpaceReport),
) -> Result<(VolumeId, SpaceReport), WireError> {
    let node::SpaceReport { charged_bytes: charged, exclusive_bytes: exclusive, reserved_bytes: reserved } =
        report;
    Ok((uuid("report.space", &id)?, SpaceReport { charged, exclusive, reserved }))
}

#[cfg(test)]
mod tests {
    use basalt_model::Placement;

    use super::*;

    #[test]
    fn entries_and_reports_round_trip() {
        let id = VolumeId::from_random(1);
        let mut space =
            SpaceUse::new(id, Placement { node: "n".parse().unwrap(), pool: "p".parse().unwrap() });
        [space.charged, space.exclusive, space.reserved, space.with_snapshots] = [1, 2, 3, 4].map(Bytes);
        space.expendable = true;
        assert_eq!(decode(encode(&space)).unwrap(), space);
        let unplaced = api::SpaceUse { placement: None, ..encode(&space) };
        assert_eq!(decode(unplaced).unwrap_err().field(), "space.placement");
        let report = SpaceReport { charged: 1, exclusive: 2, reserved: 3 };
        assert_eq!(decode_report(encode_report((&id, &report))).unwrap(), (id, report));
    }
}
