//! Images for the nodes, which reach no registry.

use std::fs;
use std::process::Command;

use anyhow::{Context, Result};
use basalt_kube::{GoProgram, Nodes};

use crate::architecture::Architecture;
use crate::images::{self, Image};
use crate::previous_release::PreviousRelease;
use crate::programs::{PRODUCT, Programs};
use crate::progress::Progress;
use crate::up::state::State;

const BUSYBOX: &str = "/bin/busybox";

/// Writes all images, and hands them to the nodes for their next boot. With `is_bare`, Basalt's own stay
/// in a folder instead.
pub(super) fn provide(state: &State, programs: &Programs, is_bare: bool, progress: Progress) -> Result<()> {
    let provide = |name: &str, image: &Image, nodes: &[&str]| {
        let archive = state.pods().join(format!("{name}.tar"));
        image.write(&archive)?;
        nodes.iter().try_for_each(|node| state.nodes().add_image(node, &archive))?;
        fs::remove_file(&archive).with_context(|| format!("cannot remove {}", archive.display()))
    };
    provide("busybox", &busybox(progress)?, &Nodes::NAMES)?;
    for (name, image) in
        images::of_product(programs, Architecture::NATIVE, images::REPOSITORY, images::VERSION, progress)?
    {
        // Imports take most of a boot, and no pod runs this one.
        if name == "kubectl-basalt" {
            continue;
        }
        if is_bare {
            let folder = state.pods().join("images");
            fs::create_dir_all(&folder).with_context(|| format!("cannot make {}", folder.display()))?;
            image.write(&folder.join(format!("{name}.tar")))?;
        } else {
            provide(name, &image, &Nodes::NAMES)?;
        }
    }
    for sidecar in GoProgram::SIDECARS {
        let (name, path) = (sidecar.name(), format!("/{}", sidecar.name()));
        let mut image = Image::new(&format!("fixture.local/{name}:1"), &[&path]);
        image.add_program(&path, &sidecar.ensure(&mut |text| progress.say(text))?)?;
        provide(name, &image, &Nodes::NAMES[..1])?;
    }
    Ok(())
}

/// Hands the images of an earlier release to the nodes, and notes its sources' folder in `source-VERSION`.
pub(super) fn provide_previous(state: &State, release: &PreviousRelease) -> Result<()> {
    for program in PRODUCT.into_iter().filter(|program| *program != "kubectl-basalt") {
        // The cache may be on another file system than the nodes.
        let archive = state.pods().join(format!("{program}-{}.tar", release.version));
        fs::copy(release.image(program), &archive)
            .with_context(|| format!("cannot write {}", archive.display()))?;
        Nodes::NAMES.iter().try_for_each(|node| state.nodes().add_image(node, &archive))?;
        fs::remove_file(&archive).with_context(|| format!("cannot remove {}", archive.display()))?;
    }
    let note = state.pods().join(format!("source-{}", release.version));
    fs::write(&note, release.source().display().to_string())
        .with_context(|| format!("cannot write {}", note.display()))
}

/// Image of workloads. Its entry point only sleeps, so it is the sandbox of every pod too.
pub(crate) fn busybox(progress: Progress) -> Result<Image> {
    let mut image = Image::new("fixture.local/busybox:1", &["/bin/sleep", "10000d"]);
    let applets = Command::new(BUSYBOX).arg("--list").output().context("cannot run busybox")?;
    for applet in String::from_utf8_lossy(&applets.stdout).lines() {
        image.add_link(&format!("/bin/{applet}"), "busybox");
    }
    image.add_program(BUSYBOX, BUSYBOX.as_ref())?;
    image.add_program("/bin/records", &GoProgram::RECORDS.ensure(&mut |text| progress.say(text))?)?;
    Ok(image)
}
