//! `status`: a summary of the cluster, and its problems.

use std::collections::HashSet;

use basalt_client::Client;
use basalt_model::VolumeState;
use basalt_problems::{Finding, KINDS, Lease, Object, Observed, Severity, Share, Source};
use futures::future::{join, join_all, try_join};
use kube::api::DynamicObject;
use serde_json::{Value, json};

use crate::backup::Standbys;
use crate::claims::Claims;
use crate::cluster::{Summary, summary};
use crate::kubernetes::{KubeError, Kubernetes};
use crate::moving::Unfinished;
use crate::output::{Format, counted, print_json, print_line, print_table, table};
use crate::problems::{self, Scope};
use crate::settings::Settings;
use crate::wait::{Poll, WaitArguments};

/// Objects of Kubernetes, as far as they could be read.
#[derive(Default)]
struct Objects {
    all: Vec<Object>,
    claims: Claims,
    standbys: Standbys,
    lease: Option<Lease>,
    moves: Unfinished,
    /// Plurals of the kinds that were not read.
    unread: Vec<&'static str>,
}

/// Objects of one kind, as far as they could be read.
struct Listed {
    objects: Vec<Object>,
    standbys: Standbys,
    outcome: Result<(), KubeError>,
}

/// Order in which the claims and Basalt's objects are listed.
#[derive(Clone, Copy)]
enum Order {
    Concurrent,
    ClaimsFirst,
}

/// Runs `status`. `--wait` waits for the control plane only: maintenance must not wait for a failed backup.
pub(crate) async fn run(
    client: &Client,
    settings: &Settings,
    wait: WaitArguments,
    format: Format,
) -> anyhow::Result<()> {
    let learned = tokio::sync::OnceCell::new();
    let poll = async || {
        let all = summary(client).await?.records().findings();
        // Only the words of a wait need the claims this early. They may change until its end.
        if !all.is_empty() {
            learned.get_or_init(|| crate::claims::learn(settings)).await;
        }
        let left =
            all.first().map(|it| format!("{}; the first: {}", counted(all.len(), "problem"), it.line()));
        Ok(left.map_or(Poll::Done(()), Poll::Left))
    };
    wait.until("the cluster has no problem", poll).await?;
    let (summary, mut objects) = Box::pin(read(client, settings)).await?;
    objects.claims = objects.claims.with_replaced(&summary.volumes);
    let observed = Observed {
        records: Some(summary.records()),
        space: summary.space.iter().collect(),
        objects: objects.all.iter().collect(),
        has_targets: !objects.unread.contains(&"backuptargets"),
        claims: objects.claims.pairs().filter(|_| !objects.unread.contains(&"volumes")).collect(),
        lease: objects.lease,
        ..Observed::now()
    };
    let findings = observed.findings();
    let shares: Vec<_> = objects.all.iter().filter_map(|object| object.share.as_deref()).collect();
    let claims = &objects.claims;
    if format == Format::Json {
        let unfolded = observed.unfolded();
        let mut document = objects.standbys.add_to(summary.document());
        document["problems"] = lines(&unfolded, Source::Records, claims);
        document["scheduleProblems"] = lines(&unfolded, Source::Schedule, claims);
        document["backupProblems"] = lines(&unfolded, Source::Backup, claims);
        document["findings"] = findings.iter().map(problems::document).collect();
        document["shares"] = shares.iter().map(|share| share_document(share, claims)).collect();
        document["moves"] = json!(objects.moves.0);
        document["unchecked"] = json!(objects.unread);
        return print_json(&document);
    }
    print_summary(&summary, Object::pending(objects.all.iter(), "volume", &summary.records()).len());
    objects.standbys.print_below();
    print_shares(&shares, claims);
    if objects.moves.0.is_empty() && findings.iter().all(|finding| finding.severity == Severity::Progress) {
        print_line(if findings.is_empty() { "\nno problems found" } else { "\nnothing has failed" });
    }
    problems::print(&findings);
    objects.moves.print();
    if settings.uses_kubernetes() && !objects.unread.is_empty() {
        print_line(&format!("not checked: {}", objects.unread.join(", ")));
    } else if !settings.uses_kubernetes() && summary.nodes.iter().any(|node| node.uid.is_some()) {
        print_line("not checked: the operator and the objects in Kubernetes; name it with KUBECONFIG");
    }
    Ok(())
}

/// Reads the control plane and Kubernetes, with all long lists at once. If that read may mislead, all is read
/// again, with the claims between the records and the Volumes. One of these then has a volume that is created
/// or deleted meanwhile.
async fn read(client: &Client, settings: &Settings) -> anyhow::Result<(Summary, Objects)> {
    let scope = Scope::for_volumes(client.cluster_status().await?.volumes as usize);
    let concurrent = async { anyhow::Ok(Objects::read(settings, scope, Order::Concurrent).await) };
    let (records, objects) = try_join(summary(client), concurrent).await?;
    let recorded = records.volumes.iter().filter(|it| it.state != VolumeState::Released);
    if !objects.may_mislead(scope, recorded.map(|it| it.name.as_str())) {
        return Ok((records, objects));
    }
    Ok((summary(client).await?, Objects::read(settings, Scope::All, Order::ClaimsFirst).await))
}

impl Listed {
    async fn read(
        kubernetes: &Kubernetes,
        kind: &'static str,
        plural: &'static str,
        scope: Scope<'_>,
    ) -> Self {
        let (mut objects, mut standbys) = (Vec::new(), Standbys::default());
        let mut add = |object: DynamicObject| {
            // The rest of the object is moved, and not copied.
            let DynamicObject { metadata, mut data, .. } = object;
            data["metadata"] = json!(metadata);
            objects.push(Object::of(kind, &data));
            standbys.note(&data);
        };
        let outcome = problems::visit(kubernetes, (kind, plural), scope, &mut add).await;
        Self { objects, standbys, outcome }
    }
}

impl Objects {
    async fn read(settings: &Settings, scope: Scope<'_>, order: Order) -> Self {
        let unread = KINDS.iter().map(|(_, plural)| *plural).chain(["claims", "leases", "moves"]).collect();
        let mut objects = Self { unread, ..Self::default() };
        // An apiserver that hangs must not hold up a command that does not need it.
        let reached = settings.read_optional("objects of Kubernetes", async |kubernetes| {
            kubernetes.ask("read the version of Kubernetes", kubernetes.client.apiserver_version()).await?;
            Ok(Some(kubernetes.clone()))
        });
        let Some(kubernetes) = reached.await else { return objects };
        let reads = KINDS.map(|(kind, plural)| Box::pin(Listed::read(&kubernetes, kind, plural, scope)));
        let (claims, kinds) = match order {
            Order::Concurrent => join(Claims::read(&kubernetes), join_all(reads)).await,
            Order::ClaimsFirst => (Claims::read(&kubernetes).await, join_all(reads).await),
        };
        let is_answered = matches!(claims, Ok(_) | Err(KubeError::Forbidden { .. }));
        objects.claims = objects.note("claims", claims).unwrap_or_default();
        if !is_answered {
            return objects;
        }
        for ((kind, plural), listed) in KINDS.into_iter().zip(kinds) {
            objects.all.extend(listed.objects);
            if kind == "Volume" {
                objects.standbys = listed.standbys;
            }
            let goes_on = matches!(listed.outcome, Ok(()) | Err(KubeError::Forbidden { .. }));
            objects.note(plural, listed.outcome);
            if !goes_on {
                return objects;
            }
        }
        let found = settings.release_if_installed().await;
        let release = found.as_ref().ok().and_then(Option::as_ref);
        let lease = problems::lapsed_lease(&kubernetes, release.map(|it| &*it.namespace)).await;
        objects.lease = objects.note("leases", lease).flatten();
        let moves = match &found {
            Ok(Some(release)) => Unfinished::read(&kubernetes, &release.namespace).await,
            Ok(None) => Ok(Unfinished::default()),
            Err(_) => return objects,
        };
        objects.moves = objects.note("moves", moves).unwrap_or_default();
        objects
    }

    /// Returns true if a claim has neither an object nor one of the `recorded` volumes. Also returns true if
    /// the scope relies on statuses, and no operator is known to keep them current.
    fn may_mislead<'a>(&'a self, scope: Scope<'_>, recorded: impl Iterator<Item = &'a str>) -> bool {
        let volumes = self.all.iter().filter(|it| it.noun == "volume");
        let names: HashSet<&str> = volumes.map(|it| it.name.as_str()).chain(recorded).collect();
        let may_be_stale =
            scope == Scope::Unsettled && (self.lease.is_some() || self.unread.contains(&"leases"));
        !self.unread.contains(&"volumes")
            && (may_be_stale || self.claims.pairs().any(|(volume, _)| !names.contains(volume)))
    }

    fn note<T>(&mut self, plural: &str, read: Result<T, KubeError>) -> Option<T> {
        self.unread.retain(|other| *other != plural || read.is_err());
        read.inspect_err(|error| eprintln!("kubectl-basalt: {plural} are left out: {error}")).ok()
    }
}

/// Returns a list of lines for scripts. Only that of the control plane has work in progress.
fn lines(unfolded: &[Finding], source: Source, claims: &Claims) -> Value {
    let own = unfolded.iter().filter(|it| it.source == source);
    let own = own.filter(|it| source == Source::Records || it.severity != Severity::Progress);
    own.map(|finding| claims.annotate(finding)).collect()
}

fn share_document(share: &Share, claims: &Claims) -> Value {
    let Share { volume, phase, message, node, pod, address, clients, companion, cause, traffic, .. } = share;
    json!({
        "volume": volume, "claim": crate::claims::field(claims.named(volume)), "phase": phase,
        "message": message, "node": node, "pod": pod, "address": address, "clients": clients,
        "companion": companion, "cause": cause, "traffic": traffic,
    })
}

fn print_shares(shares: &[&Share], claims: &Claims) {
    let mut shown = table(["share", "phase", "server", "address", "clients", "traffic"]);
    for Share { volume, phase, node, address, clients, traffic, .. } in shares {
        let clients = basalt_problems::some_of(clients);
        shown.add_row([claims.named(volume).unwrap_or(volume), phase, node, address, &clients, *traffic]);
    }
    if !shares.is_empty() {
        print_line("");
        print_table(&shown, "");
    }
}

fn print_summary(summary: &Summary, pending: usize) {
    let ([live, volumes, online, released], status) = (summary.counts(), &summary.status);
    let mut volumes = format!("{online}/{} online", volumes + pending);
    if released > 0 {
        volumes += &format!(", {released} released");
    }
    let mut shown = table(["cluster", "leader", "members", "nodes", "volumes", "revision", "version"]);
    shown.add_row([
        status.name.clone(),
        status.leader.map_or("none".to_owned(), |leader| format!("member {leader}")),
        status.members.to_string(),
        format!("{live}/{} online", summary.nodes.len()),
        volumes,
        status.revision.to_string(),
        status.version.clone(),
    ]);
    print_table(&shown, "");
}

#[cfg(test)]
mod tests {
    use std::iter::{empty, once};

    use super::*;

    #[test]
    fn a_claim_without_a_volume_needs_a_second_read() {
        let claims = Claims::new([("data".to_owned(), "shop/db".to_owned())].into());
        let object = |kind| Object::of(kind, &json!({"metadata": {"name": "data"}}));
        let mut objects = Objects { claims, all: vec![object("Snapshot")], ..Objects::default() };
        assert!(objects.may_mislead(Scope::All, empty()));
        assert!(!objects.may_mislead(Scope::Unsettled, once("data")));
        objects.unread.push("volumes");
        assert!(!objects.may_mislead(Scope::All, empty()));
        objects.unread.clear();
        objects.all.push(object("Volume"));
        assert!(!objects.may_mislead(Scope::All, empty()));
    }

    #[test]
    fn settled_volumes_are_read_unless_the_operator_is_known_to_run() {
        let lapsed = json!({"spec": {"leaseDurationSeconds": 15, "renewTime": "1970-01-01T00:00:00Z"}});
        let down = Objects { lease: Lease::of(&lapsed), ..Objects::default() };
        let unknown = Objects { unread: vec!["leases"], ..Objects::default() };
        for objects in [down, unknown] {
            assert!(objects.may_mislead(Scope::Unsettled, empty()));
            assert!(!objects.may_mislead(Scope::All, empty()));
        }
        assert!(!Objects::default().may_mislead(Scope::Unsettled, empty()));
    }
}
