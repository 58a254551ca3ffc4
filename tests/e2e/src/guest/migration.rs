//! Live migration between two QEMUs, by their monitors.

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use basalt_wait::until;
use serde_json::{Value, json};

use super::Monitor;
use crate::Error;

const DEADLINE: Duration = Duration::from_secs(180);

/// Migrates to a QEMU that was started with `-incoming URI`, and prints the downtime.
pub(super) fn migrate(source: &Monitor, destination: &Monitor, uri: &str) -> Result<(), Error> {
    await_status(destination, "query-status", &["inmigrate"])?;
    source.execute("migrate", &json!({ "uri": uri }))?;
    let end = await_status(source, "query-migrate", &["completed", "failed"])?;
    if end["status"] == "failed" {
        return Err(failed(end));
    }
    await_status(destination, "query-status", &["running", "paused"])?;
    eprintln!("migrated in {} ms, with a downtime of {} ms", end["total-time"], end["downtime"]);
    Ok(())
}

/// Fails unless two stopped guests have the same memory. The dumps are left in `dir`.
pub(super) fn compare_memory(monitors: [&Monitor; 2], mib: u32, dir: &Path) -> Result<(), Error> {
    let dumps = ["source.ram", "destination.ram"].map(|name| dir.join(name));
    for (monitor, dump) in monitors.iter().zip(&dumps) {
        monitor.execute("pmemsave", &json!({ "val": 0, "size": u64::from(mib) << 20, "filename": dump }))?;
    }
    let output = Command::new("cmp").args(&dumps).output().map_err(Error::run("cmp"))?;
    if output.status.success() { Ok(()) } else { Err(failed(String::from_utf8_lossy(&output.stdout))) }
}

fn await_status(monitor: &Monitor, query: &str, wanted: &[&str]) -> Result<Value, Error> {
    until(&format!("{query} says one of {wanted:?}"), DEADLINE, || {
        let answer = monitor.execute(query, &json!({}))?;
        if wanted.iter().any(|status| answer["status"] == *status) { Ok(answer) } else { Err(failed(answer)) }
    })
    .map_err(failed)
}

fn failed(message: impl ToString) -> Error {
    Error::Failed { program: "QEMU's migration".to_owned(), message: message.to_string() }
}
