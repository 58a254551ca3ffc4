//! A loopback network of its own, in which the connections of one daemon can be cut. It needs root.
//!
//! Clear text is allowed only on loopback, where all daemons have one address. So each runs under a group of
//! its own, and nftables marks every connection on which a socket of that group has sent (nft(8), "Meta
//! expressions").

use std::process::Command;

use anyhow::Result;

use crate::local::output;
use crate::namespace::Namespace;

/// Group id of the first daemon.
const FIRST_GROUP: u32 = 61_000;

/// Runs `work` in a new network for so many daemons.
pub(crate) fn within<T: Send>(nodes: u8, work: impl FnOnce() -> Result<T> + Send) -> Result<T> {
    let namespace = Namespace::new()?;
    namespace.ip("link set lo up")?;
    namespace.within(|| {
        let mark = |node| format!("meta skgid {} ct mark set ct mark | {}; ", group(node), 1 << node);
        let marks: String = (0..nodes).map(mark).collect();
        nft(&format!("table ip faults {{ chain sent {{ type filter hook output priority 0; {marks}}}; }}"))?;
        nft("table ip faults { chain lost { type filter hook input priority 0; }; }")?;
        work()
    })
}

/// Returns the group id of a daemon.
pub(super) fn group(node: u8) -> u32 {
    FIRST_GROUP + u32::from(node)
}

/// Loses all packets from and to a daemon. They are dropped where they arrive, so no sender learns of it.
pub(crate) fn cut(node: u8) -> Result<()> {
    nft(&format!("add rule ip faults lost ct mark & {} != 0 drop", 1 << node))
}

pub(crate) fn heal() -> Result<()> {
    nft("flush chain ip faults lost")
}

fn nft(commands: &str) -> Result<()> {
    output(Command::new("nft").arg(commands)).map(drop)
}
