//! Persistent reservations of Linux's kernel on a volume of the cluster.

use std::time::Duration;

use basalt_e2e::cluster::Cluster;
use basalt_e2e::guest::{Guest, Image, Kernel};
use basalt_wait::until;
use rustix::process::Signal;
use serde_json::Value;

use super::{ONLINE_DEADLINE, delete, online, other_host, restarted, signal, unreplicated};

pub(super) fn outlive_daemons_and_leaders(cluster: &Cluster) {
    let image = Image::ensure(&mut |text| eprintln!("{text}")).unwrap();
    for kernel in Kernel::ALL {
        cluster.apply(&unreplicated("reserved", "64Mi")).unwrap();
        let object = online(cluster, "reserved");
        let (path, nqn) = (&object["status"]["paths"][0], object["status"]["nqn"].as_str().unwrap());
        let port = path["port"].as_u64().unwrap().try_into().unwrap();
        let daemon = format!("basaltd-{}", path["node"].as_str().unwrap());
        let outcome = Guest::new(&image)
            .kernel(kernel)
            .env("KERNEL", kernel.series())
            .env("ADDRESS", "10.0.2.2")
            .env("PORT", &path["port"].to_string())
            .env("NQN", nqn)
            .hook("other", |words| other_host::act(port, nqn, words))
            .hook("restart", |words| {
                restart(cluster, if words == ["leader"] { leader(cluster) } else { daemon.clone() });
                let served = until("the other host reads", ONLINE_DEADLINE, || {
                    match other_host::act(port, nqn, &["read"]) {
                        0 => Ok(()),
                        status => Err(format!("status {status}")),
                    }
                });
                i32::from(served.inspect_err(|timed_out| eprintln!("{timed_out}")).is_err())
            })
            .deadline(Duration::from_secs(420))
            .run(concat!(include_str!("../guest/volume.sh"), include_str!("../guest/reservations.sh")))
            .unwrap();
        assert_eq!(outcome.status, 0, "Linux {}: {}", kernel.series(), outcome.output);
        delete(cluster, "reserved");
    }
}

/// Process of the member that leads.
fn leader(cluster: &Cluster) -> String {
    let status: Value = serde_json::from_str(&cluster.basalt(&["--output=json", "status"]).unwrap()).unwrap();
    format!("control-{}", status["leader"])
}

fn restart(cluster: &Cluster, process: String) {
    let killed = cluster.pid(&process).unwrap();
    signal(cluster, &process, Signal::KILL);
    restarted(cluster, &process, killed);
}
