//! Mirrors over in-memory replicas, on two simulated reactors. The simulator has the real members and links.

mod absence;
mod checksums;
mod crashes;
mod flushes;
mod io;
mod marks;
mod pairs;
mod rebuild;
mod replica;
mod rig;
mod set_changes;
mod shortage;
mod takeover;
mod verdicts;
