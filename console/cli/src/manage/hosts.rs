//! `--allow-host` and `--deny-host` around the step of their volume.
//!
//! A change that denies a host goes first, so that no refusal keeps that host's access. Any other goes last:
//! the volume may be new, and no failure then comes between making a key and showing it.

use basalt_client::Client;
use serde_json::{Value, json};

use super::{Action, Options, Request, Step};
use crate::access::{Change, Outcome};
use crate::output::Format;
use crate::settings::Settings;

/// Change of the hosts in a command that has one step.
pub(super) struct Hosts<'a> {
    pub(super) client: &'a Client,
    pub(super) settings: &'a Settings,
    pub(super) options: Options,
    pub(super) format: Format,
    pub(super) change: Change,
    pub(super) outcome: Option<Outcome>,
}

impl Hosts<'_> {
    pub(super) async fn before_planning(&mut self, requests: &[Request]) -> anyhow::Result<()> {
        let ([request], true) = (requests, self.change.denies()) else { return Ok(()) };
        let outcome = self.change.apply(self.client, self.settings, &request.name, self.options.dry_run);
        self.finish(outcome.await?).await
    }

    /// Finds mistakes before the volume is created or changed.
    pub(super) async fn check(&self, steps: &[Step]) -> anyhow::Result<()> {
        let Some(step) = self.due(steps) else { return Ok(()) };
        self.foretell(step).await.map(drop)
    }

    pub(super) async fn after(&mut self, steps: &[Step]) -> anyhow::Result<()> {
        let Some(step) = self.due(steps) else { return Ok(()) };
        let outcome = match self.options.dry_run && step.action() == Action::Created {
            true => self.foretell(step).await?,
            false => self.change.apply(self.client, self.settings, &step.name, self.options.dry_run).await?,
        };
        self.finish(outcome).await
    }

    /// Adds the hosts to the result of the step.
    pub(super) fn add_to(&self, result: &mut Value) {
        let Some(outcome) = &self.outcome else { return };
        result["hosts"] = outcome.document();
        if !outcome.is_change() {
            return;
        }
        for (side, names) in ["before", "after"].into_iter().zip(outcome.names()) {
            if result[side].is_object() {
                result[side]["allowedHosts"] = json!(names);
            }
        }
        if result["action"] == Action::Unchanged.word() {
            result["action"] = json!(Action::Changed.word());
        }
    }

    fn due<'s>(&self, steps: &'s [Step]) -> Option<&'s Step> {
        steps.first().filter(|_| !self.change.is_empty() && self.outcome.is_none())
    }

    async fn foretell(&self, step: &Step) -> anyhow::Result<Outcome> {
        self.change.foretell(self.client, &step.name, step.after["transport"] == "iscsi").await
    }

    /// Waits for the target, and prints the connect commands also if that fails.
    async fn finish(&mut self, outcome: Outcome) -> anyhow::Result<()> {
        let outcome = self.outcome.insert(outcome);
        let settled = outcome.settle(self.client, self.options.wait).await;
        if self.format == Format::Table {
            outcome.print();
        }
        settled
    }
}
