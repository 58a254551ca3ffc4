//! Cordons of Kubernetes nodes.

use std::collections::BTreeMap;

use basalt_model::{Cordon, NodeName};
use basalt_proto::api;
use basalt_wire as wire;

use crate::{Client, ClientError, client::control};

impl Client {
    /// The cordons by node.
    pub async fn cordons(&self) -> Result<BTreeMap<NodeName, Cordon>, ClientError> {
        let request = api::ListCordonsRequest {};
        let answer = self
            .call(request, |channel, request| async move { control(channel).list_cordons(request).await })
            .await?;
        Ok(answer.cordons.into_iter().map(wire::cordon::decode).collect::<Result<_, _>>()?)
    }
}
