//! The list of a store's backups, and the choice of one by a name that the user knows.

use anyhow::{Context as _, bail};
use basalt_backup::Store;
use basalt_calls::{
    Answer, BackupId, BackupInfo, BackupPage, Call, Job, JobState, Outcome, StoreConfig, Task,
};
use basalt_client::Client;
use basalt_model::{NodeName, RunningTime, VolumeId};
use basalt_plan::saved_settings::SavedSettings;
use futures::{StreamExt as _, stream};
use serde_json::{Value, json};

use super::objects::fresh_name;
use super::printable;
use super::succession::without_ancestors;
use crate::output::{counted, print_warning};
use crate::settings::Settings;
use crate::wait::{Poll, until};

/// Time that a node has for one page. After it, the command fails.
const PAGE_TIMEOUT: RunningTime = RunningTime(300_000);
/// Histories that this machine reads at once; the others wait.
const HISTORIES_IN_FLIGHT: usize = 8;
/// Annotation that a listing gives a backup with an inherited claim, for [`claimed_at`].
const CLAIMED_AT: &str = "basalt.storage/claimed-at";
const UNKNOWN_ANSWER: &str = "the answer is unknown: install the plugin of the cluster's version";

/// Reader of a store's list.
pub(super) enum Catalogue<'a> {
    /// The plugin reads the store itself.
    Direct(&'a dyn Store),
    /// A daemon reads it: a folder, or a server inside the cluster, may be out of this machine's reach.
    Relayed(Box<Relay>),
}

/// Node that reads a store for the plugin.
pub(super) struct Relay {
    client: Client,
    node: NodeName,
    store: StoreConfig,
}

/// Result of a listing.
#[derive(Default)]
pub(super) struct Listing {
    pub(super) backups: Vec<BackupInfo>,
    /// A message for each history or backup that cannot be read.
    pub(super) damaged: Vec<String>,
    /// Number of backups whose key is missing, besides those in `damaged`. None is its volume's newest.
    pub(super) locked: usize,
}

impl Listing {
    /// Adds a page, and returns the token of the next.
    fn add(&mut self, page: BackupPage) -> Option<String> {
        self.backups.extend(page.backups);
        self.damaged.extend(page.damaged.into_iter().map(|failure| failure.message));
        self.locked += page.locked;
        page.next
    }

    /// Gives a backup without a claim that of the backup before it. The claim may have been deleted first,
    /// and its name must still mean the newest data.
    fn inherit_claims(&mut self) {
        for index in (1..self.backups.len()).rev() {
            if let [newer, older] = &mut self.backups[index - 1..=index]
                && newer.id.history == older.id.history
                && newer.description.claim.is_none()
                && older.description.claim.is_some()
            {
                let (about, mut known) = (&mut newer.description, older.description.clone());
                about.annotations.insert(CLAIMED_AT.to_owned(), claimed_at(older).to_string());
                about.annotations.extend(known.annotations.remove_entry(SavedSettings::ANNOTATION));
                (about.claim, about.volume_mode, about.file_system) =
                    (known.claim, known.volume_mode, known.file_system);
            }
        }
    }
}

impl Catalogue<'_> {
    /// Chooses a live node to read the store.
    pub(super) async fn relayed(settings: &Settings, store: StoreConfig) -> anyhow::Result<Self> {
        let client = settings.client().await?;
        if settings.is_direct() {
            crate::same_cluster::check(&client, settings).await?;
        }
        let node = client.nodes().all().await?.items.into_iter().find(|node| node.liveness.is_live());
        let node = node.context("no node is online to read the store; `backup list --url` needs none")?;
        Ok(Self::Relayed(Box::new(Relay { client, node: node.name, store })))
    }

    /// Lists the backups that have this name, or all. Each history has its newest backup first.
    pub(super) async fn list(&self, name: Option<&str>) -> anyhow::Result<Listing> {
        let id = name.and_then(|name| name.parse::<BackupId>().ok());
        let history = id.map(|id| id.history).or_else(|| name?.parse().ok());
        let mut all = match self {
            Self::Direct(store) => read(*store, history).await?,
            Self::Relayed(relay) => relay.list(history).await?,
        };
        if all.locked > 0 {
            let count = counted(all.locked, "older backup");
            print_warning(&format!(
                "the key of {count} is missing: add it to the target's Secret, or give --key-file"
            ));
        }
        all.inherit_claims();
        all.backups.retain(|backup| match (id, history, name) {
            (Some(id), ..) => backup.id == id,
            (None, None, Some(name)) => has_name(backup, name),
            _ => true,
        });
        Ok(all)
    }

    /// Returns the newest backup that has this name.
    pub(super) async fn find(&self, name: &str) -> anyhow::Result<BackupInfo> {
        match (self, name.parse::<BackupId>()) {
            (_, Err(_)) => newest(self.list(Some(name)).await?, name),
            (Self::Direct(store), Ok(id)) => Ok(basalt_backup::describe(*store, id).await?),
            (Self::Relayed(relay), Ok(id)) => match relay.run(Task::Describe { id }).await? {
                Outcome::Backup(backup) => Ok(*backup),
                _ => bail!(UNKNOWN_ANSWER),
            },
        }
    }
}

/// Returns a backup for programs.
pub(super) fn document(backup: &BackupInfo) -> Value {
    let about = &backup.description;
    json!({
        "id": backup.id,
        "history": backup.id.history,
        "name": about.name,
        "volume": about.volume,
        "claim": crate::claims::field(about.claim.as_deref()),
        "volumeMode": about.volume_mode,
        "fsType": about.file_system,
        "takenAt": taken_at(backup),
        "sizeBytes": backup.size,
        "blockSize": backup.block_size,
        "storedBytes": backup.stored_bytes,
        "sentBytes": backup.sent_bytes,
        "encrypted": backup.key.is_some(),
        "keyId": backup.key_id,
        "lostBlocks": backup.lost_blocks(),
    })
}

/// Returns the time of the data, in UTC.
pub(super) fn taken_at(backup: &BackupInfo) -> String {
    crate::output::time(backup.taken_at_ms)
}

/// Returns the backup's claim, or else its volume.
pub(super) fn origin(backup: &BackupInfo) -> &str {
    backup.description.claim.as_ref().unwrap_or(&backup.description.volume)
}

/// Tells the user if a backup has holes.
pub(super) fn warn_of_holes(backup: &BackupInfo) {
    if let Some(loss) = backup.loss() {
        print_warning(&format!("{}: {loss}; a restore has media errors there", backup.id));
    }
}

/// Names a backup in a sentence.
pub(super) fn title(backup: &BackupInfo) -> String {
    format!("the backup of {} from {}", origin(backup), taken_at(backup))
}

fn has_name(backup: &BackupInfo, name: &str) -> bool {
    [&*backup.description.name, &backup.description.volume, origin(backup)].contains(&name)
        || (name.ends_with('/') && origin(backup).starts_with(name))
}

/// Returns the last time until a backup's own at which its volume is known to have had the claim.
pub(super) fn claimed_at(backup: &BackupInfo) -> u64 {
    backup
        .description
        .annotations
        .get(CLAIMED_AT)
        .and_then(|at| at.parse().ok())
        .unwrap_or(backup.taken_at_ms)
}

/// Chooses between a claim's volumes only by their lineage: after a loss, the volume with the latest time is
/// often the empty replacement.
pub(super) fn newest(mut found: Listing, name: &str) -> anyhow::Result<BackupInfo> {
    if let Some(damage) = found.damaged.first() {
        bail!("a part of the store cannot be read, so name the backup by its id: {}", printable(damage));
    }
    found.backups.dedup_by_key(|backup| backup.id.history);
    let is_claim = found.backups.iter().all(|it| it.description.claim.as_deref() == Some(name));
    if is_claim {
        found.backups = without_ancestors(&found.backups);
    }
    if found.backups.len() > 1 {
        let each = found.backups.iter().take(10).map(|it| format!("{} ({})", it.id, taken_at(it)));
        bail!(
            "{name} fits several volumes: give an id; their newest are {}",
            Vec::from_iter(each).join(", ")
        );
    }
    found
        .backups
        .pop()
        .with_context(|| format!("no backup fits {name}; `kubectl basalt backup list` shows all"))
}

async fn read(store: &dyn Store, history: Option<VolumeId>) -> anyhow::Result<Listing> {
    let histories = match history {
        Some(history) => vec![history],
        None => basalt_backup::histories(store).await?,
    };
    let lists = stream::iter(histories).map(|one| basalt_backup::survey(store, Some(one), "", usize::MAX));
    let (mut lists, mut all) = (lists.buffered(HISTORIES_IN_FLIGHT), Listing::default());
    while let Some(list) = lists.next().await {
        all.add(list?);
    }
    Ok(all)
}

impl Relay {
    async fn list(&self, history: Option<VolumeId>) -> anyhow::Result<Listing> {
        let (mut all, mut page) = (Listing::default(), Some(String::new()));
        loop {
            let Outcome::Page(listed) = self.run(Task::List { history, page }).await? else {
                bail!(UNKNOWN_ANSWER)
            };
            page = all.add(listed);
            if page.is_none() {
                return Ok(all);
            }
        }
    }

    /// Runs a job to its end. Its failure can be downcast to [`basalt_calls::Failure`].
    async fn run(&self, task: Task) -> anyhow::Result<Outcome> {
        let Self { client, node, store } = self;
        let call = Call::from(Job::new(fresh_name("plugin"), store.clone(), task));
        let poll = async || match client.relay(node, &call).await? {
            Answer::Job(state) => match *state {
                JobState::Done(outcome) => Ok(Poll::Done(outcome)),
                JobState::Failed(failure) => Err(failure.into()),
                JobState::Queued | JobState::Running { .. } => {
                    Ok(Poll::Left(format!("node {node} reads it")))
                }
            },
            Answer::Failed(failure) => Err(failure.into()),
            _ => bail!(UNKNOWN_ANSWER),
        };
        until("the store is read", PAGE_TIMEOUT, poll).await.with_context(|| format!("node {node}"))
    }
}

#[cfg(test)]
pub(super) mod tests {
    use basalt_calls::Description;

    use super::*;

    pub(in crate::backup) fn backup(history: u128, taken_at_ms: u64) -> BackupInfo {
        let (name, volume, claim) = ("monday".to_owned(), "pvc-1".to_owned(), Some("shop/db".to_owned()));
        BackupInfo {
            id: BackupId { history: VolumeId::from_random(history), backup: uuid::Uuid::new_v4() },
            taken_at_ms,
            size: 1 << 20,
            block_size: 512,
            snapshot: VolumeId::from_random(9),
            stored_bytes: 0,
            sent_bytes: 0,
            description: Description { name, volume, claim, ..Description::default() },
            key: None,
            key_id: None,
        }
    }

    #[test]
    fn a_backup_has_the_names_of_its_object_volume_claim_and_namespace() {
        let names = ["monday", "pvc-1", "shop/db", "shop/", "shop", "shop/d", "db"];
        assert_eq!(
            names.map(|name| has_name(&backup(1, 0), name)),
            [true, true, true, true, false, false, false]
        );
    }

    #[test]
    fn a_claim_also_names_the_backups_after_its_deletion() {
        let mut all = Listing {
            backups: vec![backup(1, 9), backup(2, 8), backup(2, 7), backup(2, 5)],
            ..Listing::default()
        };
        all.backups[..3].iter_mut().for_each(|backup| backup.description.claim = None);
        all.inherit_claims();
        assert_eq!(
            Vec::from_iter(all.backups.iter().map(|it| has_name(it, "shop/db"))),
            [false, true, true, true]
        );
        assert_eq!(Vec::from_iter(all.backups.iter().map(claimed_at)), [9, 5, 5, 5]);
    }

    #[test]
    fn a_claim_follows_its_restores_unless_they_fork() {
        let restored = |history, source: &BackupInfo| {
            // Each clock is behind the one before it.
            let mut next = backup(history, source.taken_at_ms - 1);
            next.description.set_restored_from(source.id);
            next
        };
        let find = |all: &[&BackupInfo], name: &str| {
            let backups = all.iter().copied().cloned().collect();
            newest(Listing { backups, ..Listing::default() }, name).ok().map(|it| it.id)
        };
        let first = backup(1, 9);
        let second = restored(2, &first);
        let third = restored(3, &second);
        assert_eq!(find(&[&first, &backup(1, 8), &second], "shop/db"), Some(second.id));
        assert_eq!(find(&[&second, &third, &first], "shop/db"), Some(third.id));
        assert_eq!(find(&[&backup(1, 10), &first, &second], "shop/db"), None, "the original went on");
        assert_eq!(find(&[&first, &second, &restored(4, &first)], "shop/db"), None, "two restores");
        assert_eq!(find(&[&first, &second, &backup(4, 99)], "shop/db"), None, "an empty replacement");
        assert_eq!(find(&[&first, &third], "shop/db"), None, "a link is missing");
        assert_eq!(find(&[&first, &second], "monday"), None, "the name is not the claim's");
    }

    #[test]
    fn a_name_stands_for_the_newest_backup_only_if_that_is_certain() {
        let find = |backups, damaged| newest(Listing { backups, damaged, locked: 0 }, "shop/db");
        assert_eq!(find(vec![backup(1, 7), backup(1, 5)], vec![]).unwrap().taken_at_ms, 7);
        for (backups, damaged, words) in [
            (vec![], vec![], "no backup fits"),
            (vec![backup(1, 7), backup(2, 5)], vec![], "several volumes"),
            (vec![backup(1, 7)], vec!["head/3".to_owned()], "head/3"),
        ] {
            assert!(find(backups, damaged).unwrap_err().to_string().contains(words), "{words}");
        }
    }
}
