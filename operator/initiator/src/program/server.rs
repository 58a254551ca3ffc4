//! Control socket: reads a call, checks it, and answers.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::os::unix::fs::{FileTypeExt, PermissionsExt};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use std::{fs, io};

use anyhow::ensure;
use basalt_initiator::protocol::{self, Call, Reply, Request, VERSION};
use basalt_initiator::{Attach, Code, Failure, Method, Offer};
use serde_json::{Value, json};
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::Semaphore;
use tokio::time::timeout;

use crate::attachments::{Attachments, VOLUMES_MAX};
use crate::{kernel, worker};

/// Calls served at a time; further callers wait in the listen queue.
const CALLS_MAX: usize = 2 * VOLUMES_MAX;
/// Time that a caller has to send its request, and to take the reply.
const CALLER_TIMEOUT: Duration = Duration::from_secs(30);
/// Pause after a failed accept, which lacks descriptors or memory.
const ACCEPT_PAUSE: Duration = Duration::from_secs(1);
/// Most addresses of a volume.
const PATHS_MAX: usize = 32;

/// Listens at `path`, for this user only. A dead socket is replaced, and nothing else.
pub(crate) fn bind(path: &Path) -> anyhow::Result<UnixListener> {
    if let Ok(found) = fs::symlink_metadata(path) {
        ensure!(
            found.file_type().is_socket(),
            "the path exists and is not a socket: choose another --socket"
        );
        ensure!(
            std::os::unix::net::UnixStream::connect(path).is_err(),
            "another process listens there: end it, or choose another --socket"
        );
        fs::remove_file(path)?;
    } else if let Some(folder) = path.parent() {
        fs::create_dir_all(folder)?;
    }
    let listener = UnixListener::bind(path)?;
    fs::set_permissions(path, fs::Permissions::from_mode(0o600))?;
    Ok(listener)
}

/// Serves calls until the future is dropped. Each has a task, so it is finished also when its caller leaves.
pub(crate) async fn serve(listener: UnixListener, attachments: &Arc<Attachments>) {
    let slots = Arc::new(Semaphore::new(CALLS_MAX));
    while let Ok(slot) = Arc::clone(&slots).acquire_owned().await {
        match listener.accept().await {
            Ok((stream, _)) => {
                let attachments = Arc::clone(attachments);
                tokio::spawn(async move {
                    if let Err(error) = exchange(stream, &attachments).await {
                        tracing::debug!(%error, "a caller disconnected");
                    }
                    drop(slot);
                });
            }
            Err(error) => {
                tracing::warn!(%error, "cannot accept a call");
                tokio::time::sleep(ACCEPT_PAUSE).await;
            }
        }
    }
}

/// Probes the kernel each time, since a module may have been loaded meanwhile.
pub(crate) fn offer() -> Offer {
    let (mut methods, mut missing) = (Vec::new(), BTreeMap::new());
    for method in [Method::Ublk, Method::Fuse] {
        match kernel::interface(method).and_then(|interface| interface.probe()) {
            Ok(()) => methods.push(method),
            Err(error) => drop(missing.insert(method, format!("{error:#}"))),
        }
    }
    Offer { version: VERSION, methods, missing, volumes_max: VOLUMES_MAX }
}

async fn exchange(mut stream: UnixStream, attachments: &Attachments) -> io::Result<()> {
    let line = timeout(CALLER_TIMEOUT, protocol::receive(&mut stream)).await??;
    let reply = answer(&line, attachments).await.map_or_else(Reply::Error, Reply::Ok);
    if let Reply::Error(failure) = &reply {
        tracing::warn!(code = ?failure.code, cause = ?failure.message, "a call failed");
    }
    timeout(CALLER_TIMEOUT, protocol::send(&mut stream, &reply)).await?
}

async fn answer(line: &[u8], attachments: &Attachments) -> Result<Value, Failure> {
    let request: Request = serde_json::from_slice(line)
        .map_err(|error| invalid(format!("the request is malformed: {error}")))?;
    Ok(match if request.version > VERSION { Call::Unknown } else { request.call } {
        Call::Offer => json!(offer()),
        Call::List => json!(attachments.list()),
        Call::Attach(attach) => {
            check_attach(&attach)?;
            json!(attachments.attach(attach).await?)
        }
        Call::SetPaths { volume, paths, rdma_paths } => {
            check_paths(&paths, &rdma_paths)?;
            json!(attachments.set_paths(&volume, paths, rdma_paths)?)
        }
        Call::SetKey { volume, key } => json!(attachments.set_key(&volume, key)?),
        Call::RefreshSize { volume } => json!(attachments.refresh_size(&volume).await?),
        Call::Detach { volume } => attachments.detach(&volume).await.map(|()| Value::Null)?,
        Call::Unknown => {
            let message = format!(
                "this basalt-initiator knows only the calls of version {VERSION}: drain the node, then delete the initiator's pod"
            );
            return Err(Failure::new(Code::Unsupported, message));
        }
    })
}

fn check_attach(attach: &Attach) -> Result<(), Failure> {
    let name = &attach.volume;
    if !(1..=253).contains(&name.len())
        || !name.bytes().all(|byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-' | b'.'))
    {
        return Err(invalid(format!(
            "{name:?} is not a valid volume name: use 1 to 253 lower-case letters, digits, '-' and '.'"
        )));
    }
    worker::host_options(attach).map_err(|error| invalid(format!("{error:#}")))?;
    check_paths(&attach.paths, &attach.rdma_paths)?;
    let probed = kernel::interface(attach.method).and_then(|interface| interface.probe());
    probed.map_err(|error| Failure::new(Code::Unsupported, format!("{error:#}")))
}

fn check_paths(paths: &[SocketAddr], rdma_paths: &[SocketAddr]) -> Result<(), Failure> {
    if rdma_paths.len() > PATHS_MAX {
        return Err(invalid(format!(
            "rdmaPaths has {} addresses: give at most {PATHS_MAX}",
            rdma_paths.len()
        )));
    }
    if (1..=PATHS_MAX).contains(&paths.len()) {
        return Ok(());
    }
    Err(invalid(format!("paths has {} addresses: give 1 to {PATHS_MAX}", paths.len())))
}

fn invalid(message: String) -> Failure {
    Failure::new(Code::Invalid, message)
}
