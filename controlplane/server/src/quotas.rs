//! Reads and gauges about quotas and the space of namespaces.

use basalt_core::{Read, ReadResult};
use basalt_model::{Bytes, NamespaceUse, State};
use basalt_proto::api;
use basalt_telemetry::Exposition;
use basalt_wire::quota as wire;
use tonic::{Request, Response, Status};

use crate::edge::{self, Edge};
use crate::gauges::float;

/// Most namespaces in an answer, which then stays below 2 MiB. The emptiest ones are left out.
const LISTED_MAX: usize = 16_384;
/// Most namespaces with gauges. The emptiest ones are left out.
const EXPORTED_MAX: usize = 1_000;

/// Answers `GetQuotas`.
pub(crate) async fn get(
    edge: &Edge,
    request: Request<api::GetQuotasRequest>,
) -> Result<Response<api::GetQuotasResponse>, Status> {
    edge::open(request)?;
    let (revision, ReadResult::Quotas(quotas)) = edge.read(Read::Quotas).await? else {
        return Err(edge::mismatch());
    };
    Ok(Response::new(api::GetQuotasResponse { quotas: Some(wire::encode(&quotas)), revision: revision.0 }))
}

/// Answers `ListNamespaces`. The sums are taken of a view of the state, so that raft does not wait for them.
pub(crate) async fn list(
    edge: &Edge,
    request: Request<api::ListNamespacesRequest>,
) -> Result<Response<api::ListNamespacesResponse>, Status> {
    edge::open(request)?;
    let (revision, ReadResult::State(state)) = edge.read(Read::State).await? else {
        return Err(edge::mismatch());
    };
    let all = tokio::task::spawn_blocking(move || state.namespaces()).await;
    let all = all.map_err(|error| Status::internal(format!("the namespaces were not summed up: {error}")))?;
    let namespaces = all.iter().take(LISTED_MAX).map(wire::encode_use).collect();
    Ok(Response::new(api::ListNamespacesResponse { namespaces, revision: revision.0 }))
}

/// Adds the gauges of the namespaces. Prometheus sets a label `namespace` itself, so theirs has another name.
pub(crate) fn add_gauges(exposition: &mut Exposition, state: &State) {
    type Value = fn(&NamespaceUse) -> Option<Bytes>;
    let families: [(&'static str, &'static str, Value); 4] = [
        ("basalt_namespace_quota_bytes", "Quota of the namespace", |it| it.quota),
        ("basalt_namespace_used_bytes", "Bytes that count against the quota", |it| Some(it.used())),
        ("basalt_namespace_snapshot_bytes", "Part of the used bytes that is snapshots", |it| {
            Some(it.snapshots)
        }),
        ("basalt_namespace_stored_bytes", "Space that its data takes in the pools", |it| Some(it.stored)),
    ];
    let all = state.namespaces();
    for (name, help, value) in families {
        let mut family = exposition.family(name, help);
        for space in all.iter().take(EXPORTED_MAX) {
            if let Some(bytes) = value(space) {
                family.sample(&[("claim_namespace", space.namespace.as_str())], float(bytes.0));
            }
        }
    }
}
