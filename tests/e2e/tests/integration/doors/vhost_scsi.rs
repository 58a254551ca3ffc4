//! A QEMU guest on `basaltd serve --vhost-scsi`.

use std::fs::{self, File};
use std::path::Path;
use std::process::Command;
use std::sync::Mutex;
use std::time::Duration;

use basalt_e2e::guest::Guest;
use basalt_e2e::programs::Serve;
use basalt_wait::eventually;

use super::{image, passes};

const SCRIPT: &str = include_str!("../../guest/vhost_scsi.sh");

/// A daemon with two files as LUNs 0 and 1, and the LUN file `luns`.
fn start(folder: &Path) -> Result<Serve, basalt_e2e::Error> {
    let at = folder.display();
    let arguments = [
        "--no-pin".to_owned(),
        format!("--device=file,path={at}/0,size=32MiB"),
        format!("--device=file,path={at}/1,size=32MiB,block=4096"),
        format!("--vhost-scsi={at}/socket"),
        format!("--lun-file={at}/luns"),
        format!("--state={at}/state"),
    ];
    Serve::start(&arguments, &folder.join("log"))
}

/// The chardev's option to reconnect, if this QEMU can do that for vhost-user-scsi: from 8.2 on.
fn reconnect_option() -> Option<&'static str> {
    let output = Command::new("qemu-system-x86_64").arg("--version").output().unwrap().stdout;
    let version = String::from_utf8(output).unwrap();
    let mut numbers =
        version.split(|c: char| !c.is_ascii_digit()).filter_map(|number| number.parse::<u32>().ok());
    match (numbers.next().unwrap(), numbers.next().unwrap()) {
        version if version >= (9, 2) => Some(",reconnect-ms=200"),
        version if version >= (8, 2) => Some(",reconnect=1"),
        _ => None,
    }
}

#[test]
#[ignore = "needs root, QEMU and built programs; cargo xtask test runs it"]
fn a_guest_works_with_disks_that_come_grow_and_go() {
    let (image, folder, reconnect) = (image(), tempfile::tempdir().unwrap(), reconnect_option());
    let file = |name: &str| folder.path().join(name);
    let list = |luns: &[&str]| {
        let line = |lun: &&str| format!("{lun} file,path={},size=16MiB\n", file(lun).display());
        fs::write(file("luns"), luns.iter().map(line).collect::<String>()).unwrap();
    };
    let grow = |lun: &str, mib: &str| {
        File::options()
            .write(true)
            .open(file(lun))
            .unwrap()
            .set_len(mib.parse::<u64>().unwrap() << 20)
            .unwrap();
    };
    list(&[]);
    let serve = Mutex::new(start(folder.path()).unwrap());
    let restart = |meanwhile: &dyn Fn()| {
        let mut serve = serve.lock().unwrap();
        serve.kill();
        println!("{}", serve.said().unwrap());
        meanwhile();
        serve.restart().unwrap();
        0
    };
    let chardev =
        format!("socket,id=disks,path={}{}", file("socket").display(), reconnect.unwrap_or_default());
    let guest = Guest::new(&image)
        .shared_memory()
        .deadline(Duration::from_secs(900))
        .qemu_args(["-chardev", &chardev, "-device", "vhost-user-scsi-pci,chardev=disks"])
        .hook("list", |luns| {
            list(luns);
            serve.lock().unwrap().hang_up();
            0
        })
        .hook("grow", |words| {
            grow(words[0], words[1]);
            0
        })
        .hook("released", |words| i32::from(File::open(file(words[0])).unwrap().try_lock().is_err()))
        .hook("restart", |_| restart(&|| {}))
        .hook("change-while-down", |_| {
            restart(&|| {
                list(&["3"]);
                grow("0", "48");
            })
        });
    let restarts = if reconnect.is_some() {
        "restarts"
    } else {
        "echo this QEMU cannot reconnect, so the daemon is not killed"
    };
    passes(guest, &format!("{SCRIPT}\ncommands; hot_plug; {restarts}; no_errors"));
    assert!(fs::read(file("9")).unwrap().starts_with(b"plugged"));
}

#[test]
#[ignore = "needs built programs; cargo xtask test runs it"]
fn a_faulty_lun_file_is_refused_and_changes_nothing() {
    let folder = tempfile::tempdir().unwrap();
    let luns = folder.path().join("luns");
    assert!(start(folder.path()).unwrap_err().to_string().contains("cannot read the LUN file"));
    fs::write(&luns, "1 ram\n").unwrap();
    assert!(start(folder.path()).unwrap_err().to_string().contains("line 1: LUN 1 belongs to a --device"));
    fs::write(&luns, "2 null\n").unwrap();
    let serve = start(folder.path()).unwrap();
    for (text, words) in [
        ("3 tape", "not a kind of device"),
        ("2 ram", "LUN 2 is in use with another device"),
        ("2 null\n3 file,path=/nonexistent/disk", "cannot plug LUN 3"),
        ("", "a disk is unplugged"),
    ] {
        assert!(!serve.said().unwrap().contains("unplugged"));
        fs::write(&luns, text).unwrap();
        serve.hang_up();
        eventually(&format!("the daemon says: {words}"), Duration::from_secs(30), || {
            let said = serve.said().unwrap();
            assert!(said.contains(words), "{said}");
        });
    }
}
