//! Tests of `basaltd serve` alone, as its supervisor sees it.

use std::fs;
use std::net::SocketAddr;
use std::time::Duration;

use basalt_e2e::mounts::{ReadOnlyDisk, StallingDisk, has_write_in_flight};
use basalt_e2e::programs::{Serve, program};
use basalt_e2e::{http, packages, promtool};
use basalt_nvme_wire::pdu::Digests;
use basalt_nvme_wire::reservation::{PersistenceChange, Register, RegisterAction, ReservationKey};
use basalt_nvmf_host::HostOptions;
use basalt_nvmf_tcp::host::TcpHostOptions;
use basalt_nvmf_tcp::host::blocking::Session;
use basalt_nvmf_transport::{HostId, Nqn};
use basalt_wait::{eventually, pause, until};

const NQN: &str = "nqn.2026-01.storage.basalt:serve-test";

#[test]
#[ignore = "needs root and built programs; cargo xtask test runs it"]
fn a_disk_that_hangs_in_a_write_of_a_killed_daemon_is_not_handed_to_the_next_one() {
    let dir = tempfile::tempdir().unwrap();
    let disk = StallingDisk::make(dir.path(), 16).unwrap();
    let address = SocketAddr::from(([127, 0, 0, 1], basalt_kube::free_ports(1).unwrap()[0]));
    let arguments = [
        "--no-pin".to_owned(),
        format!("--listen={address}"),
        format!("--nqn={NQN}"),
        format!("--device=file,path={}", disk.path().display()),
    ];
    let mut daemon = Serve::start(&arguments, &dir.path().join("basaltd.log")).unwrap();
    connect(address).write(1, 0, &[1; 4096]).unwrap();
    disk.stall().unwrap();
    let writer = std::thread::spawn(move || connect(address).write(1, 0, &[2; 4096]));
    eventually("the write reaches the disk", Duration::from_secs(30), || {
        assert!(has_write_in_flight(disk.path()).unwrap());
    });
    daemon.kill();
    writer.join().unwrap().unwrap_err();
    // The next daemon must not get the disk: the hanging write would replace data that it has acknowledged.
    let refused = daemon.restart().unwrap_err().to_string();
    assert!(refused.contains("the disk is in use"), "{refused}");
    disk.go_on().unwrap();
    daemon.restart().unwrap();
    let session = connect(address);
    assert!(session.read(1, 0, 8).unwrap() == [2; 4096]);
    session.write(1, 0, &[3; 4096]).unwrap();
    pause("the old write must not land", Duration::from_millis(500));
    assert!(session.read(1, 0, 8).unwrap() == [3; 4096]);
    session.disconnect().unwrap();
}

#[test]
#[ignore = "needs root and built programs; cargo xtask test runs it"]
fn what_cannot_be_written_or_understood_is_not_served() {
    let dir = tempfile::tempdir().unwrap();
    let state = dir.path().join("state");
    let address = SocketAddr::from(([127, 0, 0, 1], basalt_kube::free_ports(1).unwrap()[0]));
    let start = |device: &str| {
        let arguments = [
            "--no-pin".to_owned(),
            format!("--listen={address}"),
            format!("--nqn={NQN}"),
            format!("--state={}", state.display()),
            format!("--device={device}"),
        ];
        Serve::start(&arguments, &dir.path().join("basaltd.log"))
    };
    let disk = ReadOnlyDisk::make(dir.path(), 1).unwrap();
    let refused = start(&format!("file,path={}", disk.path().display())).unwrap_err().to_string();
    assert!(refused.contains("the disk is read-only"), "{refused}");

    let daemon = start("ram,size=1MiB").unwrap();
    let (action, persistence) = (RegisterAction::Register, PersistenceChange::On);
    let (current, new) = (ReservationKey(0), ReservationKey(7));
    let register = Register { action, ignore_key: false, persistence, current, new };
    connect(address).register(1, register).unwrap();
    drop(daemon);
    let kept: Vec<_> = fs::read_dir(state.join("reservations")).unwrap().collect();
    let [Ok(kept)] = &kept[..] else { panic!("one namespace, one file: {kept:?}") };
    let mut bytes = fs::read(kept.path()).unwrap();
    bytes[20] ^= 1;
    fs::write(kept.path(), bytes).unwrap();
    let refused = start("ram,size=1MiB").unwrap_err().to_string();
    assert!(refused.contains(&kept.path().display().to_string()), "{refused}");
    assert!(refused.contains("the saved reservation is damaged"), "{refused}");
}

#[test]
#[ignore = "needs built programs; cargo xtask test runs it"]
fn a_dirty_cache_outlives_sigkill_and_is_required_until_it_is_drained() {
    let dir = tempfile::tempdir().unwrap();
    let [slow, fast, away] = ["slow", "fast", "away"].map(|name| dir.path().join(name));
    for disk in [&slow, &fast] {
        fs::File::create(disk).unwrap().set_len(16 << 20).unwrap();
    }
    let ports = basalt_kube::free_ports(2).unwrap();
    let [served, metrics] = [0, 1].map(|index| SocketAddr::from(([127, 0, 0, 1], ports[index])));
    let start = |options: &str| {
        let arguments = [
            "--no-pin".to_owned(),
            format!("--listen={served}"),
            format!("--metrics-listen={metrics}"),
            format!("--nqn={NQN}"),
            format!("--state={}", dir.path().join("state").display()),
            format!("--device=file,path={}{options}", slow.display()),
        ];
        Serve::start(&arguments, &dir.path().join("basaltd.log"))
    };
    let is_on_slow_disk = |data: &[u8]| fs::read(&slow).unwrap().starts_with(data);
    let cached = format!(",cache={},cache-mode=write-back", fast.display());
    // The cleaner may be faster than the kill, so this repeats until the cache alone has the data.
    let mut stamps = 1_u64..;
    let mut kill_dirty = || {
        until("a kill leaves dirty data", Duration::from_secs(30), || {
            let (mut daemon, data) =
                (start(&cached).unwrap(), stamps.next().unwrap().to_le_bytes().repeat(4096));
            let session = connect(served);
            // Writes go through until the label says dirty.
            eventually("the cache takes dirty data", Duration::from_secs(20), || {
                session.write(1, 0, &[0xff; 4096]).unwrap();
                assert!(http::metric(metrics, "basalt_cache_dirty_bytes") > Some(0.0));
            });
            session.write(1, 0, &data).unwrap();
            daemon.kill();
            (!is_on_slow_disk(&data)).then_some(data).ok_or("the slow disk has it")
        })
        .unwrap()
    };

    let data = kill_dirty();
    fs::rename(&fast, &away).unwrap();
    for options in [&cached, ""] {
        let refused = start(options).unwrap_err().to_string();
        assert!(refused.contains("its newest data is in the cache"), "{refused}");
    }
    fs::rename(&away, &fast).unwrap();
    fs::rename(&slow, &away).unwrap();
    fs::File::create(&slow).unwrap().set_len(16 << 20).unwrap();
    let refused = start(&cached).unwrap_err().to_string();
    assert!(refused.contains("another disk had this path"), "{refused}");
    fs::rename(&away, &slow).unwrap();
    let daemon = start(&cached).unwrap();
    let session = connect(served);
    let blocks = 32_768 >> session.facts().namespaces[0].block_shift;
    assert!(session.read(1, 0, blocks).unwrap() == data);
    drop((session, daemon));

    let data = kill_dirty();
    drop(start("").unwrap());
    assert!(is_on_slow_disk(&data));
    fs::remove_file(&fast).unwrap();
    start(&cached).unwrap();
}

fn connect(address: SocketAddr) -> Session {
    let host = Nqn::new("nqn.2026-01.storage.basalt:writer").unwrap();
    let host = HostOptions::new(Nqn::new(NQN).unwrap(), host, HostId([0xd1; 16]));
    Session::connect(&TcpHostOptions { address, host, digests: Digests::default() }).unwrap()
}

#[test]
#[ignore = "needs built programs; cargo xtask test runs it"]
fn a_daemon_alone_has_metrics_and_probes() {
    let dir = tempfile::tempdir().unwrap();
    let ports = basalt_kube::free_ports(2).unwrap();
    let [served, metrics] = [0, 1].map(|place| SocketAddr::from(([127, 0, 0, 1], ports[place])));
    let arguments = [
        "--no-pin".to_owned(),
        format!("--listen={served}"),
        format!("--metrics-listen={metrics}"),
        format!("--nqn={NQN}"),
        "--device=ram,size=16MiB".to_owned(),
    ];
    let daemon = Serve::start(&arguments, &dir.path().join("basaltd.log")).unwrap();
    assert_eq!(http::get(metrics, "/healthz").unwrap().0, 200);
    assert_eq!(http::get(metrics, "/readyz").unwrap().0, 200, "{}", daemon.said().unwrap());
    packages::ensure(packages::PROMETHEUS, &mut |text| eprintln!("{text}")).unwrap();
    connect(served).write(1, 0, &[1; 4096]).unwrap();
    let wanted = [
        "basalt_target_subsystems 1",
        "basalt_reactor_turns_total{reactor=\"0\"} ",
        "process=\"basaltd\"",
        "basalt_namespace_io_operations_total{nsid=\"1\",kind=\"write\"} 1",
        "basalt_namespace_io_seconds_count{nsid=\"1\",kind=\"write\"} 1",
        "basalt_reactor_busy_seconds_total{reactor=\"0\"} 0.",
    ];
    until(&format!("the metrics have {wanted:?}"), Duration::from_secs(20), || {
        let body = promtool::check_metrics(metrics).unwrap();
        if wanted.iter().all(|series| body.contains(series)) { Ok(()) } else { Err(body) }
    })
    .unwrap();
}

#[test]
#[ignore = "needs built programs; cargo xtask test runs it"]
fn hosts_authenticate_by_files_that_sighup_reads_again() {
    const HOST: &str = "nqn.2026-01.storage.basalt:prover";
    const OLD: &str = "DHHC-1:00:ERERERERERERERERERERERERERERERERERERERERERHYIEm8:";
    const NEW: &str = "DHHC-1:01:IiIiIiIiIiIiIiIiIiIiIiIiIiIiIiIiIiIiIiIiIiIGuf2I:";
    let dir = tempfile::tempdir().unwrap();
    let file = |name: &str, secret: &str| {
        fs::write(dir.path().join(name), format!("host = {HOST}\nsecret = {secret}\n")).unwrap();
        format!("--dhchap={}", dir.path().join(name).display())
    };
    let ports = basalt_kube::free_ports(2).unwrap();
    let [served, metrics] = [0, 1].map(|place| SocketAddr::from(([127, 0, 0, 1], ports[place])));
    let arguments = [
        "--no-pin".to_owned(),
        format!("--listen={served}"),
        format!("--metrics-listen={metrics}"),
        format!("--nqn={NQN}"),
        "--device=ram,size=1MiB".to_owned(),
        file("target", OLD),
    ];
    let daemon = Serve::start(&arguments, &dir.path().join("basaltd.log")).unwrap();
    let verify = |flag: &str| {
        let mut command = std::process::Command::new(program("kubectl-basalt").unwrap());
        command.args(["verify", "--size=128KiB", "--overwrite", "--nqn", NQN, flag]);
        let output = command.arg(format!("--address={served}")).output().unwrap();
        if output.status.success() { Ok(()) } else { Err(String::from_utf8(output.stderr).unwrap()) }
    };
    let reload = |secret: &str, answer: &str| {
        file("target", secret);
        daemon.hang_up();
        eventually(answer, Duration::from_secs(20), || assert!(daemon.said().unwrap().contains(answer)));
    };
    let (old, new) = (file("old", OLD), file("new", NEW));
    verify(&old).unwrap();
    assert!(verify("--digests").unwrap_err().contains("does not allow host"), "also on loopback");
    assert!(verify("--digests").unwrap_err().contains("give its file with --dhchap"));
    assert!(verify(&format!("--host-nqn={HOST}")).unwrap_err().contains("--dhchap"));
    reload(&NEW.replace("Gu", "gu"), "keeps its earlier credentials");
    verify(&old).unwrap();
    reload(NEW, "were read again");
    for _ in 0..2 {
        assert!(verify(&old).unwrap_err().contains("a secret is wrong"));
    }
    verify(&new).unwrap();
    let said = daemon.said().unwrap();
    assert_eq!(said.matches("the host's secret is wrong").count(), 1, "{said}");
    assert!(!said.contains("ERER") && !said.contains("IiIi"), "{said}");
    eventually("both failures are counted", Duration::from_secs(20), || {
        assert!(
            http::get(metrics, "/metrics")
                .unwrap()
                .1
                .contains("basalt_target_authentication_failures_total 2")
        );
    });
}

const TLS_HOST: &str = "nqn.2026-01.storage.basalt:prover";
const TLS_KEYS: [&str; 2] = [
    "NVMeTLSkey-1:00:ERERERERERERERERERERERERERERERERERERERERERHYIEm8:",
    "NVMeTLSkey-1:01:IiIiIiIiIiIiIiIiIiIiIiIiIiIiIiIiIiIiIiIiIiIGuf2I:",
];

/// Writes the file of a host with carriage returns as line ends, and returns its flag.
fn psk_file(path: std::path::PathBuf, key: &str) -> String {
    fs::write(&path, format!("host = {TLS_HOST}\rkey = {key}\r")).unwrap();
    format!("--tls-psk={}", path.display())
}

/// Starts a daemon that requires the first of [`TLS_KEYS`]. Returns it with its listener and its metrics.
fn serve_tls(dir: &std::path::Path) -> (Serve, [SocketAddr; 2]) {
    let ports = basalt_kube::free_ports(2).unwrap();
    let [served, metrics] = [0, 1].map(|place| SocketAddr::from(([127, 0, 0, 1], ports[place])));
    let arguments = [
        "--no-pin".to_owned(),
        format!("--listen={served}"),
        format!("--metrics-listen={metrics}"),
        format!("--nqn={NQN}"),
        "--device=ram,size=1MiB".to_owned(),
        "--allow-host=nqn.2026-01.storage.basalt:other".to_owned(),
        psk_file(dir.join("target"), TLS_KEYS[0]),
    ];
    (Serve::start(&arguments, &dir.join("basaltd.log")).unwrap(), [served, metrics])
}

#[test]
#[ignore = "needs built programs; cargo xtask test runs it"]
fn hosts_use_tls_by_files_that_sighup_reads_again() {
    let dir = tempfile::tempdir().unwrap();
    let (daemon, [served, metrics]) = serve_tls(dir.path());
    let verify = |flag: &str| {
        let mut command = std::process::Command::new(program("kubectl-basalt").unwrap());
        command.args(["verify", "--size=512KiB", "--overwrite", "--nqn", NQN]).args(flag.split(' '));
        let output = command.arg(format!("--address={served}")).output().unwrap();
        if output.status.success() { Ok(()) } else { Err(String::from_utf8(output.stderr).unwrap()) }
    };
    let [old, new] = [0, 1].map(|index| psk_file(dir.path().join(index.to_string()), TLS_KEYS[index]));
    verify(&old).unwrap();
    assert!(verify(&format!("--host-nqn={TLS_HOST}")).unwrap_err().contains("--tls-psk"));
    let two_paths = verify(&format!("--host-nqn={TLS_HOST} --address={served}")).unwrap_err();
    assert!(two_paths.contains("--tls-psk"), "{two_paths}");
    assert!(!verify(&format!("--tls-psk={}", TLS_KEYS[0])).unwrap_err().contains("ERER"));
    psk_file(dir.path().join("target"), TLS_KEYS[1]);
    daemon.hang_up();
    let limit = Duration::from_secs(20);
    eventually("the file is read", limit, || assert!(daemon.said().unwrap().contains("were read again")));
    for _ in 0..2 {
        assert!(verify(&old).unwrap_err().contains("handshake was refused"));
    }
    verify(&new).unwrap();
    let said = daemon.said().unwrap();
    assert!(
        said.matches("a TLS handshake failed").count() == 1
            && !said.contains("ERER")
            && !said.contains("IiIi"),
        "{said}"
    );
    eventually("both failures are counted", limit, || {
        assert!(
            http::get(metrics, "/metrics")
                .unwrap()
                .1
                .contains("basalt_target_tls_handshake_failures_total 2")
        );
    });
}

/// OpenSSL's command line derives the key, and is the client. It offers both suites. The
/// target lacks X448, and so asks for a second hello.
#[test]
#[ignore = "needs built programs; cargo xtask test runs it"]
fn openssl_connects_gets_no_ticket_and_cannot_use_its_key_under_another_name() {
    use std::io::{Read, Write};
    use std::process::{Command, Stdio};

    packages::ensure(packages::OPENSSL, &mut |text| eprintln!("{text}")).unwrap();
    let dir = tempfile::tempdir().unwrap();
    let (_daemon, [served, _]) = serve_tls(dir.path());
    let identity = format!("NVMe0R01 {TLS_HOST} {NQN}");
    let info =
        [&[0, 32, 18][..], b"tls13 nvme-tls-psk", &[identity.len().try_into().unwrap()], identity.as_bytes()];
    let info: String = info.concat().iter().map(|byte| format!("{byte:02x}")).collect();
    let mut kdf = Command::new("openssl");
    kdf.args([
        "kdf",
        "-keylen",
        "32",
        "-kdfopt",
        "digest:SHA256",
        "-kdfopt",
        &format!("hexkey:{}", "11".repeat(32)),
    ]);
    let key = kdf.args(["-kdfopt", &format!("hexinfo:{info}"), "HKDF"]).output().unwrap().stdout;
    let key = String::from_utf8(key).unwrap().trim().replace(':', "");
    // Status 0 is success, and 191h is Authentication Required.
    for (host, groups, expected) in
        [(TLS_HOST, "ffdhe3072", 0), ("nqn.2026-01.storage.basalt:other", "X448:P-384", 0x191)]
    {
        let messages = dir.path().join(groups);
        let mut client = Command::new("openssl");
        client.args([
            "s_client",
            "-quiet",
            "-no_ign_eof",
            "-nocommands",
            "-tls1_3",
            "-groups",
            groups,
            "-psk",
            &key,
        ]);
        client
            .args(["-psk_identity", &identity, "-connect", &served.to_string(), "-msg", "-msgfile"])
            .arg(&messages);
        let mut client = client.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        // ICReq, and a capsule with Connect for an admin queue of 32 entries.
        let mut pdus = [0; 128 + 72];
        pdus[..8].copy_from_slice(&[0, 0, 128, 0, 128, 0, 0, 0]);
        pdus[128..141].copy_from_slice(&[4, 0, 72, 72, 0x48, 4, 0, 0, 0x7f, 0x40, 0, 0, 1]);
        (pdus[136 + 33], pdus[136 + 39], pdus[136 + 44]) = (4, 1, 31);
        let mut data = [0; 1024];
        for (at, field) in [(0, &[0xff; 18][..]), (256, NQN.as_bytes()), (512, host.as_bytes())] {
            data[at..at + field.len()].copy_from_slice(field);
        }
        let mut input = client.stdin.take().unwrap();
        input.write_all(&[&pdus[..], &data].concat()).unwrap();
        let mut answers = [0; 128 + 24];
        client.stdout.as_mut().unwrap().read_exact(&mut answers).unwrap();
        drop(input);
        client.wait().unwrap();
        assert_eq!((u16::from_le_bytes([answers[150], answers[151]]) >> 1) & 0x7ff, expected, "{host}");
        let messages = fs::read_to_string(messages).unwrap();
        assert!(messages.contains("Finished") && !messages.contains("NewSessionTicket"), "{messages}");
    }
}
