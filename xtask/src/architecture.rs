//! Processor architectures of the product, and the tools that build for one that this machine lacks.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context, Result, ensure};
use basalt_kube::packages::{self, Requirement};

use crate::workspace;

/// Architecture that Basalt runs on.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Architecture {
    Amd64,
    Arm64,
}

impl Default for Architecture {
    fn default() -> Self {
        Self::NATIVE
    }
}

impl Architecture {
    /// Architecture of this machine.
    pub(crate) const NATIVE: Self = if cfg!(target_arch = "aarch64") { Self::Arm64 } else { Self::Amd64 };

    /// Reads a platform as container engines take it: `linux/arm64`, `arm64`, `linux/aarch64`.
    pub(crate) fn of_platform(text: &str) -> Result<Self, &'static str> {
        let text = text.trim().to_ascii_lowercase();
        match text.strip_prefix("linux/").unwrap_or(&text) {
            "amd64" | "x86_64" | "x86-64" => Ok(Self::Amd64),
            "arm64" | "arm64/v8" | "aarch64" => Ok(Self::Arm64),
            _ => Err("write linux/amd64, linux/arm64, or both with a comma between"),
        }
    }

    /// Name in images, in Kubernetes and in Debian.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Amd64 => "amd64",
            Self::Arm64 => "arm64",
        }
    }

    /// Name in Linux, in compilers and in QEMU.
    pub(crate) fn machine(self) -> &'static str {
        match self {
            Self::Amd64 => "x86_64",
            Self::Arm64 => "aarch64",
        }
    }

    /// Target of the Rust compiler.
    pub(crate) fn target(self) -> String {
        format!("{}-unknown-linux-gnu", self.machine())
    }

    /// Name of GNU's tools and of Debian's library folders.
    pub(crate) fn triplet(self) -> String {
        format!("{}-linux-gnu", self.machine())
    }

    /// Name of a GNU tool for this architecture, such as `strip`.
    pub(crate) fn tool(self, name: &str) -> String {
        if self == Self::NATIVE { name.to_owned() } else { format!("{}-{name}", self.triplet()) }
    }

    /// Makes a cargo command that builds for this architecture into `folder`, and installs the tools that it
    /// lacks. The results are in `folder/TARGET`.
    pub(crate) fn cargo(self, arguments: &[&str], folder: &Path, flags: &[String]) -> Result<Command> {
        let (target, mut flags) = (self.target(), flags.to_vec());
        let mut command = workspace::cargo(arguments)?;
        command.args(["--locked", "--target", &target]).env("CARGO_TARGET_DIR", folder);
        if self != Self::NATIVE {
            packages::ensure(self.cross_compiler(), &mut |text| eprintln!("{text}"))?;
            let linker = format!("CARGO_TARGET_{}_LINKER", target.replace('-', "_").to_uppercase());
            command.env(linker, self.tool("gcc"));
            flags.extend(standard_library(&target)?);
            flags.push(self.use_foreign_openssl(&mut command)?);
        }
        if !flags.is_empty() {
            command.env("CARGO_ENCODED_RUSTFLAGS", flags.join("\x1f"));
        }
        Ok(command)
    }

    /// Returns a folder with the files of these packages for this architecture. They are of this machine's
    /// release, because the cross compiler links against that release's C library.
    pub(crate) fn unpacked(self, names: &[&str], say: &mut dyn FnMut(&str)) -> Result<PathBuf> {
        let release = std::fs::read_to_string("/etc/os-release").unwrap_or_default();
        let suite = release.lines().find_map(|line| line.strip_prefix("VERSION_CODENAME="));
        let suite = suite.context("another architecture needs Debian: /etc/os-release names no release")?;
        Ok(packages::unpacked(self.name(), suite, names, say)?)
    }

    /// Returns the folder of OpenSSL's libraries for another architecture than this machine's.
    pub(crate) fn foreign_openssl(self) -> Result<PathBuf> {
        Ok(self
            .unpacked(&["libssl-dev"], &mut |text| eprintln!("{text}"))?
            .join("usr/lib")
            .join(self.triplet()))
    }

    /// Points a build to Debian's OpenSSL for this architecture, by the variables of the crates `openssl` and
    /// `cc`. Returns the flag by which the linker finds the libraries that OpenSSL itself needs.
    fn use_foreign_openssl(self, command: &mut Command) -> Result<String> {
        let root = self.unpacked(&["libssl-dev"], &mut |text| eprintln!("{text}"))?;
        let (headers, libraries) = (root.join("usr/include"), self.foreign_openssl()?);
        let target = self.target().replace('-', "_");
        // Debian keeps opensslconf.h apart from the headers that all architectures share.
        command
            .env(format!("CFLAGS_{target}"), format!("-I{}", headers.join(self.triplet()).display()))
            .env(format!("{}_OPENSSL_INCLUDE_DIR", target.to_uppercase()), headers)
            .env(format!("{}_OPENSSL_LIB_DIR", target.to_uppercase()), &libraries);
        Ok(format!("-Clink-arg=-Wl,-rpath-link,{}", libraries.display()))
    }

    fn cross_compiler(self) -> &'static [Requirement] {
        match self {
            Self::Amd64 => &[
                Requirement { program: "x86_64-linux-gnu-gcc", package: "gcc-x86-64-linux-gnu" },
                Requirement {
                    program: "/usr/x86_64-linux-gnu/lib/libc.so",
                    package: "libc6-dev-amd64-cross",
                },
            ],
            Self::Arm64 => &[
                Requirement { program: "aarch64-linux-gnu-gcc", package: "gcc-aarch64-linux-gnu" },
                Requirement {
                    program: "/usr/aarch64-linux-gnu/lib/libc.so",
                    package: "libc6-dev-arm64-cross",
                },
            ],
        }
    }
}

/// Provides Rust's standard library for a target: from rustup, else built from Debian's sources. Returns the
/// flag that finds the latter.
fn standard_library(target: &str) -> Result<Option<String>> {
    let installed = rustc(&["--print=target-libdir", "--target", target])?;
    if Path::new(&installed).is_dir() {
        return Ok(None);
    }
    let version = rustc(&["--version"])?;
    let version = version.split(' ').nth(1).context("rustc does not tell its version")?;
    let sysroot = workspace::cache()?.join("sysroot").join(format!("{version}-{target}"));
    if !sysroot.is_dir() {
        eprintln!("installing Rust's standard library for {target}");
        let added =
            workspace::command("rustup")?.args(["target", "add", target]).stdout(Stdio::null()).status();
        if added.is_ok_and(|status| status.success()) && Path::new(&installed).is_dir() {
            return Ok(None);
        }
        eprintln!("rustup cannot add it; building it from Debian's rust-src {version} (once; a minute)");
        let mut build = workspace::command("bash")?;
        let built = build.arg("xtask/sysroot.sh").arg(&sysroot).args([target, version]).status();
        ensure!(
            built.context("cannot run bash")?.success(),
            "no standard library for {target}: install Rust by rustup, and run `rustup target add {target}`"
        );
    }
    Ok(Some(format!("--sysroot={}", sysroot.display())))
}

fn rustc(arguments: &[&str]) -> Result<String> {
    let output = workspace::command("rustc")?.args(arguments).output().context("cannot run rustc")?;
    ensure!(output.status.success(), "rustc failed: {}", String::from_utf8_lossy(&output.stderr));
    Ok(String::from_utf8_lossy(&output.stdout).trim().to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn platforms_are_read_in_their_usual_spellings() {
        for arm in ["linux/arm64", "linux/arm64/v8", "arm64", " Linux/AArch64"] {
            assert_eq!(Architecture::of_platform(arm), Ok(Architecture::Arm64), "{arm}");
        }
        assert_eq!(Architecture::of_platform("linux/x86_64"), Ok(Architecture::Amd64));
        for bad in ["", "linux", "linux/arm", "linux/arm/v7", "darwin/arm64"] {
            assert!(Architecture::of_platform(bad).is_err(), "{bad}");
        }
    }
}
