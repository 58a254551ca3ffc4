//! User-space driver of local NVMe disks.
