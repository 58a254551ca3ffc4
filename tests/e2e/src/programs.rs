//! Programs of the product, as processes of a test.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use crate::Error;

/// Environment variable with the folder of the built programs; `cargo xtask test` sets it.
pub const PROGRAMS_ENV: &str = "BASALT_PROGRAMS";

/// Path of a built program.
///
/// # Errors
/// [`Error::NoPrograms`] when [`PROGRAMS_ENV`] is not set.
pub fn program(name: &str) -> Result<PathBuf, Error> {
    let folder = std::env::var_os(PROGRAMS_ENV).ok_or(Error::NoPrograms)?;
    Ok(Path::new(&folder).join(name))
}

/// Path of a program that is built for Arm.
///
/// # Errors
/// [`Error::Failed`] when the test does not run under `cargo xtask arm`.
pub fn arm_program(name: &str) -> Result<PathBuf, Error> {
    let folder = std::env::var_os("BASALT_ARM_PROGRAMS").ok_or_else(|| Error::Failed {
        program: name.to_owned(),
        message: "BASALT_ARM_PROGRAMS is not set; run `cargo xtask arm`".to_owned(),
    })?;
    Ok(Path::new(&folder).join(name))
}

/// `basaltd serve`: a data-plane daemon without a control plane. Killed when dropped.
#[derive(Debug)]
pub struct Serve {
    arguments: Vec<String>,
    log: PathBuf,
    child: Option<Child>,
}

impl Serve {
    /// Time that the daemon has to report that it is ready.
    const READY_DEADLINE: Duration = Duration::from_secs(20);

    /// Starts the daemon and waits until it listens. `log` gets its output.
    ///
    /// # Errors
    /// [`Error::Failed`] when it ends or is not ready in time.
    pub fn start(arguments: &[String], log: &Path) -> Result<Self, Error> {
        let mut serve = Self { arguments: arguments.to_vec(), log: log.to_owned(), child: None };
        serve.restart()?;
        Ok(serve)
    }

    /// Starts the daemon again after [`Serve::kill`], with the same arguments.
    ///
    /// # Errors
    /// As [`Serve::start`].
    pub fn restart(&mut self) -> Result<(), Error> {
        self.kill();
        let program = program("basaltd")?;
        let output = File::create(&self.log).map_err(Error::file("creating", &self.log))?;
        let errors = output.try_clone().map_err(Error::file("opening", &self.log))?;
        let child = Command::new(&program)
            .arg("serve")
            .args(&self.arguments)
            .stdin(Stdio::null())
            .stdout(output)
            .stderr(errors)
            .spawn()
            .map_err(Error::run("basaltd"))?;
        let child = self.child.insert(child);
        let failed = |message| Error::Failed { program: "basaltd serve".to_owned(), message };
        let outcome = basalt_wait::until("it is ready", Self::READY_DEADLINE, || {
            // Before the log is read, so that the log of a daemon that has ended is whole.
            let ended = child.try_wait().map_err(|error| error.to_string())?;
            let said = std::fs::read_to_string(&self.log).map_err(|error| error.to_string())?;
            match ended {
                _ if said.lines().any(|line| line == "ready") => Ok(Ok(())),
                Some(status) => Ok(Err(failed(format!("{status}\n{said}")))),
                None => Err(said),
            }
        });
        outcome.map_err(|timed_out| failed(timed_out.to_string()))?
    }

    /// Ends the daemon with SIGKILL. Has no effect when it does not run.
    pub fn kill(&mut self) {
        if let Some(mut child) = self.child.take()
            && let Err(error) = child.kill().and_then(|()| child.wait().map(|_| ()))
        {
            eprintln!("basaltd cannot be ended: {error}");
        }
    }

    /// Sends SIGHUP to the daemon.
    ///
    /// # Panics
    /// If it does not run.
    pub fn hang_up(&self) {
        let pid = rustix::process::Pid::from_child(self.child.as_ref().expect("the daemon runs"));
        rustix::process::kill_process(pid, rustix::process::Signal::HUP).expect("the daemon takes signals");
    }

    /// Output of the daemon since its last start.
    ///
    /// # Errors
    /// [`Error::File`] when the log cannot be read.
    pub fn said(&self) -> Result<String, Error> {
        std::fs::read_to_string(&self.log).map_err(Error::file("reading", &self.log))
    }
}

impl Drop for Serve {
    fn drop(&mut self) {
        self.kill();
    }
}
