//! Quotas, and the space of namespaces.

use basalt_model::{NamespaceUse, Quotas};
use basalt_proto::api;
use basalt_wire::quota as wire;

use crate::{
    Client, ClientError,
    client::{call, control},
};

impl Client {
    /// The quotas of namespaces.
    pub async fn quotas(&self) -> Result<Quotas, ClientError> {
        let answer = call!(self, control.get_quotas, api::GetQuotasRequest {});
        Ok(wire::decode(&answer.quotas.unwrap_or_default())?)
    }

    /// The namespaces that have data or a quota of their own: the fullest quota first, then the largest use.
    pub async fn namespaces(&self) -> Result<Vec<NamespaceUse>, ClientError> {
        let answer = call!(self, control.list_namespaces, api::ListNamespacesRequest {});
        Ok(answer.namespaces.iter().map(wire::decode_use).collect::<Result<_, _>>()?)
    }
}
