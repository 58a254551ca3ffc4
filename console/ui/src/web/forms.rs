//! Forms of the actions. Each says which object it changes, before the user agrees.

use basalt_crds::format_bytes;
use basalt_model::{Replication, Volume};
use k8s_openapi::jiff::Timestamp;
use maud::{Markup, html};

use super::actions::{ActionError, Deleted, Subject};
use super::layout::Page;
use super::lists::retention;
use super::query::Query;
use super::widgets::{node_address, volume_address};
use crate::monitor::State;
use crate::words::size;

/// Part of a volume's name that begins the suggested name of a snapshot.
const SUGGESTED_CHARS_MAX: usize = 47;

/// Content of one form.
struct Form {
    title: String,
    explanation: Markup,
    fields: Markup,
    button: &'static str,
    destroys: bool,
}

/// Builder of fields, which keep the values of a failed attempt.
struct Fields<'a>(Option<&'a Query>);

/// Returns the form that the query names; after a failure, with the user's values and the error.
pub(super) fn page(state: &State, query: &Query, failure: Option<(&Query, &ActionError)>) -> Page {
    let fields = Fields(failure.map(|(form, _)| form));
    let subject = match Subject::of(state, query) {
        Ok(subject) => subject,
        Err(error) => return Page::missing(&error.to_string()),
    };
    let (section, back) = match &subject {
        Subject::Volume(volume) => ("Volumes", volume_address(volume)),
        Subject::Node(node) => ("Nodes", node_address(node.name.as_str())),
        Subject::Snapshot(_) => ("Snapshots", "snapshots".to_owned()),
        Subject::Deleted(_) => ("Trash", "trash".to_owned()),
    };
    let Some(form) = form(state, query.get("do"), &subject, &fields) else {
        return Page::missing(&ActionError::NoSuchAction.to_string());
    };
    let body = html! {
        form.card.form method="post" {
            h1 { (form.title) }
            p.quiet { (form.explanation) }
            @if let Some((_, error)) = failure { p.banner.bad role="alert" { (error) } }
            (form.fields)
            div.actions {
                button.button.primary.danger[form.destroys] { (form.button) }
                a #cancel .button href=(back) { "Cancel" }
            }
        }
    };
    let mut page = Page::new(section, &form.title, body);
    page.status = failure.map_or(page.status, |(_, error)| error.status());
    page.is_live = false;
    page
}

fn form(state: &State, action: &str, subject: &Subject<'_>, fields: &Fields<'_>) -> Option<Form> {
    Some(match (action, subject) {
        (_, Subject::Volume(volume)) => return of_volume(state, action, volume, fields),
        ("drain", Subject::Node(node)) => {
            let scopes = [
                ("targets", "Only its targets, as before a reboot"),
                ("node", "Its targets and all replicas, to empty the node"),
            ];
            let scopes = scopes.into_iter().map(|(value, label)| (value.to_owned(), label.to_owned()));
            let pools =
                node.spec.pools.keys().map(|it| (format!("pool/{it}"), format!("Everything in pool {it}")));
            let explanation = html! {
                "I/O goes on meanwhile. Each replica is rebuilt elsewhere before it is removed here. The drain \
                 holds until you end it."
            };
            let fields = fields.choice("scope", "Move away", scopes.chain(pools).collect(), "targets");
            Form::new(format!("Drain {}", node.name), explanation, fields, "Drain")
        }
        ("undrain", Subject::Node(node)) => {
            let explanation = html! { "The node takes targets and replicas again. Nothing moves back." };
            Form::new(format!("End the drain of {}", node.name), explanation, html! {}, "End the drain")
        }
        ("delete-snapshot", Subject::Snapshot(snapshot)) => {
            let explanation = html! {
                "Deletes its VolumeSnapshot if it has one, and else the Snapshot object. " (retention(state))
            };
            Form::destroying("Delete", snapshot.name.as_str(), explanation, fields)
        }
        ("purge", Subject::Deleted(deleted)) if deleted.is_in_trash => {
            let explanation =
                html! { "Erases this data of " (size(deleted.size)) " now. Nothing brings it back." };
            Form::destroying("Purge", deleted.name, explanation, fields)
        }
        ("restore", Subject::Deleted(deleted)) => restore(deleted, fields),
        _ => return None,
    })
}

fn of_volume(state: &State, action: &str, volume: &Volume, fields: &Fields<'_>) -> Option<Form> {
    let (title, binding) = (state.title(volume), state.claims(volume).next());
    Some(match action {
        "snapshot" => {
            let explanation = html! {
                "The snapshot holds what has reached the volume, as after a power cut. It is no backup: it lies \
                 in the same pools. "
                @if binding.is_some() { "It becomes a VolumeSnapshot beside the claim, if Basalt has a snapshot class." }
            };
            let stem = title.rsplit('/').next().unwrap_or(title).chars().take(SUGGESTED_CHARS_MAX);
            let time = Timestamp::now().strftime("%Y%m%d-%H%M%S");
            let name = format!("{}-{time}", stem.collect::<String>().trim_end_matches(['.', '-']));
            let fields = fields.text("name", "Name of the snapshot", &name, true);
            Form::new(format!("Snapshot {title}"), explanation, fields, "Take the snapshot")
        }
        "grow" => {
            let explanation = html! {
                "The volume has " (size(volume.size)) ", and can never shrink. It grows while it is in use. "
                @if binding.is_some() { "This raises the claim's request, so its file system grows too." }
            };
            let fields = fields.text("size", "New size, such as 20Gi", &format_bytes(volume.size.0), true);
            Form::new(format!("Grow {title}"), explanation, fields, "Grow")
        }
        "replicas" => {
            let explanation =
                html! { "New replicas are built while the volume is in use. A lower count deletes copies." };
            let counts = (1..=Replication::COUNT_MAX).map(|count| (count.to_string(), count.to_string()));
            let fields = html! {
                (fields.choice("replicas", "Replicas", counts.collect(), &volume.spec.replicas.to_string()))
                @if volume.spec.replicas > 1 {
                    (fields.text("confirm", &format!("To lower the count, type {title}"), "", false))
                }
            };
            Form::new(format!("Replicas of {title}"), explanation, fields, "Set the count")
        }
        "move" => {
            let explanation = html! {
                "Node " (volume.placement.node) " is the target, which serves the hosts. Another in-sync replica \
                 takes over, and I/O pauses briefly."
            };
            let others =
                volume.replica_views().filter(|it| it.in_sync && !it.is_target && it.state.is_usable());
            let others = others.map(|it| (it.placement.node.to_string(), it.placement.node.to_string()));
            let nodes =
                [(String::new(), "Let the control plane choose".to_owned())].into_iter().chain(others);
            let fields = fields.choice("to", "New target", nodes.collect(), "");
            Form::new(format!("Move {title}"), explanation, fields, "Move the target")
        }
        "scrub" => scrub(title),
        "delete" => {
            let explanation = html! {
                @if binding.is_some() { "Deletes the claim. " } @else { "Deletes the Volume object. " }
                @if binding.is_some_and(|binding| binding.is_retained) {
                    "Its PersistentVolume is retained, and the data stays."
                } @else if volume.spec.reclaim == basalt_model::ReclaimPolicy::Retain {
                    "Its hosts lose the volume. The data is retained, and can be brought back."
                } @else { "Its hosts lose the volume. " (retention(state)) }
            };
            Form::destroying("Delete", title, explanation, fields)
        }
        _ => return None,
    })
}

fn scrub(title: &str) -> Form {
    let explanation = html! {
        "Verifies all data of the volume and its snapshots, and repairs bad blocks from other replicas. \
         I/O goes on meanwhile."
    };
    Form::new(format!("Scrub {title}"), explanation, html! {}, "Start the scrub")
}

fn restore(deleted: &Deleted<'_>, fields: &Fields<'_>) -> Form {
    let is_volume = deleted.snapshot_of.is_none();
    let explanation = html! {
        @if is_volume {
            "Creates a Volume object with this data, and its former labels and settings. No host may use it until you set " code { "spec.allowedHosts" }
            ", or name it in " code { "csi.volumeHandle" } " of a PersistentVolume."
        } @else { "Creates a Snapshot object with this data." }
    };
    let fields = fields.text("name", "Name", deleted.name, true);
    Form::new(format!("Bring {} back", deleted.name), explanation, fields, "Bring back")
}

impl Form {
    fn new(title: String, explanation: Markup, fields: Markup, button: &'static str) -> Self {
        Self { title, explanation, fields, button, destroys: false }
    }

    /// Returns a form that asks for the name of what it destroys.
    fn destroying(verb: &'static str, name: &str, explanation: Markup, fields: &Fields<'_>) -> Self {
        let fields = fields.text("confirm", &format!("To confirm, type {name}"), "", true);
        Self { destroys: true, ..Self::new(format!("{verb} {name}"), explanation, fields, verb) }
    }
}

impl Fields<'_> {
    fn text(&self, name: &str, label: &str, default: &str, is_required: bool) -> Markup {
        html! {
            label.field {
                (label)
                input name=(name) value=(self.0.map_or(default, |form| form.get(name))) required[is_required]
                    autofocus[is_required] autocomplete="off" spellcheck="false";
            }
        }
    }

    /// Returns radio buttons, from values with their labels.
    fn choice(&self, name: &str, legend: &str, options: Vec<(String, String)>, default: &str) -> Markup {
        let chosen = self.0.map_or(default, |form| form.get(name));
        html! {
            fieldset {
                legend { (legend) }
                @for (value, label) in options {
                    @let is_chosen = value == chosen;
                    label { input type="radio" name=(name) value=(value) checked[is_chosen] autofocus[is_chosen]; (label) }
                }
            }
        }
    }
}
