//! Saved configurations, as `save_config` in SPDK's python/spdk/rpc/config.py writes them.

use serde_json::Value;

use crate::{Call, Error};

/// Largest file of a configuration. A larger one is refused.
pub const CONFIG_BYTES_MAX: u64 = 64 << 20;

/// Returns the calls of a configuration in their order, with batches flattened.
///
/// # Errors
/// The text is not JSON, or has another shape.
pub fn parse_config(text: &[u8]) -> Result<Vec<Call>, Error> {
    let mut root: Value = serde_json::from_slice(text).map_err(Error::parse)?;
    let Some(Value::Array(subsystems)) = root.get_mut("subsystems") else {
        return Err(Error::parse("there is no array \"subsystems\": use the output of save_config"));
    };
    let mut calls = Vec::new();
    for (subsystem, number) in subsystems.iter_mut().zip(1_u64..) {
        let fault = |detail| Error::parse(format!("subsystem {number} has {detail}"));
        let entries = match subsystem.get_mut("config").map(Value::take) {
            Some(Value::Array(entries)) => entries,
            Some(Value::Null) => continue,
            _ => return Err(fault("no array \"config\"")),
        };
        let flat = entries.into_iter().flat_map(|entry| match entry {
            Value::Array(batch) => batch,
            single => vec![single],
        });
        for entry in flat {
            calls.push(Call::of(entry).ok_or_else(|| fault("an entry without a method"))?);
        }
    }
    Ok(calls)
}
