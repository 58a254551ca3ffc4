//! Calls of the CSI controller, as external-provisioner and external-attacher make them.

use std::ops::Range;
use std::path::Path;

use anyhow::{Context, Result};
use basalt_csi::v1;
use basalt_csi::v1::controller_client::ControllerClient;
use basalt_csi::v1::volume_capability::access_mode::Mode;
use basalt_csi::v1::volume_capability::{AccessMode, AccessType, BlockVolume};
use futures::{StreamExt as _, TryStreamExt as _, stream};
use tonic::Code;
use tonic::transport::Channel;

/// Calls that are under way at once: the default of external-provisioner's `--worker-threads`.
const WORKERS: usize = 100;
/// Calls for one volume. Only a call that the controller has ended at its timeout is repeated.
const ATTEMPTS: u32 = 10;
const VOLUME_BYTES: i64 = 1 << 30;

/// Creates the thin volumes of three replicas that have these numbers. A call ends when its volume is ready.
pub(super) async fn provision(socket: &Path, numbers: Range<u32>) -> Result<()> {
    let client = connect(socket).await?;
    let calls = stream::iter(numbers).map(|number| create(client.clone(), number));
    calls.buffer_unordered(WORKERS).try_collect::<Vec<()>>().await.map(drop)
}

/// Lists all volumes, and returns their number. Like the attacher, the client takes answers of up to 4 MiB.
pub(super) async fn count_volumes(socket: &Path) -> Result<usize> {
    let (mut client, mut request, mut count) = (connect(socket).await?, v1::ListVolumesRequest::default(), 0);
    loop {
        let page = client.list_volumes(request.clone()).await?.into_inner();
        count += page.entries.len();
        if page.next_token.is_empty() {
            return Ok(count);
        }
        request.starting_token = page.next_token;
    }
}

async fn connect(socket: &Path) -> Result<ControllerClient<Channel>> {
    Ok(ControllerClient::connect(format!("unix://{}", socket.display())).await?)
}

async fn create(mut client: ControllerClient<Channel>, number: u32) -> Result<()> {
    let request = v1::CreateVolumeRequest {
        name: format!("pvc-{number:036}"),
        capacity_range: Some(v1::CapacityRange { required_bytes: VOLUME_BYTES, limit_bytes: 0 }),
        volume_capabilities: vec![v1::VolumeCapability {
            access_type: Some(AccessType::Block(BlockVolume {})),
            access_mode: Some(AccessMode { mode: Mode::SingleNodeWriter.into() }),
        }],
        parameters: [("thin".to_owned(), "true".to_owned()), ("replicas".to_owned(), "3".to_owned())].into(),
        ..Default::default()
    };
    let mut attempts = 1;
    loop {
        match client.create_volume(request.clone()).await {
            Err(status) if status.code() == Code::DeadlineExceeded && attempts < ATTEMPTS => attempts += 1,
            answer => return answer.map(drop).with_context(|| format!("cannot create {}", request.name)),
        }
    }
}
