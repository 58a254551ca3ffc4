//! Composition of an import: the search for its pool (docs/internals/imports.md).

use crate::command::Body;
use crate::compose::{Composed, Site, new_id};
use crate::data::{ImportRequest, ImportSnapshot, Snapshot};
use crate::ids::{Bytes, NodeName, ObjectUid, SnapshotName};
use crate::nodes::{Demand, NoFit, Placement, Selector};
use crate::placement::{CopySize, Request, Service, Spread};
use crate::refusal::Refusal;
use basalt_clock::Random;

/// Chooses the id and the pool of an import.
pub(super) fn compose(
    site @ Site { state, .. }: Site<'_>,
    random: &mut dyn Random,
    name: SnapshotName,
    uid: Option<ObjectUid>,
    mut request: ImportRequest,
) -> Result<Composed, Refusal> {
    state.fill_in(&mut request.spec, None);
    let (placement, reserved) = match state.snapshot_named(&name) {
        // `apply` decides whether this is the same request.
        Some(present) => (present.placement.clone(), Vec::new()),
        None => {
            let base = state.check_import(&request)?;
            let may_convert = Snapshot::is_internal_owner(uid.as_ref());
            let placement = place_import(site, &request, base, may_convert).map_err(Refusal::NoFit)?;
            let claim = state.pools().claim_of(&placement, request.demand(base));
            (placement.clone(), vec![(placement, claim)])
        }
    };
    let import = ImportSnapshot { name, uid, id: new_id(random), placement, request };
    Ok(Composed { body: Body::ImportSnapshot(import), reserved })
}

/// Tries the pools of the base, then the preferred node, then all that the selector allows.
fn place_import(
    Site { state, reserved, groups, .. }: Site<'_>,
    request: &ImportRequest,
    base: Option<&Snapshot>,
    may_convert: bool,
) -> Result<Placement, NoFit> {
    let (spec, demand, arrivals) = (&request.spec, request.demand(base), state.pools().arrivals());
    let service = Service {
        block_size: Some(request.block_size),
        size: demand.size,
        iscsi: spec.iscsi,
        is_single: spec.replicas == 1,
    };
    let crowd = state.data.crowd_for(&spec.replica_policy, base.map(|base| base.id), groups);
    let search = |node: Option<&NodeName>, base: Option<&Snapshot>| {
        let data = if base.is_some() { Bytes(0) } else { request.data.min(request.size) };
        // A thick volume is a full copy, unless its node may convert the import into it.
        let size = if demand.thin || may_convert { demand.size } else { Bytes(demand.size.0 + data.0) };
        let search = Request {
            selector: &Selector { node: node.cloned(), ..spec.selector.clone() },
            demand: Demand { size, ..demand },
            claimed: &|_| base.map(|base| base.reserved_for(demand)).unwrap_or_default(),
            reserved,
            arrivals: &arrivals,
            spread: &Spread::default().avoiding(crowd),
            service,
            size: &|_| CopySize { least: data, most: data, shares: false },
            displaces_bases: false,
            replicas: 1,
        };
        search.place(state.pools(), |node, pool| {
            base.is_none_or(|base| {
                base.replicas().is_held_in(&Placement { node: node.clone(), pool: pool.clone() })
            })
        })
    };
    let pinned = spec.replica_policy.pinned_node.as_ref().or(spec.selector.node.as_ref());
    if let Some(Ok(beside)) = base.map(|base| search(pinned, Some(base))) {
        return Ok(beside);
    }
    let preferred = spec.selector.preferred.as_ref().filter(|node| service.is_offered_by(&state.nodes, node));
    let first = search(pinned.or(preferred), None).or_else(|_| search(pinned, None))?;
    Ok(crowd.less_crowded(&first, || search(pinned, None).ok()).unwrap_or(first))
}
