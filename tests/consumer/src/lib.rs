//! A program that was written against Basalt's releases, and must keep compiling.
//!
//! Each release has a folder, which is never edited: `cargo xtask tidy` pins its hash. An error here means
//! that a change breaks other people's programs; `docs/develop/public-types.md` says what to do instead.
//! The crate is only type-checked, and none of its code runs.
#![allow(
    dead_code,
    deprecated,
    clippy::all,
    reason = "the code is never called, and cannot follow new lints"
)]

mod v0_2;
