//! Installation of the Debian packages that tests and tasks need.

use std::fs::{self, File};
use std::process::{Command, Stdio};

use crate::{Error, cache_root};

/// Program and the package that holds it.
#[derive(Clone, Copy, Debug)]
pub struct Requirement {
    /// Program, searched on PATH, or the absolute path of a file.
    pub program: &'static str,
    /// Package that is installed when the program is missing.
    pub package: &'static str,
}

/// Installs missing packages with apt-get; `say` gets a line when one is missing.
///
/// # Errors
/// [`Error::Missing`] without apt-get or root, [`Error::Apt`] when apt-get fails.
pub fn ensure(requirements: &[Requirement], say: &mut dyn FnMut(&str)) -> Result<(), Error> {
    let missing: Vec<&Requirement> =
        requirements.iter().filter(|requirement| !is_on_path(requirement.program)).collect();
    if missing.is_empty() {
        return Ok(());
    }
    let join = |field: fn(&Requirement) -> &'static str| {
        let mut words: Vec<&str> = missing.iter().map(|requirement| field(requirement)).collect();
        words.dedup();
        words.join(" ")
    };
    let packages = join(|requirement| requirement.package);
    if !is_on_path("apt-get") {
        return Err(Error::Missing { missing: join(|requirement| requirement.program), packages });
    }
    say(&format!("installing Debian packages: {packages}"));
    // Tests run side by side, and a second apt-get fails at once.
    let cache = cache_root()?;
    let path = cache.join("apt.lock");
    let lock = fs::create_dir_all(&cache)
        .and_then(|()| File::create(&path))
        .map_err(Error::file("creating", &path))?;
    lock.lock().map_err(Error::file("locking", &path))?;
    apt_get(&["update"])?;
    let mut install = vec!["install", "--yes", "--no-install-recommends"];
    install.extend(packages.split(' '));
    apt_get(&install)
}

fn apt_get(args: &[&str]) -> Result<(), Error> {
    let mut command = Command::new("apt-get");
    // Packages that bring a service must not start it.
    command.arg("--quiet=2").args(args).env("DEBIAN_FRONTEND", "noninteractive").env("RUNLEVEL", "1");
    let output = command
        .stdin(Stdio::null())
        .output()
        .map_err(|source| Error::Start { program: "apt-get".to_owned(), source })?;
    match output.status.success() {
        true => Ok(()),
        false => Err(Error::Apt {
            arguments: args.join(" "),
            said: String::from_utf8_lossy(&output.stderr).into_owned(),
        }),
    }
}

fn is_on_path(program: &str) -> bool {
    let path = std::env::var_os("PATH").unwrap_or_default();
    // Debian keeps administrators' programs out of users' paths.
    std::env::split_paths(&path)
        .chain(["/usr/sbin".into(), "/sbin".into()])
        .any(|folder| folder.join(program).is_file())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nothing_is_installed_when_nothing_is_missing() {
        let mut said = Vec::new();
        let shell = [Requirement { program: "sh", package: "dash" }];
        ensure(&shell, &mut |text| said.push(text.to_owned())).unwrap();
        assert_eq!(said, Vec::<String>::new());
    }

    #[test]
    fn a_program_is_found_on_the_path_only() {
        assert!(is_on_path("sh"));
        assert!(!is_on_path("no-such-program-anywhere"));
    }
}
