//! The identity service, which the controller and every node serve alike.

use tonic::service::Routes;
use tonic::{Request, Response, Status};

use crate::v1::identity_server::{Identity, IdentityServer};
use crate::v1::plugin_capability::{Service, Type, VolumeExpansion, service, volume_expansion};
use crate::{DRIVER_NAME, v1};

/// Returns the routes of the identity service, to which a role adds its own service.
pub fn routes() -> Routes {
    Routes::new(IdentityServer::new(Driver { has_metadata: false }))
}

/// Returns the routes of the identity service and of the SnapshotMetadata service.
pub fn routes_with_metadata(control_dir: std::path::PathBuf) -> Routes {
    Routes::new(IdentityServer::new(Driver { has_metadata: true }))
        .add_service(crate::metadata::service(control_dir))
}

struct Driver {
    has_metadata: bool,
}

#[tonic::async_trait]
impl Identity for Driver {
    async fn get_plugin_info(
        &self,
        _: Request<v1::GetPluginInfoRequest>,
    ) -> Result<Response<v1::GetPluginInfoResponse>, Status> {
        Ok(Response::new(v1::GetPluginInfoResponse {
            name: DRIVER_NAME.to_owned(),
            vendor_version: env!("CARGO_PKG_VERSION").to_owned(),
        }))
    }

    async fn get_plugin_capabilities(
        &self,
        _: Request<v1::GetPluginCapabilitiesRequest>,
    ) -> Result<Response<v1::GetPluginCapabilitiesResponse>, Status> {
        let kinds = [
            Type::Service(Service { r#type: service::Type::ControllerService.into() }),
            Type::Service(Service { r#type: service::Type::GroupControllerService.into() }),
            // Only this capability makes the provisioner name the first pod's node, and pass a topology on.
            Type::Service(Service { r#type: service::Type::VolumeAccessibilityConstraints.into() }),
            Type::VolumeExpansion(VolumeExpansion { r#type: volume_expansion::Type::Online.into() }),
        ];
        let metadata = Type::Service(Service { r#type: service::Type::SnapshotMetadataService.into() });
        let kinds = kinds.into_iter().chain(self.has_metadata.then_some(metadata));
        let capabilities = kinds.map(|kind| v1::PluginCapability { r#type: Some(kind) }).collect();
        Ok(Response::new(v1::GetPluginCapabilitiesResponse { capabilities }))
    }

    /// Answers without asking the apiserver: a failed probe restarts the driver, which would not end an
    /// outage there.
    async fn probe(&self, _: Request<v1::ProbeRequest>) -> Result<Response<v1::ProbeResponse>, Status> {
        Ok(Response::new(v1::ProbeResponse { ready: Some(true) }))
    }
}
