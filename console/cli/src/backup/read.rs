//! `backup list`, `verify` and `export`, which need only the store.

use std::cell::RefCell;
use std::path::PathBuf;

use anyhow::{Context as _, bail, ensure};
use basalt_backup_store::Target;
use basalt_calls::{BackupInfo, BackupKeyError};
use basalt_crypt::Encryption;
use basalt_model::DataKey;
use serde_json::json;
use tokio::signal::unix::{SignalKind, signal};

use super::catalogue::{Catalogue, Listing, document, origin, taken_at, title, warn_of_holes};
use super::image::Image;
use super::target::StoreArguments;
use super::{printable, report};
use crate::output::{Format, bytes, print_json, print_table, table};
use crate::settings::Settings;
use crate::wait::Progress;

#[derive(Debug, clap::Args)]
pub(crate) struct ListArguments {
    /// Show only the backups of this volume, of NAMESPACE/CLAIM, or of NAMESPACE/
    name: Option<String>,
    #[command(flatten)]
    store: StoreArguments,
}

#[derive(Debug, clap::Args)]
pub(crate) struct VerifyArguments {
    /// Id or name of the backup; a volume or NAMESPACE/CLAIM stands for its newest
    backup: String,
    #[command(flatten)]
    store: StoreArguments,
}

#[derive(Debug, clap::Args)]
pub(crate) struct ExportArguments {
    #[command(flatten)]
    source: VerifyArguments,
    /// The image to write
    file: PathBuf,
    /// Replace the file if it exists
    #[arg(long)]
    overwrite: bool,
    /// Write zeroes for the blocks that the volume had lost
    #[arg(long)]
    zero_lost_blocks: bool,
}

/// Prints the backups. Fails afterwards if a history cannot be read.
pub(super) async fn list(settings: &Settings, asked: ListArguments, format: Format) -> anyhow::Result<()> {
    let (config, name) = (asked.store.config(settings, &asked.store.keys()?).await?, asked.name.as_deref());
    let none = format!("{} has no {}backups", config.url, if name.is_some() { "such " } else { "" });
    let Listing { mut backups, damaged, locked } = match asked.store.is_direct() {
        true => {
            asked.store.check_direct(&config)?;
            Catalogue::Direct(&Target::open(&config)?).list(name).await?
        }
        false => Catalogue::relayed(settings, config).await?.list(name).await?,
    };
    backups
        .sort_by(|one, other| origin(one).cmp(origin(other)).then(other.taken_at_ms.cmp(&one.taken_at_ms)));
    if format == Format::Json {
        print_json(
            &json!({"backups": Vec::from_iter(backups.iter().map(document)), "damaged": damaged, "locked": locked}),
        )?;
    } else {
        let mut shown = table(["claim or volume", "taken", "size", "sent", "encrypted", "name", "id"]);
        for backup in &backups {
            shown.add_row([
                printable(origin(backup)),
                taken_at(backup),
                bytes(backup.size),
                bytes(backup.sent_bytes),
                encryption(backup),
                printable(&backup.description.name),
                backup.id.to_string(),
            ]);
        }
        print_table(&shown, if damaged.is_empty() && locked == 0 { &none } else { "" });
        backups.iter().for_each(warn_of_holes);
    }
    ensure!(damaged.is_empty(), "the list is incomplete: {}", printable(&damaged.join("; ")));
    Ok(())
}

/// Reads and checks every object that a backup needs.
pub(super) async fn verify(
    settings: &Settings,
    asked: VerifyArguments,
    format: Format,
) -> anyhow::Result<()> {
    let (store, backup, _) = asked.open(settings).await?;
    let holes = basalt_backup::verify(&store, backup.id, &progress("verifying")).await?;
    let is_encrypted = backup.key.is_some() || backup.key_id.is_some();
    let is_key_checked = is_encrypted && asked.store.has_key_file();
    let note = match (is_encrypted, is_key_checked) {
        (false, _) => "",
        (true, true) => ", and the key opens it",
        (true, false) => "; it is encrypted, and --key-file also checks your key",
    };
    let listed = Vec::from_iter(holes.iter().map(|hole| format!("{} to {}", hole.start, hole.end - 1)));
    let loss = backup.loss().map(|loss| format!("; but {loss}, at the bytes {}", listed.join(", ")));
    let result = json!({"backup": document(&backup), "keyChecked": is_key_checked, "holes": holes});
    report(format, &result, &format!("{} is intact{note}{}", title(&backup), loss.unwrap_or_default()))
}

/// Writes a backup to an image.
pub(super) async fn export(
    settings: &Settings,
    asked: ExportArguments,
    format: Format,
) -> anyhow::Result<()> {
    let (store, backup, key) = asked.source.open(settings).await?;
    ensure!(
        backup.key.is_none() || key.is_some(),
        "the volume was encrypted: give --key-file with its backup key"
    );
    if let Some(loss) = backup.loss().filter(|_| !asked.zero_lost_blocks) {
        bail!("{loss}, which `backup verify` lists; a file cannot mark them, so give --zero-lost-blocks");
    }
    let (mut interrupt, mut terminate) = (signal(SignalKind::interrupt())?, signal(SignalKind::terminate())?);
    let image = Image::create(&asked.file, backup.size, asked.overwrite, key.map(Encryption::new))?;
    let (file, progress) = (asked.file.display().to_string(), progress("exporting"));
    tokio::select! {
        restored = basalt_backup::restore(&store, &image, backup.id, None, 0, &progress) => restored?,
        _ = interrupt.recv() => bail!("interrupted; {file} was not written"),
        _ = terminate.recv() => bail!("terminated; {file} was not written"),
    };
    image.finish().with_context(|| format!("cannot write {file}"))?;
    drop(progress);
    let words = format!("{file} has {} ({})", title(&backup), bytes(backup.size));
    report(format, &json!({"backup": document(&backup), "file": file}), &words)
}

impl VerifyArguments {
    /// Returns the store, the backup, and its data key if it has one and a key file is given.
    async fn open(&self, settings: &Settings) -> anyhow::Result<(Target, BackupInfo, Option<DataKey>)> {
        let keys = self.store.keys()?;
        let config = self.store.config(settings, &keys).await?;
        self.store.check_direct(&config)?;
        let store =
            Target::open(&config).with_context(|| format!("cannot read {} from this machine", config.url))?;
        let backup = Catalogue::Direct(&store).find(&self.backup).await?;
        let unwrap = |wrap| keys.iter().find_map(|key| key.unwrap(wrap).ok()).ok_or(BackupKeyError::WrongKey);
        let key = backup.key.as_ref().filter(|_| !keys.is_empty()).map(unwrap).transpose()?;
        Ok((store, backup, key))
    }
}

/// Says how much of a backup is encrypted.
fn encryption(backup: &BackupInfo) -> String {
    match (backup.key_id, &backup.key) {
        (Some(id), _) => format!("key {id}"),
        (None, Some(_)) => "data only".to_owned(),
        (None, None) => "no".to_owned(),
    }
}

fn progress(verb: &'static str) -> impl Fn(u64, u64) {
    let progress = RefCell::new(Progress::new());
    move |done, size| progress.borrow_mut().show(&format!("{verb}: {} of {}", bytes(done), bytes(size)))
}
