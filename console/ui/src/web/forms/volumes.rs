//! Forms for volumes and claims.

use basalt_crds::format_bytes;
use basalt_crds::limits::Limits;
use basalt_model::{RevertRefusal, Volume};
use k8s_openapi::jiff::Timestamp;
use maud::{Markup, html};
use serde_json::{Value, json};

use super::fields::options;
use super::{Context, Form};
use crate::kubernetes::text;
use crate::web::actions::{LIMITS, derived, hosts_of, transport};
use crate::web::lists::{purpose, snapshots_of};
use crate::words::{ago, size};

const HOSTS: &str = "Hosts to allow: NQNs, or iSCSI names if the transport is iSCSI";
pub(super) const KEYS: &str = "Each new host gets a key, and the next page shows its connect command. For \
    a host that cannot authenticate, write NAME@ADDRESS.";

pub(super) fn create(context: &Context<'_>) -> Form {
    let Context { state, fields, .. } = context;
    let explanation = html! {
        "Creates a volume for hosts that connect by themselves. " (KEYS)
        @if state.has_kubernetes { " A pod needs " a href="action?do=create-claim" { "a claim" } " instead." }
    };
    let fields = html! {
        div.pairs { (fields.text("name", "Name", "", true)) (fields.text("size", "Size", "10Gi", true)) }
        (fields.replicas_or("Default"))
        (fields.tick("thin", "on", "Thin: take space only when it is written", true))
        (fields.tick("unsafe", "on", "Unsafe write cache: a power failure loses unflushed writes", false))
        @if state.has_kubernetes { (fields.tick("encrypted", "on", "Encrypted", false)) }
        (access(context, transport::DEFAULT))
    };
    Form::new("Create a volume".to_owned(), explanation, fields, "Create")
}

pub(super) fn claim(Context { fields, .. }: &Context<'_>) -> Form {
    let explanation = html! {
        "The class decides on replicas and encryption. If it waits for the first consumer, the volume \
         appears only when a pod uses the claim."
    };
    let modes = options(&[
        ("files", "File system"),
        ("shared-files", "File system that nodes share"),
        ("block", "Block device"),
        ("shared", "Block device that nodes share"),
    ]);
    let fields = html! {
        div.pairs {
            (fields.text("name", "Name", "", true)) (fields.text("namespace", "Namespace", "default", true))
        }
        (fields.text("size", "Size", "10Gi", true))
        (fields.text("class", "StorageClass, if not Basalt's default", "", false))
        (fields.choice("mode", "Use", modes, "files"))
    };
    Form::new("Create a claim".to_owned(), explanation, fields, "Create")
}

pub(super) fn change(context: &Context<'_>, action: &str, volume: &Volume) -> Option<Form> {
    let Context { state, fields, title, is_selection, .. } = context;
    let binding = state.claims(volume).next();
    Some(match action {
        "grow" => {
            let explanation = html! {
                "The volume has " (size(volume.size)) ", and can never shrink. It grows while it is in use. "
                @if binding.is_some() { "This raises the claim's request, so its file system grows too." }
            };
            let fields = fields.text("size", "New size, such as 20Gi", &format_bytes(volume.size.0), true);
            Form::new(format!("Grow {title}"), explanation, fields, "Grow")
        }
        "replicas" => {
            let explanation = html! {
                @if !*is_selection { "The count is " (volume.spec.replicas) ". " }
                "New replicas are built while the volume is in use. A lower count deletes replicas."
            };
            // No count is chosen at first: a selection has several, and the user may want to state the
            // present one.
            let fields = html! {
                (fields.replicas_or("Unchanged"))
                @if volume.spec.replicas > 1 || *is_selection {
                    (fields.text("confirm", &format!("To lower the count, type {title}"), "", false))
                }
            };
            Form::new(format!("Replicas of {title}"), explanation, fields, "Set the count")
        }
        "move" => {
            let explanation = html! {
                "Node " (volume.placement.node) " is the target, which serves the hosts. Another in-sync \
                 replica takes over, and I/O pauses briefly."
            };
            let others =
                volume.replica_views().filter(|it| it.in_sync && !it.is_target && it.state.is_usable());
            let others = others.map(|it| (it.placement.node.to_string(), it.placement.node.to_string()));
            let nodes =
                [(String::new(), "Let the control plane choose".to_owned())].into_iter().chain(others);
            let fields = fields.choice("to", "New target", nodes.collect(), "");
            Form::new(format!("Move {title}"), explanation, fields, "Move the target")
        }
        "undo" => {
            let explanation =
                html! { "Exchanges the present and the kept content. No host may use the volume." };
            Form::new(format!("Undo the revert of {title}"), explanation, html! {}, "Undo")
        }
        "discard" => {
            let explanation = html! { "The present content stays, and no undo is left." };
            let title = format!("Discard the kept content of {title}");
            Form { title, ..Form::destroying("Discard", context, explanation) }
        }
        "snapshot" => snapshot(context),
        "clone" => clone(context, Some(volume)),
        "revert" => revert(context, volume),
        "limits" => limits(context, volume),
        "hosts" => hosts(context, volume),
        "transport" => change_transport(context, volume),
        "scrub" => scrub(title),
        "delete" => delete(context, volume),
        _ => return None,
    })
}

/// Returns the form for a clone of a volume, or else of a snapshot.
pub(super) fn clone(Context { state, fields, title, .. }: &Context<'_>, volume: Option<&Volume>) -> Form {
    let has_claim = volume.map(|volume| state.claims(volume).next().is_some());
    let explanation = html! {
        @if has_claim == Some(true) {
            "Creates a claim of the same namespace and class. Its volume may appear only when a pod uses it."
        } @else {
            "Creates a volume with the same content and transport. No host may use it until you allow one."
            @if volume.is_none() && state.has_kubernetes {
                " The VolumeSnapshot of a claim that still exists yields a claim."
            }
        }
    };
    let fields = html! {
        (fields.text("name", "Name of the clone", &suggestion(title, "clone"), true))
        @if has_claim == Some(false) {
            (fields.text("snapshot", "Snapshot to take and keep", &suggestion(title, &time()), true))
        }
    };
    Form::new(format!("Clone {title}"), explanation, fields, "Clone")
}

fn snapshot(Context { state, fields, title, is_selection, .. }: &Context<'_>) -> Form {
    let explanation = html! {
        "A snapshot is no backup: it lies in the same pools. "
        @if state.has_kubernetes {
            "That of a claim becomes a VolumeSnapshot, if Basalt has a snapshot class. "
        }
        @if *is_selection { "The snapshots are taken one by one, not at the same moment." }
    };
    let fields = match is_selection {
        true => fields.text("name", "End of each snapshot's name", &time(), true),
        false => fields.text("name", "Name of the snapshot", &suggestion(title, &time()), true),
    };
    Form::new(format!("Snapshot {title}"), explanation, fields, "Snapshot")
}

fn revert(Context { state, fields, title, .. }: &Context<'_>, volume: &Volume) -> Form {
    let explanation = html! {
        "The volume gets the snapshot's content and a new NQN. Its present content is kept, so you can undo \
         this."
    };
    let usable = snapshots_of(state, volume).into_iter().filter(|it| it.is_usable() && purpose(it).is_none());
    let snapshots = usable.map(|it| {
        (it.name.to_string(), format!("{}, {}", it.name, ago(it.taken_at.unwrap_or(it.created_at).0)))
    });
    let fields = html! {
        @if matches!(volume.check_closed(), Err(RevertRefusal::Open)) {
            p.banner.warn { "Hosts can still use the volume: first stop its pods, and remove its hosts." }
        }
        (fields.menu("snapshot", "Snapshot", snapshots.collect(), ""))
    };
    Form::new(format!("Revert {title}"), explanation, fields, "Revert")
}

fn limits(Context { fields, title, .. }: &Context<'_>, volume: &Volume) -> Form {
    let explanation = html! {
        "Write IOPS like 5k, bandwidth in bytes per second like 100Mi, and the burst like 10s. An empty \
         field is no limit. The change takes effect while the volume is in use."
    };
    let present = volume.spec.policy().limits;
    let now = json!(Limits::of(present.rates(), present.burst_seconds));
    let shown = |it: &Value| it.as_u64().map_or_else(|| text(it).to_owned(), |number| number.to_string());
    let fields = html! {
        div.pairs {
            @for (field, label) in LIMITS { (fields.text(field, label, &shown(&now[field]), false)) }
        }
    };
    Form::new(format!("I/O limits of {title}"), explanation, fields, "Set the limits")
}

fn hosts(Context { fields, title, .. }: &Context<'_>, volume: &Volume) -> Form {
    let explanation =
        html! { (KEYS) " A host that you remove loses the volume at once, so unmount it there first." };
    let present = hosts_of(volume);
    let fields = html! {
        (fields.text("hosts", HOSTS, "", present.is_empty()))
        @for host in &present { (fields.tick("deny", host, &format!("Remove {host}"), false)) }
        @if !present.is_empty() {
            (fields.text("confirm", &format!("To remove a host, type {title}"), "", false))
        }
    };
    Form::new(format!("Hosts of {title}"), explanation, fields, "Change the hosts")
}

/// Returns the fields for the hosts and the transport of a new volume. An empty `default` is the former one.
pub(super) fn access(context: &Context<'_>, default: &str) -> Markup {
    html! { (context.fields.text("hosts", HOSTS, "", false)) (transports(context, default)) }
}

fn transports(Context { state, fields, .. }: &Context<'_>, default: &str) -> Markup {
    let mut all = Vec::from_iter(default.is_empty().then_some(("", "As before")));
    // `rdma` only adds a condition to the Volume object.
    all.extend(transport::ALL.into_iter().filter(|(name, _)| state.has_kubernetes || *name != "rdma"));
    fields.choice("transport", "Transport", options(&all), default)
}

fn change_transport(context: &Context<'_>, volume: &Volume) -> Form {
    let (title, present) = (&context.title, transport::of(context.state, volume));
    let explanation = html! {
        "Hosts that use NVMe stay connected. A change closes the present sockets and iSCSI sessions."
    };
    let fields = html! {
        (transports(context, present))
        @if transport::has_own_clients(present) { (context.fields.confirm(title)) }
    };
    Form::new(format!("Transport of {title}"), explanation, fields, "Set the transport")
}

fn scrub(title: &str) -> Form {
    let explanation = html! {
        "Verifies all data of the volume and its snapshots, and repairs bad blocks from other replicas. \
         I/O goes on meanwhile."
    };
    Form::new(format!("Scrub {title}"), explanation, html! {}, "Start the scrub")
}

fn delete(context: &Context<'_>, volume: &Volume) -> Form {
    let binding = context.state.claims(volume).next();
    let explanation = html! {
        @if context.is_selection {
            "Deletes each volume, through its claim if it has one. Their hosts lose them."
        } @else {
            @if binding.is_some() { "Deletes the claim. " }
            @if binding.is_some_and(|binding| binding.is_retained) {
                "Its PersistentVolume stays."
            } @else { "Its hosts lose the volume." }
        }
    };
    Form::destroying("Delete", context, explanation)
}

fn suggestion(title: &str, end: &str) -> String {
    derived(title.rsplit('/').next().unwrap_or(title), end)
}

fn time() -> String {
    Timestamp::now().strftime("%Y%m%d-%H%M%S").to_string()
}
