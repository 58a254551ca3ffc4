//! Plan of a rewind: the point that each claim goes back to, and the objects that it then gets.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::Context as _;
use basalt_calls::{BackupInfo, Description};
use basalt_crds::BackupTarget;
use basalt_model::{Lifecycle, Snapshot, VolumeId};
use basalt_plan::backup::ORIGIN_ANNOTATION;
use basalt_plan::claim_record::ClaimRecord;
use basalt_plan::saved_settings::SavedSettings;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use serde_json::{Value, json};

use super::check_replaceable;
use super::exchange::{Exchange, POLICY, handle, key};
use super::holdings::{Holdings, INCOMING_ANNOTATION, Incoming, claim_of};
use super::points::{self, Point, Source};
use crate::backup::blueprint::{Blueprint, Content, Destination};
use crate::backup::objects::{Objects, is_live, name_of, text};
use crate::backup::restore_claims::{RestoreClaimsArguments, Stored};
use crate::backup::rows::{Row, State};
use crate::backup::succession::Succession;
use crate::backup::{printable, restore};
use crate::claims::lasting_metadata;
use crate::groups::Groups;
use crate::output::{counted, print_warning};
use crate::settings::Settings;

/// All that a plan is made from.
pub(super) struct Planner<'a> {
    asked: &'a RestoreClaimsArguments,
    pub(super) destination: Destination,
    pub(super) holdings: Holdings,
    /// The BackupTarget and its backups; null and none in a cluster that has no target.
    target: Value,
    backups: Vec<BackupInfo>,
    volumes: Vec<basalt_model::Volume>,
    snapshots: Vec<Snapshot>,
    groups: Groups,
}

/// Work for one claim.
pub(super) struct Job {
    /// `None` if an interrupted run has created the Volume.
    pub(super) blueprint: Option<Blueprint>,
    pub(super) exchange: Exchange,
}

impl<'a> Planner<'a> {
    pub(super) async fn read(settings: &Settings, asked: &'a RestoreClaimsArguments) -> anyhow::Result<Self> {
        let (destination, client) = (Destination::read(settings).await?, settings.client().await?);
        let kubernetes = &destination.kubernetes;
        if settings.is_direct() {
            crate::same_cluster::check(&client, settings).await?;
        }
        let has_target = !Objects::of::<BackupTarget>(kubernetes).list(&|_| true).await?.is_empty();
        let (target, backups) = match has_target || asked.target.is_some() {
            true => Stored::read(settings, asked).await.map(|stored| (stored.target, stored.backups))?,
            false => (Value::Null, Vec::new()),
        };
        let namespaces = Vec::from_iter(asked.namespaces.iter().chain(&asked.to_namespace).cloned());
        let holdings = Holdings::read(kubernetes, &namespaces).await?;
        let (volumes, snapshots) =
            (client.volumes().all().await?.items, client.snapshots().all().await?.items);
        let groups = Groups::required(kubernetes, &snapshots).await?;
        Ok(Self { asked, destination, holdings, target, backups, volumes, snapshots, groups })
    }

    /// Returns the points of each chosen claim. A claim of Basalt's without any has an empty list.
    fn points(&self) -> BTreeMap<String, Vec<Point<'_>>> {
        let present = self.holdings.claims.keys().filter(|claim| self.holdings.volume_of(claim).is_some());
        let mut all = BTreeMap::from_iter(present.map(|claim| (claim.clone(), Vec::new())));
        for backup in &self.backups {
            let Some(claim) = &backup.description.claim else { continue };
            all.entry(claim.clone())
                .or_default()
                .push(Point::of_backup(backup, self.groups.of_id(backup.snapshot)));
        }
        let (owners, mut unreadable) = (self.owners(), BTreeMap::<_, usize>::new());
        for snapshot in
            self.snapshots.iter().filter(|it| !it.is_internal() && !self.groups.is_unconfirmed(it))
        {
            let Some(&(claim, history, until)) = owners.get(&snapshot.source) else { continue };
            match Point::of_snapshot(snapshot, history, until, self.groups.of(snapshot)) {
                Some(point) => all.entry(claim.to_owned()).or_default().push(point),
                None => *unreadable.entry(claim).or_default() += 1,
            }
        }
        for (claim, count) in unreadable.into_iter().filter(|(claim, _)| self.asked.chooses(claim)) {
            let count = counted(count, "snapshot");
            print_warning(&printable(&format!(
                "claim {claim}: the plan leaves out {count} that no node can read now"
            )));
        }
        all.retain(|claim, _| self.asked.chooses(claim));
        all
    }

    /// Returns the claim and the history of each volume by its ids, and the time until which it had the
    /// claim. A volume that is gone is known only by its backups.
    fn owners(&self) -> BTreeMap<VolumeId, (&str, VolumeId, u64)> {
        let holdings = &self.holdings;
        let replaced = BTreeMap::from_iter(holdings.kept().map(|(it, kept)| (handle(it), kept.run)));
        let unused = BTreeSet::from_iter(holdings.unused().map(name_of));
        let until = |claim: &str, volume: &str| {
            let successor =
                holdings.claims.get(claim).filter(|_| holdings.volume_of(claim) != Some(volume))?;
            let created = text(&successor["metadata"]["creationTimestamp"]).parse::<Timestamp>().ok();
            replaced.get(volume).copied().or(created.map(|at| at.as_millisecond().cast_unsigned()))
        };
        let mut owners = BTreeMap::new();
        for BackupInfo { id, description, .. } in &self.backups {
            let Some(claim) = description.claim.as_deref() else { continue };
            let until = until(claim, &description.volume).unwrap_or(u64::MAX);
            owners.entry(id.history).or_insert((claim, id.history, until));
        }
        let is_owner = |it: &&basalt_model::Volume| {
            it.lifecycle == Lifecycle::Active && !unused.contains(it.name.as_str())
        };
        for volume in self.volumes.iter().filter(is_owner) {
            let Some(claim) = volume.last_claim() else { continue };
            let owner = (claim, volume.history(), until(claim, volume.name.as_str()).unwrap_or(u64::MAX));
            let earlier = volume.reverts.iter().flat_map(|reverts| &reverts.earlier);
            owners.extend(earlier.chain([&volume.id]).map(|id| (*id, owner)));
        }
        owners
    }

    /// Returns a row for each claim, and a job for each that can be restored.
    pub(super) async fn plan(&self, before_ms: u64) -> (Vec<Row>, Vec<Job>) {
        let (points, mut rows, mut jobs) = (self.points(), Vec::new(), Vec::new());
        let chosen = points::choose(&points, before_ms, |claim| self.holdings.claims.contains_key(claim));
        let begun = chosen.iter().find_map(|(claim, point)| self.begun(&self.asked.new_name(claim), point));
        // An undo takes the latest run, so an interrupted one goes on only if none has followed it.
        let run =
            begun.map(|(_, it)| it.run).filter(|run| self.holdings.kept().all(|(_, kept)| kept.run <= *run));
        let run = run.unwrap_or_else(|| self.holdings.next_run());
        for claim in points.keys() {
            let mut row = Row::new(self.asked.new_name(claim));
            match chosen.get(claim.as_str()) {
                None => {
                    row.state =
                        State::Skipped("it has no snapshot or backup from before that time".to_owned())
                }
                Some(point) => match self.plan_claim(&mut row, claim, point, run).await {
                    Ok(job) => jobs.push(job),
                    Err(error) => row.state = State::failed(&error),
                },
            }
            rows.push(row);
        }
        for absent in self.asked.unmet(points.keys()) {
            let why = "no such claim exists or has a backup; `kubectl basalt backup list` shows all";
            rows.push(Row { state: State::Failed(why.to_owned()), ..Row::new(absent) });
        }
        (rows, jobs)
    }

    /// Returns the Volume that an interrupted run has made for a claim from this point. One that pods may
    /// have written counts only while the claim has it.
    fn begun(&self, claim: &str, point: &Point<'_>) -> Option<(&str, Incoming)> {
        let present = self.holdings.volume_of(claim).and_then(|name| self.holdings.volumes.get(name));
        let of_claim = present.into_iter().chain(self.holdings.unused().filter(|it| claim_of(it) == claim));
        let mut all = of_claim.filter_map(|volume| Some((name_of(volume), Incoming::of(volume)?)));
        all.find(|(_, incoming)| incoming.point == point.id())
    }

    /// Plans the claim of a row, which gets the data of the claim `source`.
    async fn plan_claim(
        &self,
        row: &mut Row,
        source: &str,
        point: &Point<'_>,
        run: u64,
    ) -> anyhow::Result<Job> {
        let (claim, kubernetes) = (row.claim.clone(), &self.destination.kubernetes);
        let begun = self.begun(&claim, point).map(|it| it.0);
        let settings = begun.and_then(|name| self.planned_description(name));
        let content =
            self.content(row, source, point, settings.or_else(|| self.present_description(source)))?;
        let mut one = self.asked.of_claim(&claim);
        let present = self.holdings.volume_of(&claim);
        // A claim cannot shrink.
        one.size = present.and_then(|name| self.holdings.volumes.get(name)).map(restore::size);
        (one.size, one.volume) = (one.size.max(Some(content.size())), begun.map(str::to_owned));
        let mut blueprint = Blueprint::new(&one, &self.destination, &content).await?;
        let name = name_of(&blueprint.volume).to_owned();
        row.replaces = present.filter(|present| *present != name).map(str::to_owned);
        (row.volume, row.differences) = (Some(name.clone()), blueprint.differences.clone());
        check_replaceable(&self.holdings, &claim, &name)?;
        blueprint.warn();

        let [mut persistent, mut manifest] = blueprint.binding.take().context("the restore has no claim")?;
        let outgoing =
            self.holdings.kept().find(|(it, _)| Some(handle(it)) == self.holdings.volume_of(source));
        if let Some((_, kept)) = outgoing.filter(|_| one.claim.class.is_none()) {
            // An interrupted exchange has replaced its policy.
            persistent["spec"][POLICY] = json!(kept.reclaim_policy);
        }
        let kept =
            self.holdings.kept().map(|it| it.1).find(|kept| kept.run == run && key(&kept.claim) == claim);
        if let Some(former) = self.holdings.claims.get(&claim).or(kept.as_ref().map(|kept| &kept.claim)) {
            manifest["metadata"] = lasting_metadata(former);
            manifest["metadata"]["namespace"] = former["metadata"]["namespace"].clone();
        } else {
            // The dry runs find a missing namespace or right before anything exists.
            let claims = Objects::of::<PersistentVolumeClaim>(kubernetes);
            claims.within(text(&manifest["metadata"]["namespace"])).create(&manifest, true).await?;
        }
        if begun.is_none() {
            let earlier =
                self.backups.iter().filter(|backup| backup.description.claim.as_ref() == Some(&claim));
            Succession::after(earlier, run).annotate(&mut blueprint.volume);
            let incoming = json!(Incoming { point: point.id(), run }).to_string();
            blueprint.volume["metadata"]["annotations"][INCOMING_ANNOTATION] = json!(incoming);
            blueprint.create_volume(kubernetes, true).await?;
            Objects::of::<PersistentVolume>(kubernetes).create(&persistent, true).await?;
        }
        let exchange = Exchange { persistent, claim: manifest, run };
        Ok(Job { blueprint: begun.is_none().then_some(blueprint), exchange })
    }

    /// Returns the data of a point, with the settings that its claim has now. A claim that is gone gets those
    /// of its backup.
    fn content(
        &self,
        row: &mut Row,
        claim: &str,
        point: &Point<'_>,
        present: Option<Description>,
    ) -> anyhow::Result<Content> {
        match point.source {
            Source::Backup(backup) => {
                let mut content = Content::of_backup(&self.target, row.backup.insert(backup.clone()), false)?;
                let settings =
                    present.and_then(|mut it| it.annotations.remove_entry(SavedSettings::ANNOTATION));
                content.about.annotations.extend(settings);
                Ok(content)
            }
            Source::Snapshot(snapshot) => {
                row.snapshot = Some((snapshot.name.to_string(), snapshot.taken_at.map_or(0, |at| at.0)));
                let own = self.backups.iter().filter(|it| it.description.claim.as_deref() == Some(claim));
                let about =
                    present.or_else(|| Some(own.max_by_key(|it| it.taken_at_ms)?.description.clone()));
                let about = about.context(
                    "the claim is gone, and no backup has its settings: bind a claim to its volume first, or leave \
                     it out with --only",
                )?;
                Ok(Content::of_snapshot(snapshot, about))
            }
        }
    }

    /// Returns the settings that an unfinished rewind has planned for its Volume. Its objects lack some yet.
    fn planned_description(&self, volume: &str) -> Option<Description> {
        let object = self.holdings.volumes.get(volume).filter(|object| Incoming::of(object).is_some())?;
        serde_json::from_str(text(&object["metadata"]["annotations"][ORIGIN_ANNOTATION])).ok()
    }

    /// Returns what a backup would store about a claim now, if its volume is recorded as bound.
    fn present_description(&self, claim: &str) -> Option<Description> {
        let name = self.holdings.volume_of(claim)?;
        if let Some(planned) = self.planned_description(name) {
            return Some(planned);
        }
        let volume =
            self.volumes.iter().find(|it| it.name.as_str() == name && it.lifecycle == Lifecycle::Active)?;
        let object = self.holdings.volumes.get(name).filter(|object| is_live(object))?;
        let annotations =
            serde_json::from_value(object["metadata"]["annotations"].clone()).unwrap_or_default();
        Some(ClaimRecord::of(volume).description(&volume.spec, annotations))
            .filter(|about| about.claim.is_some())
    }
}
