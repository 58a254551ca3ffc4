//! Running etcd and kube-apiserver.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use crate::{Component, Error, Kubernetes, Layout, Source};

/// Time that the apiserver may take to become ready.
pub const READY_DEADLINE: Duration = Duration::from_secs(90);
/// Script that becomes its arguments, which are killed when standard input closes. Their owner holds the
/// pipe, so they end with it however it dies. The watcher is a shell of its own, so that its command line
/// does not name the fixture.
const END_WITH_PIPE: &str =
    r#"exec 3<&0; sh -c 'read -r _; kill -KILL "$0"' $$ <&3 & exec "$@" </dev/null 3<&-"#;
/// Lines of a log that go into an error.
const TAIL_LINES: usize = 15;

/// Running etcd and kube-apiserver. Both end when this is dropped, and also when the process that owns it
/// dies.
#[derive(Debug)]
pub struct Fixture {
    layout: Layout,
    etcd: Option<Child>,
    apiserver: Option<Child>,
    /// Flags of the apiserver beyond those of the layout.
    flags: Vec<String>,
}

impl Fixture {
    /// Builds what is missing, starts etcd and the apiserver on the state in `dir`, and waits until the
    /// apiserver is ready.
    ///
    /// # Errors
    /// Any [`Error`]; with [`Error::Ended`] and [`Error::NotReady`] comes the end of the log.
    pub fn start(dir: &Path) -> Result<Self, Error> {
        let kubernetes = Kubernetes::ensure_from(Source::of_cluster(dir)?, &mut |_| ())?;
        Self::start_on(Layout::prepare(dir, kubernetes)?)
    }

    /// Starts the processes on a layout that is prepared already.
    ///
    /// # Errors
    /// As [`Fixture::start`].
    pub fn start_on(layout: Layout) -> Result<Self, Error> {
        let mut fixture = Self { layout, etcd: None, apiserver: None, flags: Vec::new() };
        fixture.etcd = Some(fixture.spawn(&fixture.layout.etcd())?);
        fixture.start_apiserver()?;
        Ok(fixture)
    }

    /// Kubeconfig of the administrator.
    #[must_use]
    pub fn kubeconfig(&self) -> PathBuf {
        self.layout.kubeconfig()
    }

    /// Command of kubectl for this apiserver, with a timeout.
    #[must_use]
    pub fn kubectl(&self) -> Command {
        let mut command = Command::new(self.layout.kubectl());
        command.arg("--request-timeout=60s").arg("--kubeconfig").arg(self.kubeconfig());
        command
    }

    /// Kills the apiserver; etcd and its data stay. Has no effect when it does not run.
    pub fn kill_apiserver(&mut self) {
        if let Some(mut child) = self.apiserver.take() {
            end(&mut child);
        }
    }

    /// Starts the apiserver, at the same address as before, and waits until it is ready.
    ///
    /// # Errors
    /// As [`Fixture::start`].
    pub fn start_apiserver(&mut self) -> Result<(), Error> {
        if self.apiserver.is_none() {
            let mut component = self.layout.apiserver();
            component.args.extend(self.flags.iter().cloned());
            self.apiserver = Some(self.spawn(&component)?);
        }
        self.wait_ready()
    }

    /// Restarts the apiserver with more flags.
    ///
    /// # Errors
    /// As [`Fixture::start`].
    pub fn configure(&mut self, flags: Vec<String>) -> Result<(), Error> {
        self.flags = flags;
        self.kill_apiserver();
        self.start_apiserver()
    }

    /// Empties the apiserver: all objects are gone; address and certificates stay.
    ///
    /// # Errors
    /// As [`Fixture::start`], or [`Error::File`] when the data cannot be removed.
    pub fn wipe(&mut self) -> Result<(), Error> {
        self.kill();
        let data = self.layout.data();
        fs::remove_dir_all(&data).map_err(Error::file("removing", &data))?;
        self.start_again()
    }

    /// Copies all stored objects to `copy`, which must not exist.
    ///
    /// # Errors
    /// As [`Fixture::start`], or [`Error::File`] when the data cannot be copied.
    pub fn back_up(&mut self, copy: &Path) -> Result<(), Error> {
        self.kill();
        copy_all(&self.layout.data(), copy)?;
        self.start_again()
    }

    /// Restores the copy of [`Fixture::back_up`]; all later writes are lost.
    ///
    /// # Errors
    /// As [`Fixture::back_up`].
    pub fn restore(&mut self, copy: &Path) -> Result<(), Error> {
        self.kill();
        let data = self.layout.data();
        fs::remove_dir_all(&data).map_err(Error::file("removing", &data))?;
        copy_all(copy, &data)?;
        self.start_again()
    }

    fn start_again(&mut self) -> Result<(), Error> {
        self.etcd = Some(self.spawn(&self.layout.etcd())?);
        self.start_apiserver()
    }

    fn kill(&mut self) {
        self.kill_apiserver();
        if let Some(mut child) = self.etcd.take() {
            end(&mut child);
        }
    }

    fn spawn(&self, component: &Component) -> Result<Child, Error> {
        let path = self.layout.log(component.name);
        let log =
            File::options().create(true).append(true).open(&path).map_err(Error::file("opening", &path))?;
        let errors = log.try_clone().map_err(Error::file("opening", &path))?;
        Command::new("sh")
            .args(["-c", END_WITH_PIPE, component.name])
            .arg(&component.program)
            .args(&component.args)
            .stdin(Stdio::piped())
            .stdout(log)
            .stderr(errors)
            .spawn()
            .map_err(|source| Error::Start { program: component.program.display().to_string(), source })
    }

    fn wait_ready(&mut self) -> Result<(), Error> {
        let waited =
            basalt_wait::until("the apiserver is ready", READY_DEADLINE, || match self.check_running() {
                Ok(()) if !self.is_ready() => Err("it is not"),
                outcome => Ok(outcome),
            });
        waited.unwrap_or_else(|_| {
            let log = self.layout.log("kube-apiserver");
            Err(Error::NotReady { seconds: READY_DEADLINE.as_secs(), tail: tail(&log), log })
        })
    }

    fn check_running(&mut self) -> Result<(), Error> {
        for (name, child) in [("etcd", &mut self.etcd), ("kube-apiserver", &mut self.apiserver)] {
            let log = self.layout.log(name);
            if let Some(running) = child
                && let Some(status) = running.try_wait().map_err(Error::file("waiting for", &log))?
            {
                *child = None;
                return Err(Error::Ended { name, status, tail: tail(&log), log });
            }
        }
        Ok(())
    }

    fn is_ready(&self) -> bool {
        self.kubectl()
            .args(["get", "--raw", "/readyz", "--request-timeout=2s"])
            .stdin(Stdio::null())
            .output()
            .is_ok_and(|output| output.status.success())
    }
}

impl Drop for Fixture {
    fn drop(&mut self) {
        self.kill();
    }
}

fn copy_all(from: &Path, to: &Path) -> Result<(), Error> {
    fs::create_dir(to).map_err(Error::file("creating", to))?;
    for entry in fs::read_dir(from).map_err(Error::file("reading", from))? {
        let path = entry.map_err(Error::file("reading", from))?.path();
        let Some(name) = path.file_name() else { continue };
        let target = to.join(name);
        if path.is_dir() {
            copy_all(&path, &target)?;
        } else {
            fs::copy(&path, &target).map_err(Error::file("copying", &path))?;
        }
    }
    Ok(())
}

/// Last lines of a log, for an error message; empty when it cannot be read.
pub(crate) fn tail(log: &Path) -> String {
    let bytes = fs::read(log).unwrap_or_default();
    let text = String::from_utf8_lossy(&bytes);
    let lines: Vec<&str> = text.lines().collect();
    lines[lines.len().saturating_sub(TAIL_LINES)..].join("\n")
}

fn end(child: &mut Child) {
    // SIGKILL is enough: etcd replays its log, and the apiserver holds no state. Both calls fail only for a
    // child that has ended.
    if child.kill().is_ok() {
        child.wait().ok();
    }
}
