//! Volumes as block devices of this machine, attached as for a pod: by ublk, or else by FUSE.

use std::path::Path;
use std::process::Command;
use std::rc::Rc;

use anyhow::Result;
use basalt_initiator::{Attach, Attachment, Client, Method};
use basalt_model::Volume;
use tokio::runtime::Runtime;
use uuid::Uuid;

use super::cluster::Cluster;
use crate::daemon::program;
use crate::peers::Process;
use crate::spdk;
use crate::subject::{HOST, HOST_ID};

pub(super) struct Initiator {
    client: Client,
    runtime: Runtime,
    _process: Process,
}

/// Attached volume; detached when dropped.
pub(super) struct Attached {
    pub(super) attachment: Attachment,
    initiator: Rc<Initiator>,
}

impl Initiator {
    pub(super) fn start(folder: &Path) -> Result<Rc<Self>> {
        let (mut command, socket) =
            (Command::new(program("basalt-initiator")?), folder.join("initiator.sock"));
        command.arg("--socket").arg(&socket).arg("--state-dir").arg(folder.join("initiator"));
        let process = spdk::start_target(&mut command, &socket)?;
        Ok(Rc::new(Self { client: Client::new(socket), runtime: Runtime::new()?, _process: process }))
    }
}

impl Attached {
    pub(super) fn new(initiator: &Rc<Initiator>, cluster: &Cluster, volume: &Volume) -> Result<Self> {
        let Initiator { client, runtime, .. } = &**initiator;
        let has_ublk = runtime.block_on(client.offer())?.methods.contains(&Method::Ublk);
        let attachment = runtime.block_on(client.attach(Attach {
            volume: volume.name.to_string(),
            method: if has_ublk { Method::Ublk } else { Method::Fuse },
            nqn: volume.identity.nqn.clone(),
            uuid: volume.identity.uuid,
            host_nqn: HOST.to_owned(),
            host_id: Uuid::from_bytes(HOST_ID),
            paths: vec![cluster.subject(volume)?.address()],
            rdma_paths: Vec::new(),
            read_only: false,
            key: None,
        }))?;
        Ok(Self { attachment, initiator: Rc::clone(initiator) })
    }
}

impl Drop for Attached {
    fn drop(&mut self) {
        let Initiator { client, runtime, .. } = &*self.initiator;
        if let Err(error) = runtime.block_on(client.detach(&self.attachment.volume)) {
            eprintln!("cannot detach the volume: {error}");
        }
    }
}
