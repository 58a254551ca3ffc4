//! Fields that many requests have.

use basalt_core::Page;
use basalt_model::{NodeName, SnapshotName, VolumeName};
use basalt_wire::{self as wire, WireError};
use tonic::Status;

use crate::errors;

/// Largest page size; larger requests are capped.
const PAGE_MAX: u32 = 1_000;
/// Page size when none is asked for.
const PAGE_DEFAULT: u32 = 100;

pub(super) fn page(size: u32, token: String) -> Page {
    let limit = if size == 0 { PAGE_DEFAULT } else { size.min(PAGE_MAX) };
    // Lossless on every supported platform.
    Page { after: Some(token).filter(|token| !token.is_empty()), limit: limit as usize }
}

pub(super) fn node_name(name: &str) -> Result<NodeName, Status> {
    wire::name("name", name).map_err(|error| errors::invalid(&error))
}

pub(super) fn volume_name(name: &str) -> Result<VolumeName, Status> {
    wire::name("name", name).map_err(|error| errors::invalid(&error))
}

pub(super) fn snapshot_name(name: &str) -> Result<SnapshotName, Status> {
    wire::name("name", name).map_err(|error| errors::invalid(&error))
}

pub(super) fn field<T>(name: &'static str, value: Option<T>) -> Result<T, Status> {
    value.ok_or_else(|| errors::invalid(&WireError::Missing { field: name }))
}
