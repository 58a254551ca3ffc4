//! Uses of all that release 0.2.0 offers, and of the `Default`s that programs for 0.1.0 need.

use std::collections::{BTreeMap, BTreeSet};
use std::error::Error;
use std::fmt::{Debug, Display};
use std::hash::Hash;
use std::marker::PhantomData;
use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;

use basalt_calls as calls;
use basalt_client as client;
use basalt_crds as crds;
use basalt_desired as desired;
use basalt_files as files;
use basalt_identity as identity;
use basalt_model as model;
use basalt_wire as wire;
use kube::{CustomResourceExt, Resource};
use schemars::JsonSchema;
use serde::Serialize;
use serde::de::DeserializeOwned;

/// Pins a struct: a pattern without `..`, and the type of each field.
macro_rules! structure {
    ($name:ty { $($field:tt: $type:ty),* }) => {
        const _: () = {
            type Released = $name;
            fn pattern(Released { $($field: _),* }: &Released) {}
        };
        fields! { $name { $($field: $type),* } }
    };
}

/// Pins the types of a struct's public fields.
macro_rules! fields {
    ($name:ty { $($field:tt: $type:ty),* }) => {
        const _: () = {
            fn types(_value: &$name) {
                $(let _: PhantomData<$type> = type_of(&_value.$field);)*
            }
        };
    };
}

/// Pins an enum: a match without a default arm, and the type of each field.
macro_rules! enumeration {
    ($name:ty { $($variant:ident $({ $($field:tt: $type:ty),* })?),* }) => {
        const _: () = {
            type Released = $name;
            #[allow(irrefutable_let_patterns, reason = "an enum may have one variant")]
            fn pattern(value: &Released) {
                match value {
                    $(Released::$variant { $($($field: _),*)? } => {})*
                }
                $($($(if let Released::$variant { $field: found, .. } = value {
                    let _: PhantomData<$type> = type_of(found);
                })*)?)*
            }
        };
    };
}

/// Pins the traits of a type.
macro_rules! implements {
    ($name:ty: $($bound:ident),*) => {
        const _: () = {
            const fn bounds<T: $($bound +)*>() {}
            bounds::<$name>()
        };
    };
}

/// Pins the signature of a function.
macro_rules! function {
    ($name:expr, ($($argument:ty),*) -> $output:ty) => {
        const _: () = {
            fn call() {
                let _: $output = $name($(any::<$argument>()),*);
            }
        };
    };
}

/// Pins the signature of an async function.
macro_rules! future {
    ($name:expr, ($($argument:ty),*) -> $output:ty) => {
        const _: () = {
            fn call() -> impl Future<Output = $output> {
                $name($(any::<$argument>()),*)
            }
        };
    };
}

/// Pins the signature of an async function that can be spawned on any thread.
macro_rules! send_future {
    ($name:expr, ($($argument:ty),*) -> $output:ty) => {
        const _: () = {
            fn call() -> impl Future<Output = $output> + Send {
                $name($(any::<$argument>()),*)
            }
        };
    };
}

mod client_items;
mod crds_items;
mod files_items;
mod model_items;
mod shared_items;

trait Value: Debug + Send + Sync {}
impl<T: Debug + Send + Sync> Value for T {}

trait Stored: Serialize + DeserializeOwned {}
impl<T: Serialize + DeserializeOwned> Stored for T {}

/// Returns the exact type of a value. An annotated reference would also accept a `Box` of it.
fn type_of<T>(_: &T) -> PhantomData<T> {
    PhantomData
}

fn any<T>() -> T {
    unreachable!("the consumer never runs")
}
