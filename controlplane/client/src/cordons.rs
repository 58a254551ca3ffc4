//! Cordons of Kubernetes nodes.

use std::collections::BTreeMap;

use basalt_model::{Cordon, NodeName};
use basalt_proto::api;
use basalt_wire as wire;

use crate::{
    Client, ClientError,
    client::{call, control},
};

impl Client {
    /// The cordons by node.
    pub async fn cordons(&self) -> Result<BTreeMap<NodeName, Cordon>, ClientError> {
        let answer = call!(self, control.list_cordons, api::ListCordonsRequest {});
        Ok(answer.cordons.into_iter().map(wire::cordon::decode).collect::<Result<_, _>>()?)
    }
}
