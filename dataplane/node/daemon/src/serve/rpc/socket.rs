//! Unix socket of JSON-RPC, and its connections.

use std::io::{self, BufRead, BufReader, BufWriter, Write};
use std::os::unix::fs::{FileTypeExt, MetadataExt, PermissionsExt};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use std::{fs, thread};

use anyhow::{Context, ensure};
use basalt_spdk_rpc::{Call, Decoder, Error, Message, Request, response};
use rustix::io::Errno;
use rustix::net::{self, AddressFamily, SocketAddrUnix, SocketFlags, SocketType};
use serde_json::Value;

use super::Answer;

/// Most open connections. Another one gets an error and is closed.
const CONNECTIONS_MAX: u16 = 256;
/// A client that reads nothing of a response for so long is disconnected.
const WRITE_TIMEOUT: Duration = Duration::from_secs(60);
/// Pause after the process has run out of files or threads.
const ACCEPT_PAUSE: Duration = Duration::from_millis(500);

type Handler = dyn Fn(Call) -> Answer + Send + Sync;

/// File of the socket. Dropping this removes it.
pub(super) struct SocketFile {
    path: PathBuf,
    inode: u64,
}

impl SocketFile {
    /// Listens at `path`. The socket of a dead process is replaced.
    pub(super) fn bind(path: &Path) -> anyhow::Result<(Self, UnixListener)> {
        Self::replace(path).with_context(|| format!("cannot listen on --rpc-socket {}", path.display()))
    }

    fn replace(path: &Path) -> anyhow::Result<(Self, UnixListener)> {
        let address = SocketAddrUnix::new(path)?;
        let open = |flags| net::socket_with(AddressFamily::UNIX, SocketType::STREAM, flags, None);
        if let Ok(found) = fs::symlink_metadata(path) {
            ensure!(found.file_type().is_socket(), "it exists and is not a socket: specify another path");
            ensure!(
                net::connect(open(SocketFlags::NONBLOCK)?, &address) == Err(Errno::CONNREFUSED),
                "it is in use: stop the process that listens there, or specify another path"
            );
            fs::remove_file(path)?;
        }
        let socket = open(SocketFlags::CLOEXEC)?;
        net::bind(&socket, &address)?;
        let file = Self { path: path.to_owned(), inode: fs::symlink_metadata(path)?.ino() };
        // Nobody can connect before `listen`, so the umask does not matter.
        fs::set_permissions(path, fs::Permissions::from_mode(0o600))?;
        net::listen(&socket, CONNECTIONS_MAX.into())?;
        Ok((file, socket.into()))
    }
}

impl Drop for SocketFile {
    fn drop(&mut self) {
        if fs::symlink_metadata(&self.path).is_ok_and(|found| found.ino() == self.inode)
            && let Err(error) = fs::remove_file(&self.path)
        {
            tracing::warn!(socket = %self.path.display(), %error, "cannot remove the socket of JSON-RPC");
        }
    }
}

/// Accepts connections on a new thread, until the process ends.
pub(super) fn serve(listener: UnixListener, handler: Arc<Handler>) -> io::Result<()> {
    spawn(move || {
        for stream in listener.incoming() {
            if let Err(error) = stream.and_then(|stream| admit(stream, &handler)) {
                tracing::warn!(%error, "cannot accept a connection for JSON-RPC");
                thread::sleep(ACCEPT_PAUSE);
            }
        }
    })
}

fn spawn(work: impl FnOnce() + Send + 'static) -> io::Result<()> {
    thread::Builder::new().name("json-rpc".to_owned()).spawn(work).map(drop)
}

fn admit(stream: UnixStream, handler: &Arc<Handler>) -> io::Result<()> {
    stream.set_write_timeout(Some(WRITE_TIMEOUT))?;
    // The listener and each connection hold one reference.
    if Arc::strong_count(handler) > CONNECTIONS_MAX.into() {
        return refuse(&stream, Error::state(format!("{CONNECTIONS_MAX} connections are open: close one")));
    }
    let handler = Arc::clone(handler);
    spawn(move || {
        if let Err(error) = converse(&stream, &*handler) {
            tracing::debug!(%error, "a connection of JSON-RPC broke");
        }
    })
}

fn refuse(mut stream: &UnixStream, error: Error) -> io::Result<()> {
    stream.write_all((response(&Value::Null, Err(error)) + "\n").as_bytes())
}

fn converse(stream: &UnixStream, handler: &Handler) -> io::Result<()> {
    let (mut input, mut output) = (BufReader::new(stream), BufWriter::new(stream));
    let mut decoder = Decoder::default();
    loop {
        let mut bytes = input.fill_buf()?;
        let length = bytes.len();
        if length == 0 {
            return Ok(());
        }
        while let Some(message) = decoder.decode(&mut bytes).transpose() {
            match message {
                Ok(message) => answer(message, handler, &mut output)?,
                Err(error) => return refuse(stream, error),
            }
        }
        input.consume(length);
    }
}

/// Runs the calls of a message. The responses of a batch are streamed, so it needs the memory of only one.
fn answer(message: Message, handler: &Handler, output: &mut impl Write) -> io::Result<()> {
    let (requests, mut prefix, end) = match message {
        Message::Single(request) => (vec![request], "", ""),
        Message::Batch(requests) => (requests, "[", "]"),
    };
    let has_response = requests.iter().any(|request| request.id.is_some());
    for Request { id, call } in requests {
        let result = call.and_then(handler);
        if let Some(id) = id {
            write!(output, "{}{}", std::mem::replace(&mut prefix, ","), response(&id, result))?;
        }
    }
    if has_response {
        writeln!(output, "{end}")?;
    }
    output.flush()
}
