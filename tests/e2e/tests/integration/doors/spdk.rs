//! `basaltd serve --rpc-socket`, driven by SPDK's own client from PyPI.

use std::fs::{self, File};
use std::process::Command;
use std::time::Duration;

use basalt_e2e::cluster::XTASK_ENV;
use basalt_e2e::guest::Guest;
use basalt_e2e::packages;
use basalt_e2e::programs::Serve;
use serde_json::Value;
use tempfile::TempDir;

use super::{image, passes};

const SCRIPT: &str = include_str!("../../guest/spdk.sh");
const SECRET: &str = "DHHC-1:00:ERERERERERERERERERERERERERERERERERERERERERHYIEm8:";
const NQN: &str = "nqn.2016-06.io.spdk";
const IQN: &str = "iqn.2016-06.io.spdk";

/// Calls that make one target of each kind. [`Rig::fill`] fills in the words that begin with `$`.
const TARGETS: &str = "\
    bdev_aio_create $DIR/disk Aio0 4096
    bdev_lvol_create_lvstore Aio0 store
    bdev_lvol_create -l store -t volume 16
    bdev_malloc_create -b Malloc0 8 512
    bdev_malloc_create -b Malloc1 8 512
    bdev_malloc_create -b Malloc2 12 512
    keyring_file_add_key key0 $DIR/key
    nvmf_create_transport -t TCP -m 8 -c 8192
    nvmf_create_subsystem $NQN:open -a -s SPDK00000000000001 -d SPDK_Controller1
    nvmf_subsystem_add_ns $NQN:open store/volume
    nvmf_subsystem_add_listener $NQN:open -t tcp -a 127.0.0.1 -s $PORT0
    nvmf_create_subsystem $NQN:closed
    nvmf_subsystem_add_ns $NQN:closed Malloc0
    nvmf_subsystem_add_host $NQN:closed $NQN:guest --dhchap-key key0
    nvmf_subsystem_add_listener $NQN:closed -t tcp -a 127.0.0.1 -s $PORT1
    vhost_create_scsi_controller --cpumask 0x1 vhost.0
    vhost_scsi_controller_add_target vhost.0 1 Malloc1
    vhost_create_blk_controller --cpumask 0x2 -r vhost.1 Malloc1
    iscsi_create_portal_group 1 127.0.0.1:$PORT2
    iscsi_create_initiator_group 2 ANY 127.0.0.0/8
    iscsi_create_target_node disk1 alias Malloc1:0 1:2 64 -d";

struct Rig {
    folder: TempDir,
    ports: Vec<u16>,
}

impl Rig {
    fn new() -> Self {
        packages::ensure(packages::LIBISCSI, &mut |text| eprintln!("{text}")).unwrap();
        let folder = tempfile::tempdir().unwrap();
        File::create(folder.path().join("disk")).unwrap().set_len(1 << 30).unwrap();
        fs::write(folder.path().join("key"), SECRET).unwrap();
        Self { folder, ports: basalt_kube::free_ports(3).unwrap() }
    }

    fn fill(&self, text: &str) -> String {
        let text = text.replace("$DIR", self.folder.path().to_str().unwrap());
        let ports = self.ports.iter().enumerate();
        let text =
            ports.fold(text, |text, (at, port)| text.replace(&format!("$PORT{at}"), &port.to_string()));
        text.replace("$NQN", NQN).replace("$IQN", IQN)
    }

    fn start(&self, flags: &str) -> Serve {
        let flags =
            self.fill(&format!("--no-pin --cores=0,1 --rpc-socket=$DIR/rpc --vhost-dir=$DIR {flags}"));
        let flags: Vec<_> = flags.split_whitespace().map(str::to_owned).collect();
        Serve::start(&flags, &self.folder.path().join("log")).unwrap()
    }

    /// Gives the client a call on each line.
    fn call(&self, lines: &str) -> Result<String, String> {
        fs::write(self.folder.path().join("calls"), self.fill(lines)).unwrap();
        // xtask does not pass its standard input on.
        let client = ["python", "sh", "-c", r#"exec spdk-rpc -s "$0/rpc" <"$0/calls""#];
        run(Command::new(std::env::var_os(XTASK_ENV).unwrap()).args(client).arg(self.folder.path()))
    }

    fn libiscsi(&self, program: &str, url: &str) -> Result<String, String> {
        run(Command::new(program).arg(self.fill(&format!("iscsi://{url}"))))
    }
}

/// Returns the output of a success, or all that a failure has printed.
fn run(command: &mut Command) -> Result<String, String> {
    let output = command.output().unwrap();
    let [out, errors] = [output.stdout, output.stderr].map(|bytes| String::from_utf8(bytes).unwrap());
    if output.status.success() { Ok(out) } else { Err(out + &errors) }
}

#[track_caller]
fn refused(outcome: Result<String, String>, words: &str) {
    assert!(outcome.as_ref().is_err_and(|said| said.contains(words)), "{outcome:?}");
}

#[test]
#[ignore = "needs root, QEMU and built programs; cargo xtask test runs it"]
fn linux_uses_a_saved_configuration_while_it_changes() {
    let (image, rig) = (image(), Rig::new());
    let first = rig.start("");
    rig.call(TARGETS).unwrap();
    let saved = rig.call("save_config").unwrap();
    fs::write(rig.fill("$DIR/saved"), &saved).unwrap();
    drop(first);
    let _second = rig.start("--json=$DIR/saved");
    assert_eq!(rig.call("save_config").unwrap(), saved);
    let devices = rig.fill(
        "-chardev socket,id=scsi,path=$DIR/vhost.0 -device vhost-user-scsi-pci,chardev=scsi \
         -chardev socket,id=blk,path=$DIR/vhost.1 -device vhost-user-blk-pci,chardev=blk",
    );
    let guest = Guest::new(&image)
        .deadline(Duration::from_secs(900))
        .shared_memory()
        .qemu_args(devices.split(' '))
        .env("NQN", NQN)
        .env("SECRET", SECRET)
        .env("PORTS", &rig.fill("$PORT0 $PORT1"))
        .hook("rpc", |words| {
            let outcome = rig.call(&words.join(" ").replace(" + ", "\n"));
            i32::from(outcome.inspect_err(|said| println!("{said}")).is_err())
        });
    passes(guest, SCRIPT);
    assert!(rig.libiscsi("iscsi-inq", "127.0.0.1:$PORT2/$IQN:disk1/0").unwrap().contains("Malloc disk"));
}

#[test]
#[ignore = "needs root and built programs; cargo xtask test runs it"]
fn each_iscsi_target_has_its_own_portals_netmasks_and_secret() {
    let rig = Rig::new();
    let _serve = rig.start("--device=null --iscsi=127.0.0.1:$PORT0 --iqn=$IQN:flags --nqn=$NQN:flags");
    rig.call(
        "bdev_null_create Null0 8 512
         iscsi_create_portal_group 7 127.0.0.1:$PORT1
         iscsi_create_initiator_group 1 ANY 127.0.0.1
         iscsi_create_initiator_group 2 ANY 127.0.1.0/24
         iscsi_create_target_node near alias Null0:3 7:1 64 -r -g 1
         iscsi_create_target_node far alias Null0:0 7:2 64 -d",
    )
    .unwrap();
    let near = "alice%secret-of-alice@127.0.0.1:$PORT1/$IQN:near/3";
    let far = "127.0.0.1:$PORT1/$IQN:far/0";
    for url in [near, far, "127.0.0.1:$PORT1/$IQN:flags/0"] {
        refused(rig.libiscsi("iscsi-inq", url), "Authorization failure");
    }
    rig.call("iscsi_create_auth_group 1 -c 'user:alice secret:secret-of-alice'").unwrap();
    rig.libiscsi("iscsi-inq", near).unwrap();
    refused(rig.libiscsi("iscsi-inq", &near.replace("PORT1", "PORT0")), "Authorization failure");
    refused(rig.libiscsi("iscsi-inq", "127.0.0.1:$PORT1/$IQN:near/3"), "Authentication failure");
    let listed = rig.libiscsi("iscsi-ls", "127.0.0.1:$PORT0").unwrap();
    let expected =
        "Target:$IQN:near Portal:127.0.0.1:$PORT1,7\nTarget:$IQN:flags Portal:127.0.0.1:$PORT0,1\n";
    assert_eq!(listed, rig.fill(expected));
    rig.call(
        "iscsi_initiator_group_add_initiators 2 -m 127.0.0.0/30
         iscsi_delete_portal_group 7
         iscsi_create_portal_group 7 127.0.0.1:$PORT1
         iscsi_target_node_add_pg_ig_maps $IQN:far 7:2",
    )
    .unwrap();
    rig.libiscsi("iscsi-inq", far).unwrap();
    refused(rig.libiscsi("iscsi-inq", near), "Authorization failure");
    refused(rig.call("iscsi_set_discovery_auth -r -g 1"), "does not support an auth group for discovery");
    refused(rig.call("nvmf_delete_subsystem $NQN:flags"), "comes from the daemon's flags");
    let subsystems: Value = serde_json::from_str(&rig.call("nvmf_get_subsystems").unwrap()).unwrap();
    assert_eq!(subsystems[0]["subtype"], "Discovery");
    assert_eq!(subsystems[1]["namespaces"][0]["bdev_name"], "Device1");
}
