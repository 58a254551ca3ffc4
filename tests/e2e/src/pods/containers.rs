//! Basalt's images and containers in the nodes' containerd.

use anyhow::{Context, Result, ensure};
use basalt_kube::Nodes;

use super::Pods;

const PROGRAMS: [&str; 5] =
    ["basalt-operator", "basalt-control", "basaltd", "basalt-csi", "basalt-initiator"];
const VERSION: &str = env!("CARGO_PKG_VERSION");

impl Pods {
    /// Gives the images of all programs another tag.
    pub fn tag_images(&self, version: &str) -> Result<()> {
        PROGRAMS.iter().try_for_each(|program| self.tag_image(program, &format!("{program}:{version}")))
    }

    /// Gives a program's image another name on the nodes that have it.
    pub fn tag_image(&self, program: &str, name: &str) -> Result<()> {
        let (old, new) = (format!("basalt.local/{program}:{VERSION}"), format!("basalt.local/{name}"));
        for node in Nodes::NAMES.into_iter().filter(|node| program != "basalt-operator" || *node == "node-1")
        {
            self.nodes.run(node, &["ctr", "--namespace=k8s.io", "images", "tag", "--force", &old, &new])?;
        }
        Ok(())
    }

    /// Sends SIGKILL to the containers of this name on a node, once one runs.
    pub fn kill_program(&self, node: &str, name: &str) -> Result<()> {
        super::wait_until(&format!("{name} is killed on {node}"), || {
            let pods = self.list("/api/v1/namespaces/basalt/pods")?;
            let running: Vec<_> = pods
                .iter()
                .filter(|pod| pod["spec"]["nodeName"] == node)
                .filter_map(|pod| pod["status"]["containerStatuses"].as_array())
                .flatten()
                .filter(|container| container["name"] == name && container["state"]["running"].is_object())
                .collect();
            ensure!(!running.is_empty(), "it does not run");
            for container in running {
                let id = container["containerID"].as_str().and_then(|id| id.strip_prefix("containerd://"));
                let id = id.context("the container has no id")?;
                self.nodes
                    .run(node, &["ctr", "--namespace=k8s.io", "tasks", "kill", "--signal=SIGKILL", id])?;
            }
            Ok(())
        })
    }
}
