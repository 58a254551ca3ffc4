//! User-space TCP for the listeners of `basaltd serve`.

use anyhow::Context;
use basalt_nvmf_tcp::{TcpTargetControl, UserListener, UserSocket};
use basalt_nvmf_transport::TransportKind;
use basalt_xdp::{Backlog, Shard};

use super::Options;

/// Takes the listeners' segments from each interface of `--xdp`. This comes before the kernel listens, so
/// that no connection begins there and is then diverted.
pub(super) fn attach(options: &Options) -> anyhow::Result<Vec<Vec<Shard>>> {
    let tcp = options.listen.iter().filter(|listen| listen.transport == TransportKind::Tcp);
    let addresses: Vec<_> = tcp.map(|listen| listen.address).collect();
    let attach = |name: &String| {
        basalt_xdp::attach(name, &addresses, options.cores.cores().len())
            .with_context(|| format!("cannot use --xdp {name}"))
    };
    options.xdp.iter().map(attach).collect()
}

/// Starts each shard on a reactor, whose target accepts its connections.
pub(super) fn start(interfaces: Vec<Vec<Shard>>, targets: &[TcpTargetControl]) -> anyhow::Result<()> {
    for (shard, target) in interfaces.into_iter().flat_map(|shards| shards.into_iter().zip(targets)) {
        let reactors: Vec<_> = targets.iter().map(|target| target.remote().clone()).collect();
        target
            .accept_user(Box::new(move |handle| shard.start(handle, &reactors).map(listener)))
            .context("cannot start user-space TCP")?;
    }
    Ok(())
}

fn listener(backlog: Backlog) -> UserListener {
    Box::new(move |list, token| {
        let socket = backlog.accept()?;
        socket.watch(list, token);
        Some(UserSocket {
            local: socket.local_address(),
            peer: socket.peer_address(),
            on_login: Box::new(socket.on_login()),
            wire: Box::new(socket),
        })
    })
}
