//! Tests of `basalt-initiator` against `basaltd serve`: with FUSE here, and with ublk in a guest.

mod rig;

use std::fmt::Debug;
use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::os::unix::net::UnixStream;
use std::process::Command;
use std::time::Duration;

use basalt_e2e::guest::{Guest, Image, Kernel};
use basalt_e2e::programs::{PROGRAMS_ENV, program};
use basalt_e2e::{packages, process};
use basalt_initiator::{Attach, Attachment, Client, ClientError, Code, Failure, Method, State};
use basalt_wait::{Timeout, pause};
use rig::{DEADLINE, Rig, UBLK_ENV, await_write, call, is_in_state, metric, status, succeeds, wait_until};
use rustix::process::{Pid, Signal, kill_process};
use tokio::task::JoinSet;

/// Writes and verifies until the file `stop` appears. `rounds` grows with each round.
const LOAD: &str = "while [ ! -e stop ]; do
    head -c 1M /dev/urandom > data
    dd if=data of=$D bs=256k oflag=direct
    dd if=$D bs=1M count=1 iflag=direct | cmp - data
    echo >> rounds
done";

#[track_caller]
fn refused(result: Result<impl Debug, ClientError>, code: Code, words: &str) {
    let fits = matches!(&result, Err(ClientError::Failed(failure)) if failure.code == code && failure.message.contains(words));
    assert!(fits, "{result:?}");
}

/// Repeats a call that timed out, as kubelet does: an emulated guest takes minutes for 50 processes.
async fn attach_patiently(client: Client, volume: Attach) -> Attachment {
    for _ in 0..5 {
        match client.attach(volume.clone()).await {
            Err(
                ClientError::Unreachable { .. }
                | ClientError::Failed(Failure { code: Code::Unavailable, .. }),
            ) => {}
            answer => return answer.unwrap(),
        }
    }
    client.attach(volume).await.unwrap()
}

#[test]
#[ignore = "needs root and built programs; cargo xtask test runs it"]
fn fuse_sends_no_flush_to_a_target_that_writes_through() {
    let rig = Rig::start(8);
    let device = call(rig.client.attach(Attach { method: Method::Fuse, ..rig.volume("a") })).unwrap().device;
    let count = |operation| metric(rig.target_metrics, "basalt_namespace_io_operations_total", operation);
    rig.run(&device, "dd if=data of=$D bs=4k count=8 oflag=direct,dsync; cmp -n 32k data disk");
    wait_until("the target counts the writes", || count("write") >= 8.0);
    assert!(count("flush") < 1.0);
    rig.finish(|| {});
}

#[test]
#[ignore = "needs root and built programs; cargo xtask test runs it"]
fn writes_flushes_zeroes_and_discards_reach_the_disk() {
    let mut rig = Rig::start(96);
    rig.replace_target(rig.paths[0], "--allow-any-host --write-cache=Unsafe");
    let device = rig.attach("a");
    let flushes = || metric(rig.target_metrics, "basalt_namespace_io_operations_total", "flush");
    let before = flushes();
    rig.run(&device, "dd if=data of=$D bs=1M conv=fsync; cmp -n 1M data disk");
    wait_until("the target counts a flush", || flushes() > before);
    rig.run(
        &device,
        "dd if=data of=$D bs=1M seek=80 oflag=direct,dsync; cmp -n 1M data disk 0 80M
        blkdiscard -f --zeroout -o 4096 -l 8192 $D
        cmp -n 4096 data $D; cmp -i 4096 -n 8192 /dev/zero $D; cmp -i 12288 -n 4096 data $D
        blkdiscard -f $D; cmp -n 1M disk /dev/zero; cmp -i 80M -n 1M disk /dev/zero",
    );
    // A loop device discards by Write Zeroes, which frees space of a thin volume but not of a plain file.
    if rig.volume("a").method == Method::Ublk {
        assert!(fs::metadata(rig.file("disk")).unwrap().blocks() < 256, "the discard gives the space back");
    }
    // Data that is only in the page cache of an open device.
    let open = File::options().write(true).open(&device).unwrap();
    open.write_all_at(&fs::read(rig.file("data")).unwrap(), 0).unwrap();
    rig.finish(|| drop(open));
    rig.run(&device, "cmp -n 1M data disk");
}

#[test]
#[ignore = "needs root and built programs; cargo xtask test runs it"]
fn a_file_system_is_there_again_on_a_read_only_device() {
    packages::ensure(packages::ODD_DISKS, &mut |text| eprintln!("{text}")).unwrap();
    let rig = Rig::start(32);
    rig.run(&rig.attach("a"), "mkfs.ext4 -q $D; mkdir m; mount $D m; cp data m; fstrim m; umount m");
    rig.finish(|| {});
    let device = call(rig.client.attach(Attach { read_only: true, ..rig.volume("a") })).unwrap().device;
    assert!(!succeeds(&mut rig.spawn(&device, "dd if=data of=$D bs=1M oflag=direct")));
    rig.run(&device, "[ $(blockdev --getro $D) = 1 ]; mount -r $D m; cmp data m/data; umount m");
    rig.finish(|| {});
}

#[test]
#[ignore = "needs root and built programs; cargo xtask test runs it"]
fn io_goes_on_through_a_restart_a_move_and_growth() {
    let mut rig = Rig::start(8);
    let device = rig.attach("a");
    let mut load = rig.spawn(&device, LOAD);
    let counter = rig.file("rounds");
    let mut goes_on = || {
        let rounds = || fs::metadata(&counter).map_or(0, |file| file.len());
        let before = rounds();
        wait_until("the load goes on", || {
            assert_eq!(load.try_wait().unwrap(), None);
            rounds() > before + 1
        });
    };
    goes_on();
    rig.target.kill();
    rig.await_state(State::Reconnecting);
    rig.target.restart().unwrap();
    goes_on();
    rig.replace_target(rig.paths[1], "--allow-any-host");
    call(rig.client.set_paths("a", rig.paths.into(), Vec::new())).unwrap();
    goes_on();
    rig.run(&device, "truncate -s 16M disk");
    wait_until("the device has grown", || call(rig.client.refresh_size("a")).unwrap().size_bytes == 16 << 20);
    goes_on();
    fs::write(rig.file("stop"), "").unwrap();
    assert!(succeeds(&mut load));
    rig.run(
        &device,
        "[ $(blockdev --getsize64 $D) = 16777216 ]
        dd if=data of=$D bs=1M seek=15 oflag=direct; cmp data disk 0 15M; cmp data $D 0 15M",
    );
    rig.finish(|| {});
}

#[test]
#[ignore = "needs root and built programs; cargo xtask test runs it"]
fn a_write_that_waits_fails_when_the_host_is_cut_off_or_the_volume_detached() {
    let mut rig = Rig::start(8);
    let devices = ["detached", "cut-off"].map(|name| rig.attach(name));
    let open = File::open(&devices[0]).unwrap();
    rig.target.kill();
    let [mut detached, mut cut_off] = devices.each_ref().map(|device| rig.stuck_write(device));
    call(rig.client.detach("detached")).unwrap();
    assert!(!succeeds(&mut detached));
    rig.replace_target(rig.paths[0], "--allow-host=nqn.2026-01.storage.basalt:other");
    assert!(!succeeds(&mut cut_off));
    rig.await_state(State::Lost);
    refused(call(rig.client.attach(rig.volume("cut-off"))), Code::Lost, "not published");
    let other = rig.attach("other");
    assert!(!devices.contains(&other), "a number in use goes to no other volume");
    rig.run(&other, "cmp -n 1M $D /dev/zero");
    rig.finish(|| drop(open));
}

#[test]
#[ignore = "needs root and built programs; cargo xtask test runs it"]
fn a_crash_releases_writers_and_the_next_process_cleans_up() {
    let mut rig = Rig::start(8);
    let first = rig.attach("a");
    let worker = rig.workers()[0];
    let second = rig.attach("b");
    rig.target.kill();
    let [mut a, mut b] = [&first, &second].map(|device| rig.stuck_write(device));
    kill_process(worker, Signal::KILL).unwrap();
    assert!(!succeeds(&mut a));
    wait_until("one volume is lost", || metric(rig.metrics, "basalt_initiator_volumes", "lost") == 1.0);
    assert_eq!(b.try_wait().unwrap(), None, "the other volume still waits");
    rig.restart_initiator();
    assert!(!succeeds(&mut b));
    let found: Vec<_> =
        call(rig.client.list()).unwrap().into_iter().map(|one| (one.device, one.state)).collect();
    assert_eq!(found, [(first, State::Lost), (second, State::Lost)]);
    rig.finish(|| {});

    rig.target.restart().unwrap();
    let device = rig.attach("a");
    let open = File::options().write(true).open(&device).unwrap();
    open.write_all_at(&fs::read(rig.file("data")).unwrap(), 0).unwrap();
    kill_process(Pid::from_child(&rig.initiator), Signal::TERM).unwrap();
    assert!(succeeds(&mut rig.initiator));
    rig.run(&device, "cmp -n 1M data disk");
    rig.restart_initiator();
    rig.finish(|| drop(open));
}

#[test]
#[ignore = "needs root and built programs; cargo xtask test runs it"]
fn an_initiator_that_waits_for_its_own_device_can_be_killed() {
    let mut rig = Rig::start(8);
    let device = rig.attach("a");
    let open = File::options().write(true).open(&device).unwrap();
    let worker = rig.workers()[0];
    kill_process(worker, Signal::STOP).unwrap();
    wait_until("the worker has stopped", || is_in_state(worker, 'T'));
    open.write_all_at(&vec![1; 1 << 16], 0).unwrap();
    kill_process(Pid::from_child(&rig.initiator), Signal::TERM).unwrap();
    await_write(&device);
    rig.initiator.kill().unwrap();
    assert!(!succeeds(&mut rig.initiator));
    rig.restart_initiator();
    rig.finish(|| drop(open));
}

#[test]
#[ignore = "needs root and built programs; cargo xtask test runs it"]
fn fifty_volumes_attach_at_once_lock_their_memory_and_sleep() {
    let rig = Rig::start(8);
    let all = call(async {
        let calls = (0..50).map(|number| (rig.client.clone(), rig.volume(&format!("v{number}"))));
        calls
            .map(|(client, volume)| attach_patiently(client, volume))
            .collect::<JoinSet<_>>()
            .join_all()
            .await
    });
    let writes = all.iter().enumerate().map(|(at, one)| {
        format!("dd if=data of={} bs=16k count=1 skip={at} seek={at} oflag=direct &\n", one.device.display())
    });
    rig.run(&all[0].device, &(writes.collect::<String>() + "wait; cmp -n 800K data disk"));
    let workers = rig.workers();
    assert_eq!(workers.len(), 50);
    assert!(workers.iter().all(|pid| status(*pid, "VmLck").unwrap() > 4096));
    // A worker that spins or polls never passes: each is found asleep, and not woken for ten looks.
    let mut restless: Vec<_> = workers.into_iter().map(|pid| (pid, None, 0)).collect();
    let mut timeout = Timeout::new(DEADLINE);
    while !restless.is_empty() {
        assert!(!timeout.has_expired(), "workers do not sleep: {restless:?}");
        pause("a worker must not be woken between two looks", Duration::from_millis(20));
        restless.retain_mut(|(pid, last, looks)| {
            let asleep = is_in_state(*pid, 'S');
            let switches = status(*pid, "voluntary_ctxt_switches");
            *looks = if std::mem::replace(last, switches) == switches && asleep { *looks + 1 } else { 0 };
            *looks < 10
        });
    }
    rig.finish(|| {});
}

#[test]
#[ignore = "needs root and built programs; cargo xtask test runs it"]
fn calls_can_be_repeated_and_bad_ones_leave_nothing() {
    let rig = Rig::start(8);
    let volume = rig.volume("a");
    let good = || volume.clone();
    assert!(call(rig.client.offer()).unwrap().methods.contains(&volume.method));
    for (bad, code, words) in [
        (Attach { volume: "../a".to_owned(), ..good() }, Code::Invalid, "not a valid volume name"),
        (Attach { host_nqn: String::new(), ..good() }, Code::Invalid, "hostNqn"),
        (Attach { paths: vec![], ..good() }, Code::Invalid, "paths"),
        (Attach { method: Method::Unknown, ..good() }, Code::Unsupported, "ublk or fuse"),
        (Attach { paths: vec![rig.paths[1]], ..good() }, Code::Unavailable, "connection refused"),
        (Attach { uuid: uuid::Uuid::nil(), ..good() }, Code::Unavailable, "UUID"),
    ] {
        refused(call(rig.client.attach(bad)), code, words);
    }
    refused(call(rig.client.refresh_size("a")), Code::NotFound, "not attached");
    call(rig.client.detach("a")).unwrap();
    for (line, answer) in [
        (r#"{"version":1,"call":"list","later":1}"#, r#"{"ok":[]}"#),
        (r#"{"version":3,"call":"list"}"#, "unsupported"),
        (r#"{"version":1,"call":"later"}"#, "unsupported"),
        ("list", "malformed"),
    ] {
        let mut stream = UnixStream::connect(rig.file("socket")).unwrap();
        writeln!(stream, "{line}").unwrap();
        assert!(io::read_to_string(stream).unwrap().contains(answer), "{line}");
    }
    for (flags, words) in [
        (["--socket=other", "--state-dir=state"], "another basalt-initiator"),
        (["--socket=socket", "--state-dir=second"], "another process listens"),
        (["--socket=data", "--state-dir=second"], "not a socket"),
    ] {
        let mut second = Command::new(program("basalt-initiator").unwrap());
        second.args(flags).current_dir(rig.file(""));
        let error = process::succeeded("it", &process::run(second, "").unwrap()).unwrap_err().to_string();
        assert!(error.contains(words), "{error}");
    }
    let (one, two) = call(async { tokio::join!(rig.client.attach(good()), rig.client.attach(good())) });
    assert_eq!(one.unwrap().device, two.unwrap().device);
    refused(call(rig.client.attach(Attach { read_only: true, ..good() })), Code::Conflict, "detach it first");
    rig.finish(|| {});
}

#[test]
#[ignore = "boots guests for minutes; the nightly tests run it"]
fn nightly_all_tests_pass_with_ublk_and_on_the_oldest_kernel() {
    let image = Image::ensure(&mut |text| eprintln!("{text}")).unwrap();
    for kernel in Kernel::ALL {
        let method = if kernel.series() == "6.1" {
            "modprobe -a fuse loop".to_owned()
        } else {
            format!("modprobe ublk_drv; export {UBLK_ENV}=1")
        };
        let outcome = Guest::new(&image)
            .kernel(kernel)
            .env(PROGRAMS_ENV, "/run/job")
            .file("tests", &std::env::current_exe().unwrap())
            .file("basaltd", &program("basaltd").unwrap())
            .file("basalt-initiator", &program("basalt-initiator").unwrap())
            .deadline(Duration::from_secs(900))
            .run(&format!("{method}; /run/job/tests --ignored --test-threads=1 --skip nightly initiator::"))
            .unwrap();
        assert_eq!(outcome.status, 0, "{}", outcome.output);
    }
}

#[test]
#[ignore = "boots a guest for minutes; the nightly tests run it"]
fn nightly_writeback_goes_on_when_memory_is_short() {
    let image = Image::ensure(&mut |text| eprintln!("{text}")).unwrap();
    let mut rig = Rig::start(256);
    // QEMU's user network shows this machine's loopback address to the guest under this one.
    let paths = vec![([10, 0, 2, 2], rig.paths[0].port()).into()];
    let mut request = serde_json::json!(Attach { paths, method: Method::Unknown, ..rig.volume("a") });
    (request["version"], request["call"]) = (1.into(), "attach".into());
    let outcome = Guest::new(&image)
        .env("ATTACH", &request.to_string())
        .file("basalt-initiator", &program("basalt-initiator").unwrap())
        .hook("restart-target", |_| i32::from(rig.target.restart().is_err()))
        .deadline(Duration::from_secs(900))
        .run(include_str!("short_memory.sh"))
        .unwrap();
    assert_eq!(outcome.status, 0, "{}", outcome.output);
}
