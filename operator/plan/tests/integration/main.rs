//! Tests of the plans that the operator makes.
#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

mod properties;
mod repeated;
mod schedules;
mod situations;
mod world;
