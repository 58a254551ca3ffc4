//! Rigs for large clusters (docs/develop/scale-rigs.md). Each runs the programs beside this one.

mod daemons;
mod kubernetes;
mod members;
pub(crate) mod prometheus;

use anyhow::Result;

/// Rig of `basalt-bench scale`.
#[derive(clap::Subcommand)]
pub(crate) enum Rig {
    /// Three real members with hollow daemons over gRPC: creations, a soak, the leader's kill, a zone's loss
    Members(members::Arguments),
    /// Three real daemons with many volumes: their idle cost, a kill, a stop, a cut, and too little CPU time
    Daemons(daemons::Arguments),
    /// A real API server with the operator and the CSI controller: creations, writes, `status` and the page
    Kubernetes(kubernetes::Arguments),
}

pub(crate) fn run(rig: &Rig, json: bool) -> Result<()> {
    match rig {
        Rig::Members(arguments) => members::run(arguments, json),
        Rig::Daemons(arguments) => daemons::run(arguments, json),
        Rig::Kubernetes(arguments) => kubernetes::run(arguments, json),
    }
}
