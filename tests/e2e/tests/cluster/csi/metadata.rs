//! The SnapshotMetadata service, through the control plane to a daemon.

use std::fs;

use basalt_csi::v1::{self, snapshot_metadata_client::SnapshotMetadataClient};
use basalt_e2e::cluster::Cluster;
use basalt_identity::{CertificateAuthority, Identity, Role};
use tokio::runtime::Runtime;
use tonic::Code;

use super::controller::{Client, Controller, MIB, ONCE, assert_refused, claim, write};
use super::{Service, add_nodes};

const SNAPSHOTS: [&str; 3] = ["tracked-blank", "tracked-written", "tracked-same"];

pub(crate) fn snapshots_list_their_changed_blocks(cluster: &Cluster) {
    add_nodes(cluster);
    let csi = Controller::start(cluster);
    csi.create(claim("tracked", 16 * MIB, &[("thin", "true")])).unwrap();
    for name in SNAPSHOTS {
        if name == SNAPSHOTS[1] {
            write(&csi.attach("tracked", "a", ONCE), 1).unwrap();
        }
        let request = v1::CreateSnapshotRequest {
            source_volume_id: "tracked".into(),
            name: name.into(),
            ..Default::default()
        };
        csi.call(Client::create_snapshot, request).unwrap();
    }
    let folder = control_dir(cluster);
    let service = Service::start(
        cluster,
        "csi-metadata",
        "basalt-csi",
        &["controller", "--control-dir", &folder, "--endpoint"],
    );
    Runtime::new().unwrap().block_on(check(service.url()));
    for name in SNAPSHOTS {
        csi.call(Client::delete_snapshot, v1::DeleteSnapshotRequest { snapshot_id: name.into() }).unwrap();
    }
    csi.remove("tracked");
}

async fn check(url: String) {
    let [blank, written, same] = SNAPSHOTS;
    let mut client = SnapshotMetadataClient::connect(url).await.unwrap();
    let request = v1::GetMetadataAllocatedRequest { snapshot_id: same.into(), ..Default::default() };
    let mut messages = client.get_metadata_allocated(request).await.unwrap().into_inner();
    let first = messages.message().await.unwrap().unwrap();
    let chunk = vec![v1::BlockMetadata { byte_offset: 0, size_bytes: 64 << 10 }];
    assert_eq!((first.volume_capacity_bytes, &first.block_metadata), (16 * MIB, &chunk));

    let mut delta = async |base: &str, target: &str, starting_offset| {
        let (base_snapshot_id, target_snapshot_id) = (base.to_owned(), target.to_owned());
        let request = v1::GetMetadataDeltaRequest {
            base_snapshot_id,
            target_snapshot_id,
            starting_offset,
            max_results: 1,
        };
        let (mut messages, mut blocks) = (client.get_metadata_delta(request).await?.into_inner(), Vec::new());
        while let Some(message) = messages.message().await? {
            blocks.extend(message.block_metadata);
        }
        Ok::<_, tonic::Status>(blocks)
    };
    assert_eq!(delta(blank, written, 0).await.unwrap(), chunk);
    assert_eq!(delta(written, same, 0).await.unwrap(), []);
    assert_eq!(delta(blank, written, 16 * MIB).await.unwrap(), []);
    assert_refused(delta(blank, written, 17 * MIB).await, Code::OutOfRange, "starting_offset");
    assert_refused(delta(written, blank, 0).await, Code::InvalidArgument, "not an earlier snapshot");
    assert_refused(delta("absent", same, 0).await, Code::NotFound, "absent");
}

/// Makes the folder that the installer mounts, with a certificate of the test cluster's authority.
fn control_dir(cluster: &Cluster) -> String {
    let folder = cluster.state().join("csi-control");
    fs::create_dir_all(&folder).unwrap();
    let authority = CertificateAuthority::create_or_load(&cluster.state().join("pki"), "basalt-dev").unwrap();
    let files =
        authority.issue(&Identity::new(authority.cluster(), Role::Csi, "controller").unwrap(), &[]).unwrap();
    for (file, name) in [(files.ca, "ca.crt"), (files.certificate, "tls.crt"), (files.key, "tls.key")] {
        fs::copy(file, folder.join(name)).unwrap();
    }
    let settings = fs::read_to_string(cluster.state().join("kubectl-basalt.toml")).unwrap();
    let members = settings.lines().find_map(|line| line.strip_prefix("control = ")).unwrap();
    fs::write(folder.join("endpoints"), members.replace(['[', ']', '"'], "")).unwrap();
    folder.display().to_string()
}
