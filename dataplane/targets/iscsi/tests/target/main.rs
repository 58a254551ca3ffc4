//! The target against an initiator, on a simulated network.

mod commands;
mod discovery;
mod limits;
mod login;
mod management;
mod rig;
mod time;
