//! `migrate`: moves a claim to a class of Basalt, under its own name.

use anyhow::{Context as _, ensure};
use basalt_crds::format_bytes;
use k8s_openapi::api::apps::v1::StatefulSet;
use kube::api::{Api, ListParams};
use serde_json::{Value, json};

use super::apiserver::Apiserver;
use super::content::Head;
use super::copy::{CHUNK_BYTES, Transfer};
use super::driver::Cluster as _;
use super::record::{Goal, Source};
use super::shell::Shell;
use super::steps::{Kind, Observed, POLICY};
use super::worker::{SOURCE, STAGING};
use super::{ACCESS_MODES, Move, MoveArguments, Report, claim_name, claim_spec, command_line, quantity};
use crate::backup::objects::{is_live, name_of, text};
use crate::claims::in_use;
use crate::settings::Settings;

#[derive(Debug, clap::Args)]
#[command(mut_arg("skip_trusted_xattrs", |flag| flag.hide(false)))]
#[command(mut_arg("direct", |flag| flag.hide(true)))]
pub(crate) struct MigrateArguments {
    /// The claim; no pod may use it
    #[arg(value_name = "NAMESPACE/CLAIM", value_parser = claim_name)]
    claim: (String, String),
    /// The new StorageClass
    #[arg(long, value_name = "NAME", required_unless_present = "cancel")]
    class: Option<String>,
    /// Size of the new volume [default: that of the present one]
    #[arg(long, value_parser = quantity)]
    size: Option<u64>,
    /// Access mode of the new claim [default: as at present]
    #[arg(long, value_parser = ACCESS_MODES)]
    access_mode: Option<String>,
    /// Accept a source without files
    #[arg(long)]
    allow_empty: bool,
    #[command(flatten)]
    flags: MoveArguments,
}

pub(super) async fn run(settings: &Settings, asked: &MigrateArguments) -> anyhow::Result<Report> {
    let MigrateArguments { claim: (namespace, name), flags, .. } = asked;
    let cluster = Apiserver::connect(settings, Some(namespace), flags.verbose).await?;
    let subject = format!("claim {namespace}/{name}");
    if flags.cancel {
        return flags.undo(Move::find(&cluster, &subject).await?).await;
    }
    if asked.size.is_some() || asked.access_mode.is_some() {
        let api = Api::<StatefulSet>::namespaced(cluster.kubernetes.client.clone(), namespace);
        for set in cluster.kubernetes.ask("list statefulsets", api.list(&ListParams::default())).await? {
            asked.check_templates(&json!(set))?;
        }
    }
    let given = [
        ("class", asked.class.clone()),
        ("size", asked.size.map(format_bytes)),
        ("access-mode", asked.access_mode.clone()),
    ];
    let plan = async || {
        let class = cluster.class(asked.class.as_deref()).await?;
        let claim = cluster.get(Kind::PersistentVolumeClaim, name).await?;
        ensure!(is_live(&claim), "there is no {subject}, or it is being deleted");
        ensure!(claim["status"]["phase"] == "Bound", "{subject} is not bound, so it has no data to move");
        let source =
            cluster.objects(Kind::PersistentVolume).require(text(&claim["spec"]["volumeName"])).await?;
        let planned = asked.plan(&claim, &source).with_context(|| format!("cannot migrate {subject}"))?;
        if let Goal::Claim { manifest, .. } = &planned.1 {
            crate::claims::check_share(&manifest["spec"], &class)?;
        }
        let users = cluster.users(name).await?;
        ensure!(users.is_empty(), in_use(&users));
        Ok(planned)
    };
    let command = command_line(format!("migrate {namespace}/{name}"), &given);
    let mut current = flags.open(&cluster, &subject, command, plan).await?;
    let fill = async |shell: &Shell, current: &mut Move<'_>| copy(shell, current, asked.allow_empty).await;
    flags.carry_out(&mut current, None, fill).await?;
    let seen = current.observe().await?;
    current.end().await?;
    Ok(asked.report(&seen))
}

async fn copy(shell: &Shell, current: &mut Move<'_>, allows_empty: bool) -> anyhow::Result<()> {
    let (resumed, is_block) = (current.resumed(), current.record().copies_blocks());
    let transfer = Transfer { shell, from: SOURCE, to: STAGING, image: None, resumed };
    let checkpoint = async |at| current.save(|record| record.checkpoint = at).await;
    if !is_block {
        return if allows_empty {
            transfer.folder(checkpoint).await
        } else {
            transfer.files(checkpoint).await
        };
    }
    let (size, sector) = shell.numbers(&["geometry", SOURCE]).await?;
    let (room, block) = shell.numbers(&["geometry", STAGING]).await?;
    ensure!(size <= room, "the source's device is larger than the new volume: it needs --size {size}");
    if sector != block {
        Head::new(shell.pass(&["head", SOURCE], None, &mut |_| ()).await?.output)
            .check_sectors(sector, block)?;
    }
    transfer.blocks(size, CHUNK_BYTES, checkpoint).await
}

impl MigrateArguments {
    /// Returns the spec of the staging claim and the goal, for a claim and its PersistentVolume.
    pub(super) fn plan(&self, claim: &Value, persistent: &Value) -> anyhow::Result<(Value, Goal)> {
        let (metadata, spec) = (&claim["metadata"], &claim["spec"]);
        let (class, mode) = (self.class.as_deref().unwrap_or_default(), text(&spec["volumeMode"]));
        ensure!(persistent["spec"]["storageClassName"] != class, "its volume has the class {class} already");
        ensure!(is_live(persistent), "its PersistentVolume is being deleted, and could not be kept");
        let mut owners = metadata["ownerReferences"].as_array().into_iter().flatten();
        ensure!(owners.all(|owner| owner["kind"] != "Pod"), "it belongs to a pod, and is deleted with it");
        let access = self.access_mode.as_ref().map_or(spec["accessModes"].clone(), |one| json!([one]));
        ensure!(
            access.as_array().into_iter().flatten().all(|one| one != "ReadOnlyMany"),
            "the new volume cannot be \"ReadOnlyMany\": give --access-mode"
        );
        let (size, requested) =
            (self.size.map(format_bytes), text(&spec["resources"]["requests"]["storage"]));
        let sized = |default| claim_spec(class, mode, &access, size.as_deref().unwrap_or(default));
        let capacity = text(&persistent["spec"]["capacity"]["storage"]);
        let larger = if quantity(requested)? > quantity(capacity)? { requested } else { capacity };
        let kept = crate::claims::lasting_metadata(claim);
        let mut private = claim_spec(text(&spec["storageClassName"]), mode, &spec["accessModes"], requested);
        for field in ["volumeName", "volumeAttributesClassName"] {
            private[field] = spec[field].clone();
        }
        if let Some(name) = spec["volumeAttributesClassName"].as_str() {
            eprintln!("kubectl-basalt: the new claim will not have the VolumeAttributesClass {name}");
        }
        let source = Source {
            claim_uid: text(&metadata["uid"]).to_owned(),
            spec: private,
            reclaim_policy: text(&persistent["spec"][POLICY]).to_owned(),
            node: self.flags.node.clone().filter(|_| persistent["spec"]["hostPath"].is_object()),
        };
        let manifest = json!({"metadata": kept, "spec": sized(requested)});
        let mut staging = sized(larger);
        // NFS would drop ACLs and extended attributes, so the worker mounts the new volume itself.
        if crate::claims::is_share(&staging) {
            staging["accessModes"] = json!(["ReadWriteOnce"]);
        }
        Ok((staging, Goal::Claim { manifest, source: Some(source) }))
    }

    /// Refuses a StatefulSet that could create the claim again in a form that the copy does not satisfy.
    pub(super) fn check_templates(&self, set: &Value) -> anyhow::Result<()> {
        let name = name_of(set);
        for template in set["spec"]["volumeClaimTemplates"].as_array().into_iter().flatten() {
            let ordinal = self.claim.1.strip_prefix(&format!("{}-{name}-", name_of(template)));
            if ordinal.is_none_or(|it| it.parse::<u32>().is_err()) {
                continue;
            }
            let spec = &template["spec"];
            let requested = quantity(text(&spec["resources"]["requests"]["storage"]))?;
            ensure!(
                self.size.is_none_or(|size| size >= requested)
                    && self.access_mode.iter().all(|mode| spec["accessModes"] == json!([mode])),
                "StatefulSet {name} asks for a larger size or other access modes, so its pod could get an \
                 empty volume: delete the set with --cascade=orphan, and apply it with the new values later"
            );
        }
        Ok(())
    }

    fn report(&self, seen: &Observed) -> Report {
        let (claim, class) =
            (format!("{}/{}", self.claim.0, self.claim.1), self.class.as_deref().unwrap_or(""));
        let (volume, source) = (name_of(&seen.persistent), name_of(&seen.source));
        let mut lines = vec![
            format!("claim {claim} has a verified copy of its data in volume {volume}."),
            "In its manifest or template, remove any volumeName, selector and dataSource, and set:".into(),
            format!("  storageClassName: {class}"),
        ];
        lines.extend(self.access_mode.iter().map(|mode| format!("  accessModes: [{mode}]")));
        let size = self.size.map(format_bytes);
        lines.extend(size.map(|size| format!("  resources: {{requests: {{storage: {size}}}}}")));
        if seen.named["spec"]["storageClassName"] != class {
            lines.push(
                "Another program has created the claim again, so it still shows the former class.".into(),
            );
        }
        lines.push(format!(
            "PersistentVolume {source} keeps the former data. To let its provisioner delete it:"
        ));
        lines.push(format!("  kubectl patch pv {source} -p '{}'", json!({"spec": {POLICY: "Delete"}})));
        (
            json!({"claim": claim, "class": class, "volume": volume, "keptPersistentVolume": source}),
            lines.join("\n"),
        )
    }
}
