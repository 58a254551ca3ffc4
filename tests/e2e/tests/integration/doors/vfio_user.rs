//! A QEMU guest on `basaltd serve --vfio-user`.

use std::fs::File;
use std::time::Duration;

use basalt_e2e::guest::{Guest, Monitor};
use basalt_e2e::programs::Serve;

use super::{image, passes};

#[test]
#[ignore = "needs root, QEMU and built programs; cargo xtask test runs it"]
fn nightly_linux_verifies_its_writes_through_resets_of_the_controller() {
    let (image, folder, monitor) = (image(), tempfile::tempdir().unwrap(), Monitor::new().unwrap());
    let [disk, socket, log] = ["disk", "cntrl", "log"].map(|name| folder.path().join(name));
    let arguments = [
        "--no-pin".to_owned(),
        format!("--device=file,path={},size=64MiB,block=512", disk.display()),
        format!("--vfio-user={}", socket.display()),
    ];
    let serve = Serve::start(&arguments, &log).unwrap();
    let guest = Guest::new(&image)
        .vfio_user(&socket)
        .unwrap()
        .monitor(&monitor)
        .deadline(Duration::from_secs(900))
        .hook("pause", |_| monitor.run("stop").and_then(|_| monitor.run("cont")).is_err().into())
        .hook("grow", |_| File::options().write(true).open(&disk).unwrap().set_len(96 << 20).is_err().into());
    passes(guest, include_str!("../../guest/vfio_user.sh"));
    let said = serve.said().unwrap();
    assert!(!said.contains("the controller is stopped"), "{said}");
}
