//! Volumes and Snapshots that only Kubernetes has: the control plane has refused them, has not been asked
//! yet, or has lost their records.

use anyhow::ensure;
use basalt_client::Client;
use basalt_problems::{Finding, Object, Observed, Records};
use serde_json::{Value, json};

use crate::backup::Standbys;
use crate::output::{Format, print_line, print_table, table};
use crate::problems::{self, Scope};
use crate::settings::Settings;
use crate::volume_table::fitted;
use crate::wording::with_claims;

/// Objects of one kind without a record.
#[derive(Default)]
pub(crate) struct Pending {
    objects: Vec<(Object, Vec<Finding>)>,
    standbys: Standbys,
}

impl Pending {
    /// Reads the objects of the kind `Volume` or `Snapshot` that `records` lacks, if Kubernetes is known.
    pub(crate) async fn read(
        client: &Client,
        settings: &Settings,
        kind: &str,
        records: Records<'_>,
    ) -> anyhow::Result<Self> {
        Self::chosen(client, settings, kind, records, None).await
    }

    /// Prints the object of a name that has no record, and returns false if there is none. For programs, only
    /// a standby is a success.
    pub(crate) async fn show(
        client: &Client,
        settings: &Settings,
        kind: &str,
        name: &str,
        format: Format,
    ) -> anyhow::Result<bool> {
        let found = Self::chosen(client, settings, kind, Records::default(), Some(name)).await?;
        let Some((Object { noun, phase, size, .. }, findings)) = found.objects.first() else {
            return found.standbys.show(format);
        };
        ensure!(format == Format::Table, "{noun} {name} exists only in Kubernetes: {}", why(findings));
        let size = if size.is_empty() { String::new() } else { format!(", {size}") };
        print_line(&format!("{name}: {phase}{size}, only in Kubernetes"));
        problems::print(findings);
        Ok(true)
    }

    /// Adds the fields `pending` and `standbys` to a command's output, if there are any.
    pub(crate) fn add_to(&self, mut output: Value) -> Value {
        let documents = self.objects.iter().map(|(object, findings)| {
            let findings: Value = findings.iter().map(problems::document).collect();
            json!({ "name": object.name, "phase": object.phase, "findings": findings })
        });
        if !self.objects.is_empty() {
            output["pending"] = documents.collect();
        }
        self.standbys.add_to(output)
    }

    /// Returns the text for a list without records.
    pub(crate) fn none(&self, plural: &str) -> String {
        format!("{} no {plural}", if self.objects.is_empty() { "there are" } else { "the control plane has" })
    }

    /// Prints the tables below another one, if they have rows.
    pub(crate) fn print_below(&self) {
        if !self.objects.is_empty() {
            let mut shown = table(["pending", "size", "why"]);
            let rows = self.objects.iter().map(|(object, findings)| (object, why(findings)));
            for (object, cause) in each_cause_once(rows.collect()) {
                shown.add_row([&*with_claims(&object.name), &*object.size, cause]);
            }
            print_line("");
            print_table(&fitted(shown), "");
        }
        self.standbys.print_below();
    }

    async fn chosen(
        client: &Client,
        settings: &Settings,
        kind: &str,
        records: Records<'_>,
        name: Option<&str>,
    ) -> anyhow::Result<Self> {
        let (noun, title) = (kind.to_lowercase(), format!("{kind} objects"));
        let scope = name.map_or(Scope::for_volumes(records.volumes.len()), Scope::Named);
        let read = settings.read_optional(&title, async |kubernetes| {
            let (mut all, mut standbys) = (Vec::new(), Standbys::default());
            let mut add = |object| {
                let object = json!(object);
                if name.is_none_or(|name| object["metadata"]["name"] == name) {
                    all.push(Object::of(kind, &object));
                    standbys.note(&object);
                }
            };
            problems::visit(kubernetes, (kind, &format!("{noun}s")), scope, &mut add).await?;
            Ok((all, standbys))
        });
        let (all, standbys) = read.await;
        let pending = Object::pending(all.iter(), &noun, &records);
        if pending.is_empty() {
            return Ok(Self { objects: Vec::new(), standbys });
        }
        let (status, nodes) = (client.cluster_status().await?, client.nodes().all().await?.items);
        let records = Some(Records { cluster: status.cluster, nodes: &nodes, ..Records::default() });
        let scope = Scope::for_volumes(status.volumes as usize);
        let sources = if kind == "Snapshot" { pending_volumes(settings, scope).await } else { Vec::new() };
        let explain = |object: &Object| {
            let objects = sources.iter().filter(|it| it.name == object.volume).chain([object]).collect();
            let mut findings = Observed { records, objects, ..Observed::now() }.unfolded();
            findings.retain(|finding| finding.concerns(&object.noun, &object.name));
            (object.clone(), findings)
        };
        Ok(Self { objects: pending.into_iter().map(explain).collect(), standbys })
    }
}

/// Reads the Volumes for which a Snapshot may wait.
async fn pending_volumes(settings: &Settings, scope: Scope<'_>) -> Vec<Object> {
    let read = settings.read_optional("Volume objects", async |kubernetes| {
        let mut all = Vec::new();
        let mut add = |object| all.push(Object::of("Volume", &json!(object)));
        problems::visit(kubernetes, ("Volume", "volumes"), scope, &mut add).await?;
        all.retain(|it| it.phase == "Pending");
        Ok(all)
    });
    read.await
}

fn why(findings: &[Finding]) -> &str {
    findings.first().map_or("the control plane has no record of it", |finding| &finding.message)
}

/// Makes neighbours of the rows with the same cause, and leaves the cause only in the first of them.
fn each_cause_once<T>(mut rows: Vec<(T, &str)>) -> Vec<(T, &str)> {
    rows.sort_by_key(|(_, cause)| *cause);
    let mut last = None;
    for (_, cause) in &mut rows {
        if last.replace(*cause) == Some(*cause) {
            *cause = "as above";
        }
    }
    rows
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cause_stands_once_above_all_objects_that_have_it() {
        let rows = each_cause_once(vec![(1, "full"), (2, "mistyped"), (3, "full"), (4, "full")]);
        assert_eq!(rows, [(1, "full"), (3, "as above"), (4, "as above"), (2, "mistyped")]);
    }
}
