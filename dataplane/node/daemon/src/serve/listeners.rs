//! Listeners of `basaltd serve`, over TCP and RDMA.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;

use anyhow::Context;
use basalt_nvmf_rdma::{RdmaMeter, RdmaTarget, system};
use basalt_nvmf_target::{ListenerAddress, Target};
use basalt_nvmf_tcp::{TcpTarget, TcpTargetControl, TcpTargetOptions};
use basalt_nvmf_transport::{Endpoint, TransportKind};
use basalt_reactor::{Handle, Remote};

use super::local_users::LocalUsers;
use super::resident::Resident;

/// Pairs each address to listen on with the one that hosts are told.
pub(super) fn addresses(
    listen: &[Endpoint],
    advertise: &[SocketAddr],
) -> anyhow::Result<Vec<ListenerAddress>> {
    anyhow::ensure!(
        advertise.is_empty() || advertise.len() == listen.len(),
        "give one --advertise for each --listen, in the same order, or none"
    );
    let pair = |(at, &Endpoint { transport, address }): (usize, &Endpoint)| {
        let Some(advertise) = advertise.get(at) else {
            return Ok(ListenerAddress::new(address).over(transport));
        };
        anyhow::ensure!(
            !advertise.ip().is_unspecified(),
            "--advertise {advertise} is not an address that hosts can reach: name one of this machine's"
        );
        Ok(ListenerAddress::advertised(address, &advertise.ip().to_string(), advertise.port())?
            .over(transport))
    };
    listen.iter().enumerate().map(pair).collect()
}

/// Listening sockets, which subsystems share.
pub(crate) struct Listeners {
    transports: Resident<Transports>,
    controls: Vec<TcpTargetControl>,
    /// Refcounts by bound address.
    users: BTreeMap<Endpoint, usize>,
}

/// Targets of the first reactor. The other reactors take connections of the same listeners.
struct Transports {
    target: Arc<Target>,
    siblings: Vec<TcpTargetControl>,
    tcp: TcpTarget,
    rdma: Option<RdmaTarget>,
    meter: RdmaMeter,
}

impl Listeners {
    pub(super) fn start(
        first: &Remote,
        siblings: Vec<TcpTargetControl>,
        target: Arc<Target>,
        meter: RdmaMeter,
    ) -> anyhow::Result<Self> {
        let mut controls = siblings.clone();
        let transports = Resident::new(first, move |handle| {
            let tcp = TcpTarget::start(handle, Arc::clone(&target), TcpTargetOptions::default());
            Ok(Transports { target, siblings, tcp, rdma: None, meter })
        })?;
        controls.insert(0, transports.with(|transports, _| transports.tcp.control())?);
        Ok(Self { transports, controls, users: BTreeMap::new() })
    }

    /// TCP targets of all reactors, the first one first.
    pub(super) fn controls(&self) -> &[TcpTargetControl] {
        &self.controls
    }

    /// Listens, unless another user does already. Returns the address with the port that was bound.
    pub(super) fn acquire(
        &mut self,
        listener: ListenerAddress,
        users: LocalUsers,
    ) -> anyhow::Result<Endpoint> {
        let mut bound = Endpoint { transport: listener.transport(), address: listener.bind() };
        if !self.users.contains_key(&bound) {
            bound.address = self
                .transports
                .with(move |transports, handle| transports.listen(handle, &listener, users))??;
        }
        *self.users.entry(bound).or_default() += 1;
        Ok(bound)
    }

    /// Closes a listener once its last user has released it.
    pub(super) fn release(&mut self, bound: Endpoint) -> anyhow::Result<()> {
        match (self.users.remove(&bound), bound.transport) {
            (Some(users @ 2..), _) => drop(self.users.insert(bound, users - 1)),
            (_, TransportKind::Rdma) => self.transports.with(move |transports, _| {
                transports.rdma.iter().for_each(|rdma| rdma.stop_listening(bound.address));
            })?,
            (_, TransportKind::Tcp) => {
                for control in &self.controls {
                    control.stop_listening(bound.address)?;
                    // Messages are handled in order, so this answer means that the socket is closed.
                    control.stats()?;
                }
            }
        }
        Ok(())
    }
}

impl Transports {
    fn listen(
        &mut self,
        handle: &Handle,
        listener: &ListenerAddress,
        users: LocalUsers,
    ) -> anyhow::Result<SocketAddr> {
        if listener.transport() == TransportKind::Rdma {
            let remotes: Vec<_> = self.siblings.iter().map(|sibling| sibling.remote().clone()).collect();
            let rdma = self.rdma.get_or_insert_with(|| {
                RdmaTarget::start(handle, &remotes, Arc::clone(&self.target), system(), self.meter.clone())
            });
            let bound = rdma.listen(listener.clone());
            return bound.with_context(|| format!("cannot listen on rdma://{}", listener.bind()));
        }
        let address = self.tcp.listen_checked(listener.clone(), users.check(listener.bind()))?;
        for sibling in &self.siblings {
            sibling.accept_from(self.tcp.share(address)?, listener.clone().with_bound(address))?;
        }
        Ok(address)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_to_advertise_pair_with_listeners_in_order() {
        let listen = ["0.0.0.0:4420", "rdma://0.0.0.0:4420"].map(|text| text.parse().unwrap());
        let advertise = ["192.0.2.1:1", "192.0.2.2:2"].map(|text| text.parse().unwrap());
        let paired = addresses(&listen, &advertise).unwrap();
        assert_eq!(paired[1].to_string(), "rdma://0.0.0.0:4420 (advertised as 192.0.2.2 port 2)");
        assert!(addresses(&listen, &advertise[..1]).unwrap_err().to_string().contains("for each --listen"));
    }
}
