//! Boot of a guest.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{BufRead, BufReader, ErrorKind, Write};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use basalt_wait::{Timeout, pause, until};

use super::{End, Image, Kernel, Monitor, Wire, migration};
use crate::Error;
use crate::packages::{qemu_in, recent_qemu};
use crate::programs::{arm_program, program};

/// Functions that every script can wait with.
const WAIT: &str = include_str!("../../../wait/wait.sh");
const DEFAULT_DEADLINE: Duration = Duration::from_secs(300);
const DEFAULT_MEMORY_MIB: u32 = 1024;
/// With `norandmaps` all processes have libc at one address, so QEMU translates it once. Debian's kernels
/// would also zero all memory that they allocate.
const KERNEL_ARGS: &str =
    "quiet no_timer_check panic=-1 mitigations=off random.trust_cpu=on norandmaps init_on_alloc=0";
const INTERVAL: Duration = Duration::from_millis(50);
/// Time for the exit of a QEMU that has closed its socket.
const EXIT_LIMIT: Duration = Duration::from_secs(1);
/// Boots after a crash: Debian 12's QEMU (7.2) sometimes ends with a segmentation fault while the machine
/// starts.
const RESTARTS_MAX: u32 = 2;
/// Exit status of `host-call` when the test has no such hook.
const NO_SUCH_HOOK: i32 = 127;

/// Emulator of an architecture.
struct Board {
    qemu: &'static str,
    machine: &'static str,
    processor: &'static str,
    console: &'static str,
    strip: &'static str,
}

const X86: Board = Board {
    qemu: "qemu-system-x86_64",
    machine: "q35",
    // With ERMS or FSRM, Linux and libc copy by `rep movsb`, which QEMU emulates byte by byte.
    processor: "max,la57=off,erms=off,fsrm=off",
    console: "ttyS0",
    strip: "strip",
};
/// Core of Graviton 2 and Ampere Altra: it has LSE and pages of 16 KiB, and is quicker to emulate than `max`.
const ARM: Board = Board {
    qemu: "qemu-system-aarch64",
    machine: "virt,gic-version=3",
    processor: "neoverse-n1",
    console: "ttyAMA0",
    strip: "aarch64-linux-gnu-strip",
};

impl Board {
    fn of(image: &Image) -> Self {
        if image.is_arm() { ARM } else { X86 }
    }
}

/// Function of the test that the guest's script can call: takes the arguments, returns the exit status for
/// the script.
pub type Hook<'a> = Box<dyn FnMut(&[&str]) -> i32 + 'a>;

/// Function that returns QEMU's arguments for the destination of a migration.
type Destination<'a> = Box<dyn FnMut(&[&str]) -> Vec<String> + 'a>;

/// Settings of a guest.
pub struct Guest<'a> {
    image: &'a Image,
    kernel: Kernel,
    environment: BTreeMap<String, String>,
    hooks: BTreeMap<&'static str, Hook<'a>>,
    destination: Option<Destination<'a>>,
    deadline: Duration,
    files: BTreeMap<String, PathBuf>,
    /// Names of the files that are programs.
    programs: Vec<String>,
    hardware: Hardware,
    /// Number of this boot: one more than the power cuts.
    boots: i32,
}

/// Emulated machine, as far as tests choose it.
#[derive(Clone, Default)]
struct Hardware {
    /// Folder of a QEMU to use instead of the machine's.
    qemu_root: Option<PathBuf>,
    memory_mib: u32,
    shared_memory: bool,
    iommu: bool,
    nvme_mib: Option<u64>,
    qemu_args: Vec<String>,
    kernel_args: Vec<String>,
}

impl Hardware {
    /// Arguments for the board. QEMU wants the IOMMU before all PCI devices.
    fn board(&self) -> Vec<String> {
        let mib = self.memory_mib;
        let mut words = format!("-m {mib}");
        if self.shared_memory {
            words += &format!(" -object memory-backend-memfd,id=ram,size={mib}M,share=on");
            words += " -machine memory-backend=ram";
        }
        if self.iommu {
            words += " -device intel-iommu,intremap=on,aw-bits=48";
        }
        words.split(' ').map(str::to_owned).collect()
    }
}

/// Outcome of a script.
#[derive(Clone, Debug)]
pub struct Outcome {
    /// Exit status.
    pub status: i32,
    /// Output of the script, and, if it failed, the kernel's last messages.
    pub output: String,
}

impl<'a> Guest<'a> {
    /// Makes a guest with two processors, 1 GiB of memory and the default kernel.
    #[must_use]
    pub fn new(image: &'a Image) -> Self {
        Self {
            image,
            kernel: Kernel::default(),
            environment: BTreeMap::new(),
            hooks: BTreeMap::new(),
            destination: None,
            deadline: DEFAULT_DEADLINE,
            files: BTreeMap::new(),
            programs: Vec::new(),
            hardware: Hardware { memory_mib: DEFAULT_MEMORY_MIB, ..Hardware::default() },
            boots: 1,
        }
    }

    /// Boots another kernel over the same root.
    #[must_use]
    pub fn kernel(mut self, kernel: Kernel) -> Self {
        self.kernel = kernel;
        self
    }

    /// Sets a variable for the script.
    #[must_use]
    pub fn env(mut self, name: &str, value: &str) -> Self {
        self.environment.insert(name.to_owned(), value.to_owned());
        self
    }

    /// Lets the script call `host-call NAME ARGS`.
    #[must_use]
    pub fn hook(mut self, name: &'static str, hook: impl FnMut(&[&str]) -> i32 + 'a) -> Self {
        self.hooks.insert(name, Box::new(hook));
        self
    }

    /// Lets the script call `host-call migrate ARGS`, which moves the guest to a new QEMU. `arguments` gets
    /// ARGS, and its result replaces [`Self::qemu_args`] there. `host-call migrate-and-fail ARGS` compares
    /// both memories at the end, kills the new QEMU, and resumes the old one.
    #[must_use]
    pub fn destination(mut self, arguments: impl FnMut(&[&str]) -> Vec<String> + 'a) -> Self {
        self.destination = Some(Box::new(arguments));
        self
    }

    /// Puts a copy of a file into the script's folder, /run/job.
    #[must_use]
    pub fn file(mut self, name: &str, path: &Path) -> Self {
        self.files.insert(name.to_owned(), path.to_owned());
        self
    }

    /// Gives the guest an NVMe SSD of this size in MiB, empty, with the serial number `basalt-ssd`;
    /// `modprobe nvme` finds it.
    #[must_use]
    pub fn nvme(mut self, mib: u64) -> Self {
        self.hardware.nvme_mib = Some(mib);
        self
    }

    /// Puts a built program on the script's path. The copy is stripped, as the guest keeps it in memory.
    ///
    /// # Errors
    /// As [`program`].
    pub fn program(mut self, name: &str) -> Result<Self, Error> {
        self.programs.push(name.to_owned());
        let path = if self.image.is_arm() { arm_program(name)? } else { program(name)? };
        Ok(self.file(name, &path))
    }

    /// Sets the size of the memory.
    #[must_use]
    pub fn memory_mib(mut self, mib: u32) -> Self {
        self.hardware.memory_mib = mib;
        self
    }

    /// Puts the memory into a memfd, which a vhost-user backend can map.
    #[must_use]
    pub fn shared_memory(mut self) -> Self {
        self.hardware.shared_memory = true;
        self
    }

    /// Gives the guest the PCI device at a vfio-user socket, under a QEMU that has the client.
    ///
    /// # Errors
    /// As [`recent_qemu`].
    pub fn vfio_user(mut self, socket: &Path) -> Result<Self, basalt_kube::Error> {
        self.hardware.qemu_root = Some(recent_qemu(&mut |text| eprintln!("{text}"))?);
        let device = format!(r#"{{"driver":"vfio-user-pci","socket":{{"type":"unix","path":{socket:?}}}}}"#);
        Ok(self.shared_memory().qemu_args(["-device", &device]))
    }

    /// Gives the guest an IOMMU, switched on.
    #[must_use]
    pub fn iommu(mut self) -> Self {
        self.hardware.iommu = true;
        self.kernel_args("intel_iommu=on iommu=pt")
    }

    /// Adds to the end of QEMU's command line.
    #[must_use]
    pub fn qemu_args(mut self, args: impl IntoIterator<Item = impl AsRef<str>>) -> Self {
        self.hardware.qemu_args.extend(args.into_iter().map(|arg| arg.as_ref().to_owned()));
        self
    }

    /// Adds to the end of the kernel's command line.
    #[must_use]
    pub fn kernel_args(mut self, args: &str) -> Self {
        self.hardware.kernel_args.push(args.to_owned());
        self
    }

    /// Lets QEMU take the commands of `monitor`.
    #[must_use]
    pub fn monitor(self, monitor: &Monitor) -> Self {
        self.qemu_args(monitor.qemu_args())
    }

    /// Plugs in one end of a wire, as the network interface `wire`.
    #[must_use]
    pub fn wire(self, wire: &Wire, end: End) -> Self {
        self.qemu_args(wire.qemu_args(end))
    }

    /// Sets the time for boot and script together; 300 s by default.
    #[must_use]
    pub fn deadline(mut self, deadline: Duration) -> Self {
        self.deadline = deadline;
        self
    }

    /// Boots, runs `script` with bash, and waits for its end.
    ///
    /// # Errors
    /// [`Error::Deadline`] and [`Error::NoStatus`] leave a folder with the console behind; [`Error::Run`] and
    /// [`Error::File`] when the guest cannot be started.
    pub fn run(mut self, script: &str) -> Result<Outcome, Error> {
        let folder = tempfile::Builder::new()
            .prefix("basalt-guest-")
            .tempdir()
            .map_err(Error::file("creating", &std::env::temp_dir()))?;
        let job = Job { dir: folder.path().to_owned() };
        job.write(script, &self)?;
        let calls = UnixListener::bind(job.socket()).map_err(Error::file("binding", &job.socket()))?;
        let mut restarts = 0;
        let status = loop {
            let before = job.output_bytes();
            match self.boot(&job, &calls).transpose() {
                // Under software emulation QEMU may crash, and so may the guest's kernel while it patches its
                // code for several processors.
                Some(Err(Error::NoStatus { ended, .. }))
                    if job.output_bytes() == before && restarts < RESTARTS_MAX =>
                {
                    eprintln!("the guest ended before its script began ({ended}); it is started again");
                    restarts += 1;
                }
                Some(status) => break status,
                None => self.boots += 1,
            }
        };
        let output = fs::read(job.output()).map_err(Error::file("reading", &job.output()))?;
        let output = String::from_utf8_lossy(&output).into_owned();
        match status {
            Ok(status) => Ok(Outcome { status, output }),
            Err(error) => {
                // Kept for a search for the reason.
                let kept = folder.keep();
                eprintln!("{output}\n{} is kept", kept.display());
                Err(error)
            }
        }
    }

    /// One run of QEMU; `None` if it ends with a power cut.
    fn boot(&mut self, job: &Job, calls: &UnixListener) -> Result<Option<i32>, Error> {
        let mut machine = self.start(job, self.hardware.clone())?;
        self.serve(job, calls, &mut machine)
    }

    fn start(&self, job: &Job, mut hardware: Hardware) -> Result<Machine, Error> {
        let monitor = Monitor::new()?;
        if self.destination.is_some() {
            hardware.qemu_args.extend(monitor.qemu_args());
        }
        Ok(Machine(job.boot(self.image, self.kernel, &hardware)?, monitor))
    }

    /// Answers a call. A migration replaces the machine and its stream.
    fn answer(
        &mut self,
        line: &str,
        job: &Job,
        calls: &UnixListener,
        machine: &mut Machine,
        stream: &mut UnixStream,
    ) -> Result<i32, Error> {
        let words: Vec<_> = line.split_whitespace().collect();
        let (["call", name @ ("migrate" | "migrate-and-fail"), rest @ ..], Some(destination)) =
            (&words[..], &mut self.destination)
        else {
            return Ok(self.call(line));
        };
        let (fails, uri) = (*name != "migrate", format!("unix:{}/migration.sock", job.dir.display()));
        let mut qemu_args = destination(rest);
        qemu_args.extend(["-incoming", &uri].into_iter().chain(fails.then_some("-S")).map(str::to_owned));
        let next = self.start(job, Hardware { qemu_args, ..self.hardware.clone() })?;
        migration::migrate(&machine.1, &next.1, &uri)?;
        let (accepted, _) = calls.accept().map_err(Error::file("accepting at", &job.socket()))?;
        if fails {
            migration::compare_memory([&machine.1, &next.1], self.hardware.memory_mib, &job.dir)?;
            drop(next);
            machine.1.run("cont")?;
        } else {
            accepted.set_read_timeout(Some(INTERVAL)).map_err(Error::file("setting", &job.socket()))?;
            (*machine, *stream) = (next, accepted);
        }
        Ok(0)
    }

    /// Answers the guest's calls until it reports a status.
    fn serve(
        &mut self,
        job: &Job,
        calls: &UnixListener,
        machine: &mut Machine,
    ) -> Result<Option<i32>, Error> {
        let mut timeout = Timeout::new(self.deadline);
        calls.set_nonblocking(true).map_err(Error::file("setting", &job.socket()))?;
        let mut stream: Option<BufReader<UnixStream>> = None;
        let mut line = Vec::new();
        loop {
            if timeout.has_expired() {
                return Err(Error::Deadline { seconds: self.deadline.as_secs(), job: job.dir.clone() });
            }
            let Some(reader) = &mut stream else {
                match calls.accept() {
                    Ok((accepted, _)) => {
                        accepted
                            .set_nonblocking(false)
                            .and_then(|()| accepted.set_read_timeout(Some(INTERVAL)))
                            .map_err(Error::file("setting", &job.socket()))?;
                        stream = Some(BufReader::new(accepted));
                    }
                    Err(error) if error.kind() == ErrorKind::WouldBlock && machine.is_running() => {
                        pause("the pace of the polls", INTERVAL);
                    }
                    Err(_) => return Err(machine.no_status(job)),
                }
                continue;
            };
            match reader.read_until(b'\n', &mut line) {
                Ok(0) => return Err(machine.no_status(job)),
                Ok(_) => {
                    let text = String::from_utf8_lossy(&line).into_owned();
                    line.clear();
                    if let Some(status) = text.trim().strip_prefix("exit ") {
                        return status.parse().map(Some).map_err(|_| machine.no_status(job));
                    }
                    if text.trim() == "call power-cut" {
                        return Ok(None);
                    }
                    let status = self.answer(text.trim(), job, calls, machine, reader.get_mut())?;
                    writeln!(reader.get_mut(), "{status}").map_err(Error::file("writing", &job.socket()))?;
                }
                // The part of a line that was read stays in `line`.
                Err(error) if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::TimedOut) => {
                    if !machine.is_running() {
                        return Err(machine.no_status(job));
                    }
                }
                Err(error) => return Err(Error::file("reading", &job.socket())(error)),
            }
        }
    }

    fn call(&mut self, line: &str) -> i32 {
        let mut words = line.split_whitespace();
        match (words.next(), words.next().and_then(|name| self.hooks.get_mut(name))) {
            (Some("call"), Some(hook)) => hook(&words.collect::<Vec<_>>()),
            _ if line == "call boots" => self.boots,
            _ => {
                eprintln!("the guest called what is not there: {line}");
                NO_SUCH_HOOK
            }
        }
    }
}

/// Running QEMU, with the monitor for its migration; killed when dropped.
struct Machine(Child, Monitor);

impl Machine {
    fn is_running(&mut self) -> bool {
        matches!(self.0.try_wait(), Ok(None))
    }

    /// Error for a guest that has ended, or sent a line that is no status.
    fn no_status(&mut self, job: &Job) -> Error {
        // A QEMU that has closed its end is about to exit.
        let ended = match until("QEMU ends", EXIT_LIMIT, || self.0.try_wait().transpose().ok_or("it runs")) {
            Ok(Ok(status)) => format!("QEMU ended with {status}"),
            Ok(Err(error)) => error.to_string(),
            Err(_) => "QEMU runs on".to_owned(),
        };
        Error::NoStatus { job: job.dir.clone(), ended }
    }
}

impl Drop for Machine {
    fn drop(&mut self) {
        if let Err(error) = self.0.kill().and_then(|()| self.0.wait().map(|_| ())) {
            eprintln!("QEMU cannot be ended: {error}");
        }
    }
}

/// Folder that a guest is started from.
struct Job {
    dir: PathBuf,
}

impl Job {
    fn socket(&self) -> PathBuf {
        self.dir.join("call.sock")
    }

    fn output(&self) -> PathBuf {
        self.dir.join("output.log")
    }

    /// Length of the output. A boot that has added none cannot have changed anything outside of the guest.
    fn output_bytes(&self) -> u64 {
        fs::metadata(self.output()).map_or(0, |output| output.len())
    }

    /// Packs script and environment into a disk for the guest.
    fn write(&self, script: &str, guest: &Guest<'_>) -> Result<(), Error> {
        let Guest { environment, files, programs, .. } = guest;
        let variables: String =
            environment.iter().map(|(name, value)| format!("{name}={}\n", quoted(value))).collect();
        for (name, text) in [("script", &*[WAIT, script].concat()), ("env", &variables), ("output.log", "")] {
            let path = self.dir.join(name);
            fs::write(&path, text).map_err(Error::file("writing", &path))?;
        }
        for (name, path) in files {
            fs::copy(path, self.dir.join(name)).map_err(Error::file("copying", path))?;
        }
        for name in programs {
            self.run(Board::of(guest.image).strip, [name.as_str()])?;
        }
        let packed = ["--create", "--remove-files", "--file=job.tar", "script", "env"];
        self.run("tar", packed.into_iter().chain(files.keys().map(String::as_str)))
    }

    /// Runs a program in the folder.
    fn run<'a>(&self, name: &str, args: impl IntoIterator<Item = &'a str>) -> Result<(), Error> {
        let status =
            Command::new(name).args(args).current_dir(&self.dir).status().map_err(Error::run(name))?;
        if !status.success() {
            return Err(Error::Failed { program: name.to_owned(), message: status.to_string() });
        }
        Ok(())
    }

    fn boot(&self, image: &Image, kernel: Kernel, hardware: &Hardware) -> Result<Child, Error> {
        let file = |name: &str| self.dir.join(name).display().to_string();
        let log_path = self.dir.join("qemu.log");
        let log = File::create(&log_path).map_err(Error::file("creating", &log_path))?;
        let board = Board::of(image);
        let mut qemu = hardware.qemu_root.as_deref().map_or_else(|| Command::new(board.qemu), qemu_in);
        qemu.args([
            "-nodefaults",
            "-no-user-config",
            "-display",
            "none",
            "-no-reboot",
            "-machine",
            board.machine,
        ])
        .args(["-accel", "tcg,thread=multi,tb-size=256", "-cpu", board.processor, "-smp", "2"])
        .args(hardware.board())
        .arg("-kernel")
        .arg(image.kernel(kernel))
        .arg("-initrd")
        .arg(image.initrd(kernel))
        .args([
            "-append",
            &format!("console={} {KERNEL_ARGS} {}", board.console, hardware.kernel_args.join(" ")),
        ])
        .args(["-serial", &format!("file:{}", file("console.log"))])
        .args(disk("root", "basalt-root", &image.root()))
        .args(disk("job", "basalt-job", &self.dir.join("job.tar")))
        .args(["-netdev", "user,id=net"])
        .args(["-device", "virtio-net-pci,netdev=net,mac=52:54:00:12:34:56,romfile="])
        .args(["-device", "virtio-serial-pci"])
        .args(["-chardev", &format!("file,id=output,append=on,path={}", file("output.log"))])
        .args(["-device", "virtserialport,chardev=output,name=basalt.output"])
        .args(["-chardev", &format!("socket,id=call,path={}", file("call.sock"))])
        .args(["-device", "virtserialport,chardev=call,name=basalt.call"])
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(log);
        if let Some(mib) = hardware.nvme_mib {
            let ssd = self.dir.join("ssd.img");
            let made =
                File::options().create(true).append(true).open(&ssd).and_then(|file| file.set_len(mib << 20));
            made.map_err(Error::file("creating", &ssd))?;
            qemu.args(["-drive", &format!("if=none,id=ssd,file={},format=raw", ssd.display())])
                .args(["-device", "nvme,drive=ssd,serial=basalt-ssd,max_ioqpairs=4"]);
        }
        qemu.args(&hardware.qemu_args).spawn().map_err(Error::run(board.qemu))
    }
}

/// Read-only virtio disk that several guests may share.
fn disk(id: &str, serial: &str, path: &Path) -> [String; 4] {
    [
        "-drive".to_owned(),
        format!("if=none,id={id},file={},format=raw,readonly=on,file.locking=off", path.display()),
        "-device".to_owned(),
        format!("virtio-blk-pci,drive={id},serial={serial}"),
    ]
}

/// Quotes a value as one word for the shell.
fn quoted(value: &str) -> String {
    format!("'{}'", value.replace('\'', r"'\''"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_reach_the_shell_as_they_are() {
        for value in ["", "plain", "two words", "it's", "$HOME `x` \"y\" \\"] {
            let output =
                Command::new("sh").arg("-c").arg(format!("printf %s {}", quoted(value))).output().unwrap();
            assert_eq!(String::from_utf8(output.stdout).unwrap(), value);
        }
    }
}
