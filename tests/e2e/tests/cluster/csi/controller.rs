//! Blocking client of the controller service, and the NVMe host of a node that it has let in.

use std::collections::BTreeMap;
use std::fmt::Debug;

use basalt_csi::v1;
use basalt_csi::v1::controller_client::ControllerClient;
use basalt_csi::v1::volume_capability::access_mode::Mode;
use basalt_csi::v1::volume_capability::{AccessMode, AccessType, BlockVolume};
use basalt_e2e::cluster::Cluster;
use basalt_nvme_wire::pdu::Digests;
use basalt_nvmf_host::HostOptions;
use basalt_nvmf_tcp::host::TcpHostOptions;
use basalt_nvmf_tcp::host::blocking::{BlockingError, Session};
use basalt_nvmf_transport::{HostId, Nqn};
use tokio::runtime::Runtime;
use tonic::transport::Channel;
use tonic::{Code, Request, Response, Status};

use super::Service;
use crate::{ONLINE_DEADLINE, online};

pub(crate) const MIB: i64 = 1 << 20;
pub(crate) const ONCE: Mode = Mode::SingleNodeWriter;

pub(super) type Client = ControllerClient<Channel>;
type PublishContext = BTreeMap<String, String>;

/// Running controller service with its client.
pub(crate) struct Controller<'a> {
    client: Client,
    runtime: Runtime,
    service: Service<'a>,
}

impl<'a> Controller<'a> {
    pub(crate) fn start(cluster: &'a Cluster) -> Self {
        let (service, runtime) = (Service::controller(cluster), Runtime::new().unwrap());
        let client = runtime.block_on(Client::connect(service.url())).unwrap();
        Self { client, runtime, service }
    }

    pub(super) fn url(&self) -> String {
        self.service.url()
    }

    /// Kills the process and starts another.
    pub(super) fn restart(self) -> Self {
        let cluster = self.service.cluster;
        drop(self);
        Self::start(cluster)
    }

    pub(super) fn call<In, Out>(
        &self,
        method: impl AsyncFnOnce(&mut Client, Request<In>) -> Result<Response<Out>, Status>,
        message: In,
    ) -> Result<Out, Status> {
        let mut request = Request::new(message);
        request.set_timeout(ONLINE_DEADLINE);
        self.runtime.block_on(method(&mut self.client.clone(), request)).map(Response::into_inner)
    }

    pub(crate) fn create(&self, request: v1::CreateVolumeRequest) -> Result<v1::Volume, Status> {
        Ok(self.call(Client::create_volume, request)?.volume.unwrap())
    }

    pub(super) fn delete(&self, volume: &str) -> Result<(), Status> {
        self.call(Client::delete_volume, v1::DeleteVolumeRequest { volume_id: volume.into() }).map(drop)
    }

    pub(crate) fn publish(&self, volume: &str, node: &str, mode: Mode) -> Result<PublishContext, Status> {
        let request = v1::ControllerPublishVolumeRequest {
            volume_id: volume.into(),
            node_id: node.into(),
            volume_capability: Some(block(mode)),
            ..Default::default()
        };
        Ok(self.call(Client::controller_publish_volume, request)?.publish_context)
    }

    pub(super) fn unpublish(&self, volume: &str, node: &str) -> Result<(), Status> {
        let request = v1::ControllerUnpublishVolumeRequest { volume_id: volume.into(), node_id: node.into() };
        self.call(Client::controller_unpublish_volume, request).map(drop)
    }

    /// Connects to a volume with the identity that publishing has given.
    pub(super) fn connect(&self, volume: &str, context: &PublishContext) -> Result<Session, BlockingError> {
        let status = &online(self.service.cluster, volume)["status"];
        let host = HostOptions::new(
            Nqn::new(status["nqn"].as_str().unwrap()).unwrap(),
            Nqn::new(&context["hostNqn"]).unwrap(),
            HostId(uuid::Uuid::parse_str(&context["hostId"]).unwrap().into_bytes()),
        );
        let address = status["endpoint"].as_str().unwrap().parse().unwrap();
        Session::connect(&TcpHostOptions { address, host, digests: Digests::default() })
    }

    /// Publishes a volume and connects to it.
    pub(super) fn attach(&self, volume: &str, node: &str, mode: Mode) -> Session {
        self.connect(volume, &self.publish(volume, node, mode).unwrap()).unwrap()
    }

    /// Unpublishes a volume from all nodes and deletes it.
    pub(super) fn remove(&self, volume: &str) {
        self.unpublish(volume, "").unwrap();
        self.delete(volume).unwrap();
    }
}

/// Returns the request for a raw block volume.
pub(crate) fn claim(name: &str, bytes: i64, parameters: &[(&str, &str)]) -> v1::CreateVolumeRequest {
    v1::CreateVolumeRequest {
        name: name.into(),
        capacity_range: Some(v1::CapacityRange { required_bytes: bytes, limit_bytes: 0 }),
        volume_capabilities: vec![block(ONCE)],
        parameters: parameters.iter().map(|&(name, value)| (name.into(), value.into())).collect(),
        ..Default::default()
    }
}

/// Fills the first block with one byte.
pub(super) fn write(host: &Session, byte: u8) -> Result<(), BlockingError> {
    host.write(1, 0, &[byte; 4096])
}

/// Returns the byte that fills the first block.
pub(super) fn read(host: &Session) -> u8 {
    let block = host.read(1, 0, 1).unwrap();
    assert!(block.iter().all(|byte| *byte == block[0]));
    block[0]
}

#[track_caller]
pub(super) fn assert_refused(answer: Result<impl Debug, Status>, code: Code, words: &str) {
    let refusal = answer.unwrap_err();
    assert!(refusal.code() == code && refusal.message().contains(words), "{refusal}");
}

fn block(mode: Mode) -> v1::VolumeCapability {
    v1::VolumeCapability {
        access_type: Some(AccessType::Block(BlockVolume {})),
        access_mode: Some(AccessMode { mode: mode.into() }),
    }
}
