//! QEMU guests on `basaltd serve --vhost`.

use std::fs::File;
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use basalt_e2e::guest::{Guest, Image, Monitor};
use basalt_e2e::programs::Serve;
use tempfile::TempDir;

use super::{image, passes};

const SCRIPT: &str = include_str!("../../guest/vhost.sh");

/// A daemon with two files, each at a socket and on a reactor of its own.
struct Daemon {
    serve: Mutex<Serve>,
    folder: TempDir,
}

impl Daemon {
    fn start() -> Self {
        let folder = tempfile::tempdir().unwrap();
        let mut arguments = vec!["--no-pin".to_owned(), "--cores=0,1".to_owned()];
        for (name, block) in [("a", 4096), ("b", 512)] {
            let path = folder.path().join(name).display().to_string();
            arguments.extend([
                format!("--device=file,path={path},size=64MiB,block={block}"),
                format!("--vhost={path}.sock"),
            ]);
        }
        Self { serve: Mutex::new(Serve::start(&arguments, &folder.path().join("log")).unwrap()), folder }
    }

    fn file(&self, name: &str) -> PathBuf {
        self.folder.path().join(name)
    }

    /// Kills the daemon, and starts it again after `meanwhile`.
    fn restart(&self, meanwhile: impl FnOnce()) -> i32 {
        let mut serve = self.serve.lock().unwrap();
        serve.kill();
        println!("{}", serve.said().unwrap());
        meanwhile();
        serve.restart().unwrap();
        0
    }

    fn guest<'a>(&'a self, image: &'a Image, name: &'a str, ring_features: bool) -> Guest<'a> {
        let (bits, switch) = if ring_features { ("11", "on") } else { ("00", "off") };
        Guest::new(image)
            .shared_memory()
            .deadline(Duration::from_secs(900))
            .qemu_args([
                "-chardev",
                &format!("socket,id=disk,path={}.sock,reconnect=1", self.file(name).display()),
            ])
            .qemu_args([
                "-device",
                &format!("vhost-user-blk-pci,chardev=disk,indirect_desc={switch},event_idx={switch}"),
            ])
            .env("RING_FEATURES", bits)
            .hook("restart", |_| self.restart(|| {}))
            .hook("allocated-below", move |words| {
                i32::from(self.file(name).metadata().unwrap().blocks() * 512 >= mib(words[0]))
            })
            .hook("grow", move |words| {
                let grow = || {
                    File::options().write(true).open(self.file(name)).unwrap().set_len(mib(words[0])).unwrap()
                };
                if words.contains(&"while-down") {
                    return self.restart(grow);
                }
                grow();
                0
            })
    }
}

fn mib(word: &str) -> u64 {
    word.parse::<u64>().unwrap() << 20
}

#[test]
#[ignore = "needs root, QEMU and built programs; cargo xtask test runs it"]
fn two_guests_work_through_kills_of_their_daemon() {
    let (image, daemon) = (image(), Daemon::start());
    let [booted, restarted, ended] = [(); 3].map(|()| AtomicBool::new(false));
    let set = |flag: &AtomicBool| i32::from(flag.swap(true, Ordering::SeqCst));
    let is_set = |flag: &AtomicBool| i32::from(!flag.load(Ordering::SeqCst));
    // The daemon is never killed while a QEMU starts or connects, which QEMU 7.2 may not survive.
    std::thread::scope(|scope| {
        scope.spawn(|| {
            let guest = daemon.guest(&image, "a", false).hook("ready", |_| is_set(&booted));
            let guest = guest.hook("restarted", |_| set(&restarted));
            passes(guest, &format!("{SCRIPT}\neventually 120 'the other guest has booted' host-call ready || fail ready; under_load restart restarted"));
            set(&ended);
        });
        let guest = daemon.guest(&image, "b", true).hook("booted", |_| set(&booted));
        let guest = guest.hook("was-restarted", |_| is_set(&restarted)).hook("alone", |_| is_set(&ended));
        passes(
            guest,
            &format!("{SCRIPT}\nunder_load booted was-restarted alone restart restart; file_system; growth"),
        );
    });
}

#[test]
#[ignore = "needs root, QEMU and built programs; runs nightly"]
fn nightly_memory_is_plugged_in_and_out() {
    let (image, daemon, monitor) = (image(), Daemon::start(), Monitor::new().unwrap());
    let order = |commands: &[&str]| {
        commands.iter().for_each(|command| assert_eq!(monitor.run(command).unwrap(), ""));
        0
    };
    let free = std::fs::read_to_string("/sys/kernel/mm/hugepages/hugepages-2048kB/free_hugepages")
        .unwrap_or_default();
    let huge = if free.trim().parse().is_ok_and(|pages: u32| pages >= 64) { "on" } else { "off" };
    let memory = format!("object_add memory-backend-memfd,id=more,size=128M,share=on,hugetlb={huge}");
    println!("{memory}");
    let guest = daemon
        .guest(&image, "b", true)
        .monitor(&monitor)
        .qemu_args(["-m", "slots=2,maxmem=2G"])
        .hook("plug", |_| order(&[&memory, "device_add pc-dimm,id=dimm,memdev=more"]))
        .hook("unplug", |_| order(&["device_del dimm"]))
        .hook("pause", |_| order(&["stop", "cont"]));
    passes(guest, &format!("{SCRIPT}\nmemory_comes_and_goes"));
}

#[test]
#[ignore = "needs built programs; cargo xtask test runs it"]
fn sockets_that_cannot_be_served_are_refused() {
    let daemon = Daemon::start();
    let refusals: [(&[&str], &str); 3] = [
        (&["a.sock"], "is in use"),
        (&["a"], "is not a socket"),
        (&["c", "d"], "one --vhost for each --device"),
    ];
    for (sockets, words) in refusals {
        let sockets = sockets.iter().map(|name| format!("--vhost={}", daemon.file(name).display()));
        let arguments: Vec<_> = sockets.chain(["--no-pin".to_owned(), "--device=null".to_owned()]).collect();
        let error = Serve::start(&arguments, &daemon.file("refused")).unwrap_err().to_string();
        assert!(error.contains(words), "{error}");
    }
}
