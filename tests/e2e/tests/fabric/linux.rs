//! Faults under Linux's native multipath, in a guest.

use std::cell::Cell;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use basalt_e2e::fabric::{Fabric, Fault, LinkFault, Node};
use basalt_e2e::guest::{Guest, Image, Kernel};

/// Runs guest/multipath.sh, which strikes the volume's target through the hook `target`.
pub(crate) fn fails_over(fabric: &Fabric, kernel: Kernel) -> Result<()> {
    let name = &format!("linux-{}", kernel.series().replace('.', "-"));
    let nqn = fabric.volume(name, "16Mi", 3)?;
    let struck = Cell::new(None::<(Fault, Node)>);
    let strike = |fault: Fault| {
        let node = fabric.target(name)?;
        struck.set(Some((fault, node)));
        fault.strike(fabric, node)
    };
    let act = |words: &[&str]| match words {
        ["kill"] => strike(Fault::Kill),
        ["pause"] => strike(Fault::Pause),
        ["cut"] => strike(Fault::Link(LinkFault::Cut)),
        ["move"] => Ok(fabric.cluster.basalt(&["volume", "move", name]).map(drop)?),
        ["heal"] => {
            let (fault, node) = struck.take().context("nothing to heal")?;
            fabric.degraded(name)?;
            fault.heal(fabric, node)?;
            fabric.healthy(name).map(drop)
        }
        other => bail!("the script asks for {other:?}"),
    };
    let (image, first) = (Image::ensure(&mut |_| ())?, Node::ALL[0].address());
    let outcome = Guest::new(&image)
        .kernel(kernel)
        .env("ADDRESS", &first.ip().to_string())
        .env("PORT", &first.port().to_string())
        .env("NQN", &nqn)
        .deadline(Duration::from_secs(600))
        .hook("target", |words| act(words).inspect_err(|error| eprintln!("{error:#}")).is_err().into())
        .run(concat!(include_str!("../guest/volume.sh"), include_str!("../guest/multipath.sh")))?;
    eprintln!("{}", outcome.output);
    ensure!(outcome.status == 0, "the guest's script failed");
    fabric.delete("volumes", name)
}
