//! Faults of one node.

use anyhow::Result;
use rustix::process::Signal;

use super::{Fabric, LinkFault, Node};

/// Fault of one node.
#[derive(Clone, Copy, Debug)]
pub enum Fault {
    /// SIGKILL of its daemon.
    Kill,
    /// SIGSTOP of its daemon.
    Pause,
    /// Fault of its link.
    Link(LinkFault),
    /// Full file system under its sparse disk.
    FullDisk,
}

impl Fault {
    /// Begins the fault.
    ///
    /// # Errors
    /// The tool that failed.
    pub fn strike(self, fabric: &Fabric, node: Node) -> Result<()> {
        match self {
            Self::Kill => fabric.signal(node, Signal::KILL),
            Self::Pause => fabric.signal(node, Signal::STOP),
            Self::Link(fault) => fabric.network.strike(node, fault),
            Self::FullDisk => Ok(fabric.file_system(node).fill()?),
        }
    }

    /// Ends the fault.
    ///
    /// # Errors
    /// The tool that failed.
    pub fn heal(self, fabric: &Fabric, node: Node) -> Result<()> {
        match self {
            Self::Kill => fabric.restart(node),
            Self::Pause => fabric.signal(node, Signal::CONT),
            Self::Link(_) => fabric.network.heal(),
            Self::FullDisk => Ok(fabric.file_system(node).free()?),
        }
    }
}
