//! Forms for a node.

use basalt_model::Node;
use maud::html;

use super::fields::options;
use super::{Context, Form};
use crate::web::actions::Mistyped;
use crate::words::size;

pub(super) fn change(context: &Context<'_>, action: &str, node: &Node) -> Form {
    let Context { fields, title, .. } = context;
    match action {
        "drain" => {
            let scopes = [
                ("targets", "Only its targets, as before a reboot"),
                ("node", "Its targets and all replicas, to empty the node"),
            ];
            let scopes = options(&scopes).into_iter();
            let pools =
                node.spec.pools.keys().map(|it| (format!("pool/{it}"), format!("Everything in pool {it}")));
            let explanation = html! {
                "I/O goes on meanwhile. Each replica is rebuilt elsewhere before it is removed here. The \
                 drain holds until you end it."
            };
            let fields = fields.choice("scope", "Move away", scopes.chain(pools).collect(), "targets");
            Form::new(format!("Drain {}", node.name), explanation, fields, "Drain")
        }
        "undrain" => {
            let explanation = html! { "The node takes targets and replicas again. Nothing moves back." };
            Form::new(format!("End the drain of {}", node.name), explanation, html! {}, "End the drain")
        }
        "remove-disk" => {
            let explanation = html! {
                "Only a disk that its pool has not taken can be removed, or a pool that was never created. \
                 Nothing is erased."
            };
            let all = Vec::from_iter(Mistyped::all(node).iter().map(|it| (it.key(), it.title())));
            let first = all.first().map(|(key, _)| key.clone()).unwrap_or_default();
            let fields = fields.choice("entry", "Remove", all, &first);
            Form::new(format!("Remove a disk or pool from {title}"), explanation, fields, "Remove")
        }
        "replace-disk" => replace_disk(context, node),
        "retire-disk" => retire_disk(context, node),
        "add-blank-disks" => add_blank_disks(context, node),
        _ => {
            let explanation = html! {
                "The daemon takes only a blank disk, while the volumes stay in use. The disk becomes a pool \
                 of its own. Name a pool only for volumes that are larger than one disk."
            };
            let fields = html! {
                (fields.text("disk", "Disk, by a name that survives a reboot: /dev/disk/by-id/…", "", true))
                (fields.text("pool", "Pool, existing or new; empty for a pool of its own", "", false))
                (fields.confirm(title))
            };
            Form::new(format!("Add a disk to {title}"), explanation, fields, "Add the disk")
        }
    }
}

fn add_blank_disks(Context { fields, title, .. }: &Context<'_>, node: &Node) -> Form {
    let explanation = html! {
        "Each blank, local and unused disk of at least 1 GiB becomes a pool of its own, also one that you hold \
         in reserve. The node has found these:"
    };
    let fields = html! {
        ul {
            @for (path, disk) in &node.observed.vacant_disks {
                li {
                    code { (path) } " " (disk.model)
                    @if let Some(bytes) = node.observed.blank_disks.get(path) { " " (size(*bytes)) }
                }
            }
        }
        (fields.text("model", "Only this model, as a shell pattern; empty for all", "", false))
        (fields.confirm(title))
    };
    Form::new(format!("Add all blank disks to {title}"), explanation, fields, "Add the disks")
}

fn replace_disk(Context { fields, title, .. }: &Context<'_>, node: &Node) -> Form {
    let explanation = html! {
        "The data of a disk that works moves first, so keep that disk attached until this action has ended. \
         The replicas on a dead one are rebuilt. No volume's only copy is given up."
    };
    let recreate = "If it cannot leave alone, empty its pool and reformat the pool's other disks";
    let fields = html! {
        (fields.menu("old", "Disk that is to leave", disks(node), ""))
        (fields.text("disk", "Blank disk, by a name that survives a reboot: /dev/disk/by-id/…", "", true))
        (fields.tick("recreate-pool", "on", recreate, false))
        (fields.confirm(title))
    };
    Form::new(format!("Replace a disk of {title}"), explanation, fields, "Replace the disk")
}

fn retire_disk(Context { fields, title, .. }: &Context<'_>, node: &Node) -> Form {
    let explanation = html! {
        "The disk's data moves to the other disks of its pool. A pool's only disk is drained, and takes the \
         pool with it. Keep the disk attached until this action has ended."
    };
    let fields = html! {
        (fields.menu("old", "Disk that is to leave", disks(node), ""))
        (fields.confirm(title))
    };
    Form::new(format!("Remove a disk from {title}"), explanation, fields, "Remove the disk")
}

/// Returns the disks of all pools as the options of a menu. It begins with none, so that the user chooses.
fn disks(node: &Node) -> Vec<(String, String)> {
    let all = node.spec.pools.iter().flat_map(|(pool, spec)| spec.disks.iter().map(move |path| (pool, path)));
    let options = all.map(|(pool, path)| {
        let seen = node.observed.pools.get(pool).and_then(|seen| seen.disks.get(path));
        let health = seen.map_or("Unknown".to_owned(), |disk| format!("{:?}", disk.health));
        (path.to_string(), format!("{path} of pool {pool}: {health}"))
    });
    [(String::new(), "Choose a disk".to_owned())].into_iter().chain(options).collect()
}
