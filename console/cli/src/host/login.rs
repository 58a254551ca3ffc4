//! Login of one run of `perf` or `verify`: a name and a key that the volume admits until the run ends.

use std::process::ExitCode;

use anyhow::Context as _;
use basalt_client::Client;
use basalt_model::RunningTime;
use tokio::signal::unix::{SignalKind, signal};

use super::connection::Target;
use crate::access::Change;
use crate::output::print_warning;
use crate::settings::Settings;
use crate::wait;

/// Start of the NQN of a run. Ansible's `connect_access` knows it too.
const NQN_PREFIX: &str = "nqn.2026-01.storage.basalt:run:";
/// Longest wait for the target to gain or lose the login.
const CONFIRMATION_MAX: RunningTime = RunningTime(60_000);

/// Runs `work` on a thread, with a login for the volume `name`. The login is removed also after a signal.
pub(super) async fn run(
    client: &Client,
    settings: &Settings,
    name: &str,
    mut target: Target,
    work: impl FnOnce(&Target) -> anyhow::Result<ExitCode> + Send + 'static,
) -> anyhow::Result<ExitCode> {
    let [mut interrupt, mut terminate, mut hangup] =
        [signal(SignalKind::interrupt())?, signal(SignalKind::terminate())?, signal(SignalKind::hangup())?];
    let host = format!("{NQN_PREFIX}{}", uuid::Uuid::new_v4());
    let granted = Change::new(vec![host.parse()?], Vec::new())?.apply(client, settings, name, false).await;
    let mut granted = granted.context("cannot give this run a login")?;
    let run = async {
        wait::until("the volume admits this run", CONFIRMATION_MAX, async || {
            granted.poll(client, false).await
        })
        .await?;
        target.log_in(&host, granted.key(&host).context("the login has no key")?)?;
        let (sender, receiver) = tokio::sync::oneshot::channel();
        std::thread::Builder::new().spawn(move || drop(sender.send(work(&target))))?;
        receiver.await.context("the run has crashed")?
    };
    // As a shell reports them: 128 and the number of the signal.
    let result = tokio::select! {
        result = run => result,
        _ = hangup.recv() => Ok(ExitCode::from(129)),
        _ = interrupt.recv() => Ok(ExitCode::from(130)),
        _ = terminate.recv() => Ok(ExitCode::from(143)),
    };
    let revoke = async {
        let mut revoked =
            Change::new(Vec::new(), vec![host.clone()])?.apply(client, settings, name, false).await?;
        // A revert that follows needs a volume without hosts.
        wait::until("the login is removed", CONFIRMATION_MAX, async || revoked.poll(client, false).await)
            .await
    };
    let revoked = tokio::select! {
        revoked = revoke => revoked,
        _ = interrupt.recv() => Err(anyhow::anyhow!("interrupted")),
    };
    if let Err(error) = revoked {
        print_warning(&format!(
            "{error:#}; if the login is left, run `kubectl basalt volume hosts {name} --deny {host}`"
        ));
    }
    result
}
