//! A node's traffic through a relay that reads it and flips bits in it.

use std::io::{self, Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicBool, AtomicU32};
use std::thread;

use basalt_e2e::cluster::Cluster;
use basalt_e2e::guest::Kernel;
use basalt_e2e::packages;
use serde_json::json;

use super::claim::MachineClaim;
use super::logins::{await_authentication, keys_rotate};
use super::machine::Machine;
use super::{iscsi, outages};

/// Beginning of the block that a test writes.
const TEXT: &str = "text of a pod";
/// Port under which the relay reaches the target. Nothing listens on it.
const ALIAS_PORT: u16 = 1;
/// First byte of a connection with TLS.
const HANDSHAKE_RECORD: u8 = 22;
/// Fewest bytes of ciphertext that count as a part of a write. A Connect command is shorter.
const WRITE_BYTES_MIN: usize = 1200;
/// Flips of one write that are more than Linux's `nvme_core.max_retries`.
const BEYOND_RETRIES: u32 = 8;
/// Writes a buffer directly for 3 s, while another process keeps changing it. The system calls are those of
/// x86-64: mmap, getrandom and pwrite.
const CHANGE_IN_FLIGHT: &str = r#"perl -MFcntl=O_RDWR,O_DIRECT -e '
    sysopen my $disk, $ARGV[0], O_RDWR | O_DIRECT or die "open: $!";
    my ($buffer, $end) = (syscall(9, 0, 65536, 3, 0x21, -1, 0), time + 3);
    my $child = fork or do { syscall 318, $buffer + 64 * int rand 1024, 64, 0 while time < $end; exit };
    syscall(18, fileno $disk, $buffer, 65536, 0) == 65536 or die "write: $!" until waitpid $child, 1' $data"#;
const HAS_STABLE_WRITES: &str = "grep -x 1 /sys/dev/block/$(stat -Lc %Hr:%Lr $data)/queue/stable_writes";
/// Installs Debian 13's tlshd in a guest, and gives the driver a `keyctl`, as its image does.
const INSTALL_TLSHD: &str = r#"mkdir -p /run/tools/{dev,proc,sys}; tar -x -C /run/tools -f tools.tar
    for folder in dev proc sys; do mount --bind /$folder /run/tools/$folder; done
    printf '%s\n' '#!/bin/sh' 'exec chroot /run/tools /usr/bin/keyctl "$@"' >keyctl; chmod +x keyctl
    ip link set lo up; ip address add 127.0.0.2/32 dev lo
    echo 1 >/sys/module/cryptomgr/parameters/notests
    printf '%s\n' '[authenticate]' keyrings=.nvme >/run/tools/etc/tlshd.conf"#;

pub(crate) fn the_initiator_encrypts(cluster: &Cluster) {
    Machine::local(cluster, |machine| is_protected(machine, "fuse", "Tls", 1).delete());
}

pub(crate) fn old_linux_has_digests(cluster: &Cluster) {
    iscsi::with_portals(cluster, Kernel::V6_1, |machine| {
        let claim = is_protected(machine, "auto", "Address", BEYOND_RETRIES);
        claim.sh(&format!("{HAS_STABLE_WRITES}; {CHANGE_IN_FLIGHT}"));
        claim.delete();
        let secret =
            MachineClaim::create(machine, "auto", "block", json!({"size": "64Mi", "encrypted": true}));
        secret.mount();
        await_authentication(&secret, "Tls");
        secret.delete();

        machine.sh(iscsi::START_DAEMONS);
        let claim = is_protected(machine, "iscsi", "Chap", 2);
        claim.sh(&format!("{HAS_STABLE_WRITES}; {CHANGE_IN_FLIGHT}"));
        claim.delete();
        machine.sh("not grep -rs auth.password /etc/iscsi/nodes");
    });
}

pub(crate) fn new_linux_encrypts(cluster: &Cluster) {
    let tools = packages::tls_archive(&mut |text| eprintln!("{text}")).unwrap();
    let test = |machine: &Machine| {
        machine.sh(INSTALL_TLSHD);
        let claim = is_protected(machine, "auto", "DhChap", BEYOND_RETRIES);
        claim.sh(&format!("{HAS_STABLE_WRITES}; {CHANGE_IN_FLIGHT}"));
        claim.delete();
        let secret =
            MachineClaim::create(machine, "auto", "block", json!({"size": "64Mi", "encrypted": true}));
        // After a reboot, the initiator may start later than the driver.
        machine.sh("stop KILL initiator; { sleep 10; start_initiator; } &>/dev/null &");
        secret.mount();
        await_authentication(&secret, "Tls");
        machine.sh("compgen -G '/dev/ublkb*'");
        secret.delete();

        machine.sh("chroot /run/tools tlshd --stderr &>tlshd.log & await grep -q libnl /proc/$!/maps");
        let claim = is_protected(machine, "nvme-tcp", "Tls", 1);
        claim.sh(CHANGE_IN_FLIGHT);
        claim.delete();
        let claim = MachineClaim::new(machine, "auto", "ext4");
        claim.mount();
        claim.write();
        claim.sh("grep '^/dev/nvme.* '$pod /proc/mounts");
        keys_rotate(&claim);
        outages::a_cut_off(&claim);
        await_authentication(&claim, "Tls");
        claim.delete();
        machine.sh("not grep -v tls-probe <(grep NVMe1R /proc/keys)");
    };
    Machine::boot(
        cluster,
        Kernel::V6_12,
        |guest| guest.memory_mib(2048).file("tools.tar", tools.path()),
        &[],
        test,
    );
}

/// Writes a block of a new claim, whose first `flips` attempts the relay damages. The write succeeds, the
/// volume has the right bytes, and the relay can read them only without TLS. Returns the claim, mounted.
fn is_protected<'a>(
    machine: &'a Machine,
    method: &'a str,
    authentication: &str,
    flips: u32,
) -> MachineClaim<'a> {
    let claim = MachineClaim::create(machine, method, "block", json!({"size": "64Mi", "replicas": 1}));
    let paths = if method == "iscsi" { "portals" } else { "paths" };
    let status = claim.wait("served", |status| status[paths][0].is_object());
    let relay = Relay::before(status[paths][0]["port"].as_u64().unwrap());
    claim.mount();
    await_authentication(&claim, authentication);
    claim.sh(&format!("{{ echo {TEXT}; head -c 4096 pattern; }} >block; truncate -s 4096 block"));
    relay.0.flips.store(flips, SeqCst);
    claim.sh("dd if=block of=$data bs=4K oflag=direct; dd if=$data bs=4K count=1 iflag=direct | cmp - block");
    assert_eq!(relay.0.flips.load(SeqCst), 0, "{method}");
    assert_eq!(relay.0.has_read_text.load(SeqCst), authentication != "Tls", "{method}");
    claim
}

/// Relay that gets the new connections to a port of 127.0.0.1 until it is dropped. Those that it has stay.
struct Relay(Arc<Tap>);

#[derive(Default)]
struct Tap {
    /// Number of writes that are still to be damaged.
    flips: AtomicU32,
    /// True once [`TEXT`] has passed, in either direction.
    has_read_text: AtomicBool,
}

impl Relay {
    fn before(port: u64) -> Self {
        packages::ensure(packages::NETWORK, &mut |text| eprintln!("{text}")).unwrap();
        let (listener, tap) = (TcpListener::bind("127.0.0.1:0").unwrap(), Arc::<Tap>::default());
        nft(&format!(
            "table ip relay {{ chain output {{ type nat hook output priority -100;
                tcp dport {port} dnat to {}; tcp dport {ALIAS_PORT} dnat to 127.0.0.1:{port}; }}; }}",
            listener.local_addr().unwrap()
        ));
        let relay = Self(Arc::clone(&tap));
        thread::spawn(move || {
            for host in listener.incoming().flatten() {
                let Ok(target) = TcpStream::connect(("127.0.0.1", ALIAS_PORT)) else { continue };
                for (from, to, is_from_host) in [(&host, &target, true), (&target, &host, false)] {
                    let (tap, from, to) =
                        (Arc::clone(&tap), from.try_clone().unwrap(), to.try_clone().unwrap());
                    thread::spawn(move || {
                        tap.forward(&from, &to, is_from_host).or(to.shutdown(Shutdown::Both))
                    });
                }
            }
        });
        relay
    }
}

impl Drop for Relay {
    fn drop(&mut self) {
        nft("delete table ip relay");
    }
}

impl Tap {
    fn forward(&self, mut from: &TcpStream, mut to: &TcpStream, is_from_host: bool) -> io::Result<()> {
        to.set_nodelay(true)?;
        let (mut buffer, mut first) = (vec![0; 1 << 16], None);
        while let count @ 1.. = from.read(&mut buffer)? {
            let bytes = &mut buffer[..count];
            let text = bytes.windows(TEXT.len()).position(|window| window == TEXT.as_bytes());
            self.has_read_text.fetch_or(text.is_some(), SeqCst);
            let is_tls = *first.get_or_insert(bytes[0]) == HANDSHAKE_RECORD;
            if let Some(at) = text.or((is_tls && count >= WRITE_BYTES_MIN).then_some(count / 2))
                && is_from_host
                && self.flips.fetch_update(SeqCst, SeqCst, |flips| flips.checked_sub(1)).is_ok()
            {
                bytes[at] ^= 1;
            }
            to.write_all(bytes)?;
        }
        Ok(())
    }
}

fn nft(commands: &str) {
    assert!(Command::new("nft").arg(commands).status().unwrap().success(), "{commands}");
}
