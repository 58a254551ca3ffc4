//! `backup`: makes, lists, verifies, exports, restores and deletes backups (docs/guide/backups.md).
//!
//! A change is a request to Kubernetes, which the operator carries out. The plugin only ever reads a store.
//! Begin with [`BackupCommand`].

mod blueprint;
mod catalogue;
mod claim;
mod image;
mod lifecycle;
pub(crate) mod objects;
mod read;
mod restore;
mod restore_claims;
mod rewind;
mod rows;
mod standbys;
mod succession;
mod target;

pub(crate) use self::standbys::Standbys;
pub(crate) use self::{claim::choose_class, image::check_image_path, restore::CLAIM_ANNOTATION};
use crate::output::Format;
use crate::settings::Settings;

#[derive(Debug, clap::Subcommand)]
pub(crate) enum BackupCommand {
    /// Back up a volume or a snapshot
    Create(lifecycle::CreateArguments),
    /// List the backups in a store, with their claims and times
    #[command(alias = "ls")]
    List(read::ListArguments),
    /// Read a backup to this machine and check it, without restoring it
    Verify(read::VerifyArguments),
    /// Write a backup to a sparse raw image
    Export(read::ExportArguments),
    /// Create a volume, a claim or a standby from a backup
    Restore(restore::RestoreArguments),
    /// Restore all claims of some namespaces, or of a cluster, from their newest backups or to a time
    RestoreClaims(restore_claims::RestoreClaimsArguments),
    /// Turn a standby into a volume; this cannot be undone
    Promote(restore::PromoteArguments),
    /// Delete a backup from its store; this cannot be undone
    Delete(lifecycle::DeleteArguments),
}

/// Carries out one of the commands.
pub(crate) async fn run(settings: &Settings, command: BackupCommand, format: Format) -> anyhow::Result<()> {
    match command {
        BackupCommand::Create(asked) => lifecycle::create(settings, asked, format).await,
        BackupCommand::List(asked) => read::list(settings, asked, format).await,
        BackupCommand::Verify(asked) => read::verify(settings, asked, format).await,
        BackupCommand::Export(asked) => read::export(settings, asked, format).await,
        BackupCommand::Restore(asked) => restore::restore(settings, asked, format).await,
        BackupCommand::RestoreClaims(asked) => restore_claims::run(settings, asked, format).await,
        BackupCommand::Promote(asked) => restore::promote(settings, asked, format).await,
        BackupCommand::Delete(asked) => lifecycle::delete(settings, asked, format).await,
    }
}

/// Prints the result of a command.
fn report(format: Format, document: &serde_json::Value, words: &str) -> anyhow::Result<()> {
    match format {
        Format::Json => crate::output::print_json(document)?,
        Format::Table => crate::output::print_line(&printable(words)),
    }
    Ok(())
}

/// Removes control characters: a text from a store must not drive the terminal.
fn printable(text: &str) -> String {
    text.replace(char::is_control, " ")
}
