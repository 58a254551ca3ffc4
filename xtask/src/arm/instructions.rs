//! Instructions per command on both architectures, counted in QEMU's log of `basalt-instructions`.

use std::io::BufReader;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context, Result, ensure};
use basalt_kube::packages::{self, Requirement};

use super::trace::Trace;
use crate::architecture::Architecture::{self, Amd64, Arm64};
use crate::programs::Programs;
use crate::progress::Progress;

const PROGRAM: &str = "basalt-instructions";
/// Most instructions that Arm may need for one of x86.
const RATIO_MAX: f64 = 1.2;
/// x86 processor with AVX2. QEMU has no AVX-512.
const X86: &str = "max";
/// Core of Graviton 2 and Ampere Altra.
const SERVER: &str = "neoverse-n1";
/// Core of Armv8.0, without LSE.
const OLDEST: &str = "cortex-a57";

/// Kind of Arm instruction: name, mask and value of its encoding (Arm ARM, C4.1 "A64 instruction set
/// encoding").
type Kind = (&'static str, u32, u32);
const CRC: Kind = ("CRC32C", 0x7fe0_f000, 0x1ac0_5000);
const VECTOR_PAIR: Kind = ("LDP of vectors", 0xfe40_0000, 0xac40_0000);
const PREFETCH: Kind = ("PRFM", 0xffc0_0000, 0xf980_0000);
const LSE: Kind = ("LSE atomics", 0x3f20_0c00, 0x3820_0000);
const EXCLUSIVE: Kind = ("exclusive loads", 0x3fe0_0000, 0x0840_0000);

/// Prints the counts. Fails if Arm needs too many, or leaves its fast instructions unused.
pub(super) fn compare() -> Result<()> {
    packages::ensure(&[Requirement { program: "qemu-aarch64", package: "qemu-user" }], &mut |text| {
        eprintln!("{text}")
    })?;
    let (x86_program, arm_program) = (build(Amd64)?, build(Arm64)?);
    let (cases, x86) = run(Amd64, X86, &x86_program)?;
    let (_, arm) = run(Arm64, SERVER, &arm_program)?;
    let (_, oldest) = run(Arm64, OLDEST, &arm_program)?;
    println!("{:24} {:>8} {:>8} {:>6}", "per command", "x86-64", "Arm", "ratio");
    let mut worst = 0.0_f64;
    for (((case, commands), x86), arm) in cases.iter().zip(&x86.sections).zip(&arm.sections) {
        let [x86, arm] = [x86, arm].map(|instructions| *instructions as f64 / commands);
        println!("{case:24} {x86:8.0} {arm:8.0} {:6.2}", arm / x86);
        worst = worst.max(arm / x86);
    }
    println!("\n{:24} {SERVER:>12} {OLDEST:>12}", "in the whole run");
    for kind @ (name, mask, value) in [CRC, VECTOR_PAIR, PREFETCH, LSE, EXCLUSIVE] {
        let (with_lse, without) = (arm.count(mask, value), oldest.count(mask, value));
        println!("{name:24} {with_lse:12} {without:12}");
        ensure!((with_lse > 0) == (kind != EXCLUSIVE), "{SERVER} runs {with_lse} of {name}");
        ensure!((without > 0) == (kind != LSE), "{OLDEST} runs {without} of {name}");
    }
    ensure!(
        worst <= RATIO_MAX,
        "Arm needs {worst:.2} times the instructions of x86; at most {RATIO_MAX} are allowed"
    );
    Ok(())
}

fn build(architecture: Architecture) -> Result<PathBuf> {
    let package = format!("--package={PROGRAM}");
    Ok(Programs::optimised(architecture, &[&package], &[PROGRAM], Progress::start())?.path(PROGRAM))
}

/// Runs the program. Returns its cases with their numbers of commands, and the instructions that ran.
fn run(architecture: Architecture, processor: &str, program: &Path) -> Result<(Vec<(String, f64)>, Trace)> {
    let mut qemu = Command::new(format!("qemu-{}", architecture.machine()));
    if architecture != Architecture::NATIVE {
        qemu.arg("-L").arg(format!("/usr/{}", architecture.triplet()));
        qemu.arg("-E").arg(format!("LD_LIBRARY_PATH={}", architecture.foreign_openssl()?.display()));
    }
    // Without `nochain` a block that jumps to the next one directly is not logged.
    qemu.args(["-cpu", processor, "-d", "in_asm,exec,nochain"]).arg(program);
    let mut child = qemu.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().context("cannot run QEMU")?;
    let trace = Trace::read(BufReader::new(child.stderr.take().context("QEMU has no log")?));
    let output = child.wait_with_output()?;
    ensure!(output.status.success(), "{} ended with {} on {processor}", program.display(), output.status);
    let case = |line: &str| {
        let (commands, name) = line.split_once(' ')?;
        Some((name.to_owned(), commands.parse().ok()?))
    };
    let (cases, trace): (Vec<_>, _) =
        (String::from_utf8_lossy(&output.stdout).lines().filter_map(case).collect(), trace?);
    ensure!(!cases.is_empty() && cases.len() == trace.sections.len(), "QEMU's log does not mark every case");
    Ok((cases, trace))
}
