//! Division of a class's mount options between the NFS mounts and the server's file system.

use std::net::IpAddr;

use basalt_crds::share::{PORT, Request};
use rustix::mount::MountFlags;
use tonic::Status;

use crate::node::Result;
use crate::node::mounts::Options;

/// Options of every NFS mount (nfs(5)). A hard mount never gives up. Its timeouts do not reach TCP: a
/// connection to a silent server lasts for one NFS lease (`nfs4_set_lease_period` in Linux).
const FIXED: [&str; 6] = ["vers=4.1", "hard", "timeo=30", "retrans=1", "noresvport", "sec=sys"];
/// Names of the options that go to the NFS mount.
const OF_CLIENT: &str = "ac noac actimeo acregmin acregmax acdirmin acdirmax cto nocto lookupcache rdirplus \
    nordirplus rsize wsize nconnect sync async context fscontext defcontext rootcontext";
/// Names of the options that would lose data or locks in a failover, or contradict the fixed ones.
/// Other options of NFS 4 are refused too, as the server's file system would not mount with them.
const REFUSED: &str = "soft softerr softreval nolock local_lock vers nfsvers minorversion timeo retrans \
    resvport sec xprtsec proto udp rdma port addr bg fg retry clientaddr sharecache nosharecache fsc nofsc \
    nointr nosoftreval migration nomigration max_connect trunkdiscovery notrunkdiscovery";
/// Options that change nothing.
const IMPLIED: [&str; 5] = ["nfsvers=4.1", "tcp", "proto=tcp", "intr", "lock"];

/// Returns the options of a node's mount.
pub(super) fn of_client(given: &Options, server: IpAddr) -> Result<Options> {
    if let Some(option) = chosen(given).find(|option| is_among(REFUSED, option)) {
        return Err(Status::invalid_argument(format!(
            "a shared file system is always mounted with {}: remove {option:?} from the mountOptions of its \
             PersistentVolume and class",
            FIXED.join(",")
        )));
    }
    let transport = if server.is_ipv4() { "tcp" } else { "tcp6" };
    let mut data = vec![FIXED.join(","), format!("proto={transport},addr={server},port={PORT}")];
    data.extend(chosen(given).filter(|option| is_among(OF_CLIENT, option)).map(str::to_owned));
    Ok(Options { flags: given.flags, data })
}

/// Returns the options of the server's mount.
///
/// Clients take a change of metadata as durable once it is answered, but Ganesha syncs only for WRITE and
/// COMMIT. Without `dirsync`, a failover would undo renames and leave stale handles. `share/metadata.c` syncs
/// the attributes of files.
pub(in crate::node) fn of_server(request: &Request) -> Result<Vec<String>> {
    let given = Options::parse(&request.mount_options)?;
    let own = chosen(&given).filter(|option| !is_among(OF_CLIENT, option) && !is_among(REFUSED, option));
    let noatime = given.flags.contains(MountFlags::NOATIME).then_some("noatime");
    Ok(own.chain(noatime).chain(["dirsync"]).map(str::to_owned).collect())
}

fn chosen(given: &Options) -> impl Iterator<Item = &str> {
    given
        .data
        .iter()
        .map(String::as_str)
        .filter(|option| !FIXED.contains(option) && !IMPLIED.contains(option))
}

fn is_among(names: &str, option: &str) -> bool {
    names.split(' ').any(|name| option.split('=').next() == Some(name))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_option_goes_to_its_side_and_unsafe_ones_are_refused() {
        let client = |text: &str| of_client(&Options::parse(&[text.to_owned()])?, "fd00::1".parse().unwrap());
        let given = r#"noatime,discard,hard,nfsvers=4.1,actimeo=1,context="a:b,c""#;
        let expected = ["proto=tcp6,addr=fd00::1,port=2049", "actimeo=1", r#"context="a:b,c""#];
        assert_eq!(client(given).unwrap().data[1..], expected);
        let mut request = Request::default();
        request.mount_options = vec![given.into(), "soft".into()];
        assert_eq!(of_server(&request).unwrap(), ["discard", "noatime", "dirsync"]);
        for bad in ["soft", "vers=3", "local_lock=all", "timeo=600", "nosharecache"] {
            assert!(client(bad).unwrap_err().message().contains(&format!("remove {bad:?}")));
        }
    }
}
