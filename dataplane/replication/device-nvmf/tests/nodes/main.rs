//! NVMe/TCP between simulated nodes: links to a member, and hosts that follow a takeover.

#![allow(clippy::unwrap_used, reason = "helpers of tests")]

mod costs;
mod keys;
mod link;
mod renewals;
mod scene;
mod takeover;
mod volume;
