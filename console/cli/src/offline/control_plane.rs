//! `recover`: begins a new incarnation of the control plane on one member, and retires the others.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context as _, bail, ensure};
use basalt_crds::storage_cluster::Member;
use basalt_install::Machine;
use basalt_install::repair::{Recovery, Repair};
use k8s_openapi::api::core::v1::Node;
use kube::ResourceExt as _;
use serde_json::{Value, json};

use super::choice::{Choice, Directory, Survey, Wishes, Work, choose, most_advanced};
use super::job::{self, Job, Kind, MESSAGE_FILE};
use super::{POD_TIMEOUT, Site, TakenOver, Workload};
use crate::output::confirm;
use crate::output::{Format, print_json, print_line, table};
use crate::recover::{self, RecoverArguments};
use crate::release::is_ready;
use crate::settings::Settings;
use crate::wait::{self, Poll};

/// Recovery in an installed cluster.
struct Run<'a> {
    site: Site,
    /// Members that are not retired, by id.
    members: BTreeMap<i64, Workload>,
    arguments: &'a RecoverArguments,
    settings: &'a Settings,
    format: Format,
}

/// Runs `recover`, from the stage that an earlier run has reached.
pub(crate) async fn run(
    settings: &Settings,
    arguments: &RecoverArguments,
    format: Format,
) -> anyhow::Result<()> {
    let site = Site::open(settings).await?;
    let members = members(&site).await?;
    let mut run = Run { site, members, arguments, settings, format };
    match (run.site.repair()?, arguments.cancel) {
        (Some(other @ Repair::Pools { .. }), _) => bail!("{}", other.describe()),
        (None, true) => bail!("no recovery is under way"),
        (Some(Repair::Stopping), true) => {
            run.undo().await?;
            run.report("the recovery is cancelled, and the members start again", &json!({"cancelled": true}))
        }
        (Some(_), true) => {
            bail!("a directory may have been written, so there is no way back: run it without --cancel")
        }
        (Some(Repair::Starting { member }), false) if arguments.dry_run => run.report(
            &format!("member {member} has the new incarnation: run it without --dry-run to start that"),
            &json!({"survivor": member, "recovered": false}),
        ),
        (Some(Repair::Starting { member }), false) => run.start(member).await,
        (repair, false) => run.recover(repair.as_ref()).await,
    }
}

async fn members(site: &Site) -> anyhow::Result<BTreeMap<i64, Workload>> {
    let retired = site.last_recovery().retired;
    let with_id = |one: Workload| Some((one.name.rsplit('-').next()?.parse().ok()?, one));
    let all = site.workloads("control").await?.into_iter().filter_map(with_id);
    let members: BTreeMap<i64, Workload> = all.filter(|(id, _)| !retired.contains(id)).collect();
    ensure!(!members.is_empty(), "the operator has placed no member: `kubectl get bsc` says why");
    Ok(members)
}

impl Run<'_> {
    async fn recover(&mut self, repair: Option<&Repair>) -> anyhow::Result<()> {
        let RecoverArguments { member, from_disks, force, dry_run, yes, .. } = *self.arguments;
        let wishes = Wishes { member, from_disks, force };
        if repair.is_none() && !force {
            self.refuse_if_led().await?;
        }
        let shown = self.survey().await?;
        self.show_survey(&shown);
        let choice = choose(&shown, wishes, repair)?;
        let outcome = self.outcome(&shown, choice).await?;
        self.explain(&shown, choice, &outcome);
        // The plan of a recovery from the disks needs a member that collects, and has a question of its own.
        if dry_run && choice.work != Work::FromDisks {
            let document = json!({"survivor": choice.member, "recovered": false, "members": outcome.members,
                "retired": outcome.retired, "directories": directories(&shown)});
            return self.report("nothing was changed: run it again without --dry-run", &document);
        }
        if choice.work != Work::FromDisks {
            confirm("Recover the control plane?", yes)?;
        }
        self.site.store(Some(repair.unwrap_or(&Repair::Stopping)), None).await?;
        let written = self.write(&shown, wishes, repair).await;
        match written {
            Ok(Some(member)) => self.start(member).await,
            Err(error) if error.is::<TakenOver>() => Err(error),
            written if self.site.repair()? == Some(Repair::Stopping) => {
                let undone =
                    self.undo().await.context("cannot start the members again: run it with --cancel");
                written.context("nothing was written").and(undone)
            }
            written => {
                written.map(drop).context("the members stay stopped: mend the cause, and run it again")
            }
        }
    }

    /// Stops the members, and creates the new incarnation. Returns its member; `None` after a dry run.
    async fn write(
        &mut self,
        shown: &Survey,
        wishes: Wishes,
        repair: Option<&Repair>,
    ) -> anyhow::Result<Option<i64>> {
        for workload in self.members.values() {
            self.site.set_stopped(workload, true).await?;
        }
        for workload in self.members.values().filter(|workload| !self.is_given_up(&workload.node)) {
            job::remove_leftover(&self.site, workload).await?;
            self.site.stop(workload).await?;
        }
        // The logs may have grown since they were shown, and are final now.
        let survey = self.survey().await?;
        let is_alike = |(id, now): (&i64, &Directory)| {
            shown.get(id).and_then(Directory::log).is_some() == now.log().is_some()
        };
        ensure!(survey.iter().all(is_alike), "other members have a log than a moment ago");
        let choice @ Choice { member, work } = choose(&survey, wishes, repair)?;
        let outcome = self.outcome(&survey, choice).await?;
        match work {
            Work::None => (),
            Work::FromLog(incarnation) => self.recover_log(member, incarnation).await?,
            Work::FromDisks if self.recover_disks(member).await? => (),
            Work::FromDisks => return Ok(None),
        }
        self.site.store(Some(&Repair::Starting { member }), Some(&outcome)).await?;
        Ok(Some(member))
    }

    async fn recover_log(&mut self, member: i64, incarnation: u64) -> anyhow::Result<()> {
        self.site.store(Some(&Repair::Recovering { member, before: Some(incarnation) }), None).await?;
        let workload = &self.members[&member];
        let arguments = workload.arguments(&["recover", &format!("--if-incarnation={incarnation}")]);
        let job = Job::start(&self.site, workload, Kind::Instead, arguments).await?;
        let end = job.ended(&self.site).await?;
        ensure!(end.code == 0, "member {member} cannot be recovered: {}", end.message.trim());
        job.remove(&self.site).await
    }

    /// Collects the inventories of the nodes in an empty member, and writes its state. Returns false after a
    /// dry run.
    async fn recover_disks(&mut self, member: i64) -> anyhow::Result<bool> {
        let workload = &self.members[&member];
        let arguments = workload.arguments(&["recover", "--from-disks"]);
        let job = Job::start(&self.site, workload, Kind::Instead, arguments).await?;
        if let Some(end) = job.started(&self.site).await? {
            bail!("member {member} cannot collect the state: {}", end.message.trim());
        }
        let (release, deadline) = (&self.site.release, self.settings.deadline());
        let credentials = release.credentials().await?;
        let client = release
            .client(Kind::Instead.component(), credentials, |config| config.deadline = deadline)
            .await?;
        let plan = recover::collect(&client, self.settings, self.arguments, false).await?;
        let is_last = self.arguments.dry_run || !plan.waiting.is_empty() || plan.cluster.is_none();
        if is_last || self.format == Format::Table {
            recover::conclude(&plan, self.format, self.arguments.dry_run)?;
        }
        if self.arguments.dry_run {
            job.remove(&self.site).await?;
            return Ok(false);
        }
        confirm("Write this state?", self.arguments.yes)?;
        self.site.store(Some(&Repair::Recovering { member, before: None }), None).await?;
        let written = recover::collect(&client, self.settings, self.arguments, true).await?;
        ensure!(written.committed, "a node has stopped answering");
        job.remove(&self.site).await?;
        Ok(true)
    }

    /// Starts the survivor, and hands the cluster back to the operator once it leads. Until then a repeated
    /// command must not take the lack of a leader for another disaster.
    async fn start(&mut self, member: i64) -> anyhow::Result<()> {
        let workload =
            self.members.get(&member).with_context(|| format!("member {member} has no DaemonSet"))?;
        self.site.copy_recovery().await?;
        self.site.set_stopped(workload, false).await?;
        let poll = async || {
            let is_dead = !self.site.is_node_ready(&workload.node).await?;
            let left = format!(
                "`kubectl -n {} logs daemonset/{}` says why it does not",
                self.site.release.namespace, workload.name
            );
            Ok(if self.leads(workload).await? || is_dead { Poll::Done(is_dead) } else { Poll::Left(left) })
        };
        let is_dead = wait::until(&format!("member {member} leads"), POD_TIMEOUT, poll).await?;
        let node = workload.node.clone();
        self.site.store(None, None).await?;
        ensure!(!is_dead, "member {member} is recovered, and runs as soon as node {node} is ready again");

        let Recovery { retired, members } = self.site.last_recovery();
        if !retired.is_empty() {
            self.say(&self.advice(&retired));
        }
        let poll = async || {
            let ready = self.site.release.pods(Some("control")).await?;
            let is_up = |member: &&Member| {
                let prefix = format!("basalt-control-{}-", member.id);
                ready.iter().any(|pod| is_ready(pod) && pod.name_any().starts_with(&prefix))
            };
            let missing = members.iter().find(|member| !is_up(member));
            Ok(missing.map_or(Poll::Done(()), |it| Poll::Left(format!("member {} on {}", it.id, it.node))))
        };
        self.arguments.wait.until("the new members have joined", poll).await?;
        let mut words = format!("the control plane is recovered; its members are {}", listed(&members));
        if !self.site.cluster.spec.members.is_empty() {
            words += &format!("\nset the chart's value to match: --set-json='members={}'", json!(members));
        }
        self.report(
            &words,
            &json!({"survivor": member, "recovered": true, "members": members, "retired": retired}),
        )
    }

    /// Returns the advice on the directories of retired members, with the nodes of those that this run has
    /// retired.
    fn advice(&self, retired: &BTreeSet<i64>) -> String {
        let directory = |id: &i64| {
            let node = self.members.get(id).map(|it| format!(" on {}", it.node)).unwrap_or_default();
            format!("/var/lib/basalt/control-{id}{node}")
        };
        format!(
            "move the directories of retired members away, because after a loss of Kubernetes they could form a \
             second control plane: {}",
            retired.iter().map(directory).collect::<Vec<_>>().join(", ")
        )
    }

    async fn undo(&mut self) -> anyhow::Result<()> {
        self.site.undo(&Vec::from_iter(self.members.values().cloned())).await
    }

    fn is_given_up(&self, node: &str) -> bool {
        self.arguments.without.iter().any(|name| name.as_str() == node)
    }

    /// Returns true if the member's pod is ready, which it is only while it knows a leader.
    async fn leads(&self, workload: &Workload) -> anyhow::Result<bool> {
        let pods = self.site.pods(workload).await?;
        Ok(pods.iter().any(|pod| is_ready(pod) && pod.metadata.deletion_timestamp.is_none()))
    }

    async fn refuse_if_led(&self) -> anyhow::Result<()> {
        for (id, workload) in self.members.iter().filter(|(_, workload)| !self.is_given_up(&workload.node)) {
            ensure!(
                !self.leads(workload).await?,
                "the control plane needs no recovery: member {id} knows a leader. If the directories were restored from a \
                 backup, give --force"
            );
        }
        Ok(())
    }

    /// Reads the directories of all members, and writes to none.
    async fn survey(&self) -> anyhow::Result<Survey> {
        let (mut survey, mut jobs) = (Survey::new(), Vec::new());
        for (id, Workload { node, .. }) in &self.members {
            ensure!(
                self.is_given_up(node) || self.site.is_node_ready(node).await?,
                "member {id} is on node {node}, which is not ready. Bring that back, or switch it off and give --without {node}"
            );
        }
        for (id, workload) in &self.members {
            if self.is_given_up(&workload.node) {
                survey.insert(*id, Directory::Unusable("given up by --without".to_owned()));
                continue;
            }
            let arguments = workload.arguments(&["inspect", &format!("--output={MESSAGE_FILE}")]);
            jobs.push((*id, Job::start(&self.site, workload, Kind::Beside, arguments).await?));
        }
        let cluster = self.site.cluster.status.as_ref().and_then(|status| status.cluster_id.as_deref());
        for (id, job) in jobs {
            let read = async {
                let end = job.ended(&self.site).await?;
                job.remove(&self.site).await?;
                ensure!(end.code == 0, "{}", end.message.trim());
                Ok(Directory::parse(&end.message, cluster)?)
            };
            let node = &self.members[&id].node;
            let remedy =
                || format!("cannot read member {id}; mend that, or give it up with --without {node}");
            survey.insert(id, read.await.with_context(remedy)?);
        }
        Ok(survey)
    }

    /// Returns the members that the control plane has afterwards.
    async fn outcome(&self, survey: &Survey, choice: Choice) -> anyhow::Result<Recovery> {
        let mut nodes = self.site.kubernetes().list(&self.site.global::<Node>(), "").await?;
        nodes.retain(|node| !self.is_given_up(&node.name_any()));
        let machines = nodes.iter().map(|node| (node.name_any(), Machine::from(node))).collect();
        let member = |id: &i64| Member { id: *id, node: self.members[id].node.clone() };
        let former: Vec<_> = self.members.keys().map(member).collect();
        let highest = survey.values().filter_map(|directory| directory.log()?.highest_member_id).max();
        Ok(self.site.last_recovery().next(
            &self.site.cluster,
            &machines,
            &former,
            &member(&choice.member),
            highest.unwrap_or(0),
        ))
    }

    fn show_survey(&self, survey: &Survey) {
        let mut shown = table(["member", "node", "directory"]);
        for (id, directory) in survey {
            let words = match directory {
                Directory::Log(log) => {
                    format!("incarnation {}, term {}, index {}", log.incarnation, log.term, log.index)
                }
                Directory::Empty => "empty".to_owned(),
                Directory::Unusable(why) => why.clone(),
            };
            shown.add_row([id.to_string(), self.members[id].node.clone(), words]);
        }
        self.say(&shown.trim_fmt());
    }

    fn explain(&self, survey: &Survey, Choice { member, work }: Choice, outcome: &Recovery) {
        let best = most_advanced(survey).map(|(id, _)| id);
        self.say(&match (work, best) {
            (Work::None, _) => format!("member {member} has its new incarnation from an interrupted run"),
            (Work::FromDisks, _) => format!("member {member} rebuilds the state from the disks of the nodes"),
            (Work::FromLog(_), Some(best)) if survey[&best] != survey[&member] => {
                format!("member {member} begins a new incarnation, although member {best} has the most advanced log")
            }
            (Work::FromLog(_), _) => format!(
                "member {member} has the most advanced log, and begins a new incarnation; changes that it lacks are lost"
            ),
        });
        self.say(&format!(
            "all other members stop for good; the members are then {}",
            listed(&outcome.members)
        ));
        for node in &self.arguments.without {
            self.say(&format!(
                "node {node} must be switched off: a member that still runs there cannot be stopped"
            ));
        }
    }

    /// Prints a part of the plan. With JSON, standard output has only the result.
    fn say(&self, words: &str) {
        match self.format {
            Format::Table => print_line(words),
            Format::Json => eprintln!("{words}"),
        }
    }

    fn report(&self, words: &str, document: &Value) -> anyhow::Result<()> {
        self.say(words);
        if self.format == Format::Json { print_json(document) } else { Ok(()) }
    }
}

fn listed(members: &[Member]) -> String {
    members.iter().map(|member| format!("{} on {}", member.id, member.node)).collect::<Vec<_>>().join(", ")
}

fn directories(survey: &Survey) -> Vec<Value> {
    let problem = |directory: &Directory| {
        if let Directory::Unusable(why) = directory { json!(why) } else { Value::Null }
    };
    survey.iter().map(|(id, it)| json!({"member": id, "log": it.log(), "problem": problem(it)})).collect()
}
