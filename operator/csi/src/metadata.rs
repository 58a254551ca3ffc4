//! The SnapshotMetadata service: allocated and changed ranges of snapshots, for backup programs ("Snapshot
//! Metadata Service RPCs" in the CSI specification 1.12).
//!
//! This is the only part of the driver that calls the control plane. Its certificate has the role `csi`,
//! which may call nothing but `ListChanges`. A page is fetched when the caller has read the one before.

use std::path::PathBuf;

use basalt_calls::Changes;
use basalt_client::{Client, ClientConfig, ClientError, Reason};
use basalt_identity::{CertificateFiles, Credentials, Security};
use basalt_model::SnapshotName;
use basalt_telemetry::sentence;
use futures::future::ready;
use futures::stream::{self, BoxStream};
use futures::{StreamExt as _, TryStreamExt as _};
use tonic::{Request, Response, Status};

use crate::errors::required;
use crate::v1::snapshot_metadata_server::{SnapshotMetadata, SnapshotMetadataServer};
use crate::{signed, v1};

/// Most ranges in one message, whatever the caller allows.
const RANGES_MAX: usize = 4096;

/// Message of either call: both have the same fields.
type Message = v1::GetMetadataAllocatedResponse;
type Messages<T> = BoxStream<'static, Result<T, Status>>;

/// Returns the service. `control_dir` has the files `endpoints`, `ca.crt`, `tls.crt` and `tls.key`.
pub fn service(control_dir: PathBuf) -> SnapshotMetadataServer<impl SnapshotMetadata> {
    SnapshotMetadataServer::new(Service { control_dir })
}

struct Service {
    control_dir: PathBuf,
}

#[tonic::async_trait]
impl SnapshotMetadata for Service {
    type GetMetadataAllocatedStream = Messages<Message>;
    type GetMetadataDeltaStream = Messages<v1::GetMetadataDeltaResponse>;

    async fn get_metadata_allocated(
        &self,
        request: Request<v1::GetMetadataAllocatedRequest>,
    ) -> Result<Response<Self::GetMetadataAllocatedStream>, Status> {
        let request = request.into_inner();
        let snapshot = name("snapshot_id", &request.snapshot_id)?;
        self.list(snapshot, None, request.starting_offset, request.max_results).await.map(Response::new)
    }

    async fn get_metadata_delta(
        &self,
        request: Request<v1::GetMetadataDeltaRequest>,
    ) -> Result<Response<Self::GetMetadataDeltaStream>, Status> {
        let request = request.into_inner();
        let base = name("base_snapshot_id", &request.base_snapshot_id)?;
        let target = name("target_snapshot_id", &request.target_snapshot_id)?;
        let messages = self.list(target, Some(base), request.starting_offset, request.max_results).await?;
        let as_delta = |Message { block_metadata_type, volume_capacity_bytes, block_metadata }| {
            v1::GetMetadataDeltaResponse { block_metadata_type, volume_capacity_bytes, block_metadata }
        };
        Ok(Response::new(messages.map_ok(as_delta).boxed()))
    }
}

impl Service {
    async fn list(
        &self,
        snapshot: SnapshotName,
        base: Option<SnapshotName>,
        starting_offset: i64,
        max_results: i32,
    ) -> Result<Messages<Message>, Status> {
        let outside = || Status::out_of_range("starting_offset must be between 0 and the snapshot's size");
        let from = u64::try_from(starting_offset).map_err(|_| outside())?;
        let ranges_max = match usize::try_from(max_results) {
            Ok(0) => RANGES_MAX,
            Ok(asked) => asked.min(RANGES_MAX),
            Err(_) => return Err(Status::invalid_argument("max_results must not be negative")),
        };
        let client = self.connect()?;
        let first = client.list_changes(&snapshot, base.as_ref(), from).await.map_err(status)?;
        if from > first.size {
            return Err(outside());
        }
        let rest = stream::try_unfold(first.next, move |from| {
            let (client, snapshot, base) = (client.clone(), snapshot.clone(), base.clone());
            async move {
                let Some(from) = from else { return Ok::<_, Status>(None) };
                let page = client.list_changes(&snapshot, base.as_ref(), from).await.map_err(status)?;
                Ok(Some((messages(&page, from, ranges_max), page.next)))
            }
        });
        let pages = stream::once(ready(Ok(messages(&first, from, ranges_max)))).chain(rest);
        Ok(pages.map_ok(|page| stream::iter(page).map(Ok::<_, Status>)).try_flatten().boxed())
    }

    /// Reads the files for each call, since members move and certificates are renewed.
    fn connect(&self) -> Result<Client, Status> {
        let [list, ca, certificate, key] =
            ["endpoints", "ca.crt", "tls.crt", "tls.key"].map(|name| self.control_dir.join(name));
        let endpoints = basalt_input::read_text(&list, basalt_input::LINE_BYTES_MAX)
            .map_err(|error| Status::unavailable(format!("cannot read {}: {error}", list.display())))?;
        let endpoints = endpoints.split(',').flat_map(str::split_whitespace).map(str::to_owned).collect();
        let credentials = Credentials::load(&CertificateFiles { ca, certificate, key })
            .map_err(|error| Status::unavailable(sentence(&error)))?;
        Client::new(ClientConfig::new(endpoints, Security::Tls(credentials))).map_err(status)
    }
}

/// Splits a page into messages. An empty page gives one, which tells the size. Ranges are cut at `from`:
/// the page before may have come from a node with smaller chunks.
fn messages(page: &Changes, from: u64, ranges_max: usize) -> Vec<Message> {
    let ranges = page.ranges.iter().map(|range| range.start.max(from)..range.end).filter(|it| !it.is_empty());
    let blocks = ranges
        .map(|it| v1::BlockMetadata { byte_offset: signed(it.start), size_bytes: signed(it.end - it.start) });
    let message = |blocks: &[v1::BlockMetadata]| Message {
        block_metadata_type: v1::BlockMetadataType::VariableLength.into(),
        volume_capacity_bytes: signed(page.size),
        block_metadata: blocks.to_vec(),
    };
    match Vec::from_iter(blocks).as_slice() {
        [] => vec![message(&[])],
        blocks => blocks.chunks(ranges_max).map(message).collect(),
    }
}

fn name(field: &str, id: &str) -> Result<SnapshotName, Status> {
    required(field, id)?
        .parse()
        .map_err(|_| Status::not_found(format!("there is no snapshot {id:?} in the pools")))
}

fn status(error: ClientError) -> Status {
    let message = sentence(&error);
    match error.reason() {
        Some(Reason::NotFound) => Status::not_found(message),
        Some(Reason::Invalid) => Status::invalid_argument(message),
        Some(Reason::Unsupported | Reason::Forbidden) => Status::failed_precondition(message),
        _ => Status::unavailable(message),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_respect_the_starting_offset_and_the_count() {
        let page = Changes { size: 100, ranges: vec![0..10, 20..30, 40..50, 60..70], next: None };
        let ranges = |message: Message| {
            Vec::from_iter(message.block_metadata.iter().map(|it| (it.byte_offset, it.size_bytes)))
        };
        let from = |offset| Vec::from_iter(messages(&page, offset, 2).into_iter().map(ranges));
        assert_eq!(from(25), [vec![(25, 5), (40, 10)], vec![(60, 10)]]);
        assert_eq!(from(70), [Vec::<(i64, i64)>::new()]);
    }
}
