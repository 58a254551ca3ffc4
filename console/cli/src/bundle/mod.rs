//! `support-bundle`: one archive with status, objects, events, logs and metrics (docs/operate/diagnosis.md).
//!
//! The command only reads. A part that cannot be read in time, or that does not fit, is named in the
//! archive's manifest, and the others go on. All content passes through [`redact`].

mod archive;
mod objects;
mod redact;

use std::collections::VecDeque;
use std::io;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context as _, anyhow, ensure};
use basalt_model::RunningTime;
use futures::{AsyncReadExt as _, StreamExt as _, stream};
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::jiff::Timestamp;
use kube::ResourceExt as _;
use kube::api::{Api, DynamicObject, ListParams, LogParams, TypeMeta};
use serde_json::{Value, json};
use tokio::time::Instant;

use self::archive::Archive;
use self::objects::{Choice, Chosen};
use crate::doctor::{self, Facts, Report};
use crate::kubernetes::{KubeError, Kubernetes};
use crate::output::{Format, bytes, counted, parse_bytes, print_json, print_line};
use crate::release::{self, Release};
use crate::settings::Settings;
use crate::wait::Progress;
use crate::{document, members};

/// Logs and pages of metrics that are read at once.
const READS_MAX: usize = 8;
/// Lines from the end of a log that are asked for, and the bytes of them that are kept at most.
const LOG_LINES_MAX: i64 = 50_000;
const LOG_BYTES_MAX: usize = 16 << 20;
/// Gaps that are printed. The manifest has all.
const GAPS_SHOWN_MAX: usize = 5;

#[derive(Debug, clap::Args)]
pub(crate) struct BundleArguments {
    /// The archive to create [default: basalt-support-TIME.tar.gz]
    #[arg(value_name = "FILE")]
    file: Option<PathBuf>,
    /// Age of the oldest log lines
    #[arg(long, value_name = "TIME", default_value = "24h")]
    since: RunningTime,
    /// Limit of the content before compression; logs lose their oldest lines first
    #[arg(long, value_name = "SIZE", default_value = "256MiB", value_parser = parse_bytes)]
    max_size: u64,
    /// Time after which the archive is closed with what has been read
    #[arg(long, value_name = "TIME", default_value = "5m")]
    timeout: RunningTime,
}

/// Bundle that is being collected.
struct Collector {
    archive: Archive,
    progress: Progress,
    end: Instant,
    /// Time for one log or one page of metrics, so that a dead node does not use up the time of all.
    read_timeout: Duration,
}

/// File that a pod has.
enum Part<'a> {
    Log { container: &'a str, previous: bool },
    Metrics,
}

/// Runs `support-bundle`.
pub(crate) async fn run(
    settings: &Settings,
    arguments: BundleArguments,
    format: Format,
) -> anyhow::Result<()> {
    ensure!(arguments.max_size >= 1 << 20, "--max-size must be at least 1MiB");
    ensure!(arguments.timeout.0 > 0 && arguments.since.0 > 0, "--timeout and --since must be longer than 0");
    let default = || format!("basalt-support-{}.tar.gz", Timestamp::now().strftime("%Y%m%d-%H%M%S")).into();
    let path = arguments.file.clone().unwrap_or_else(default);
    let archive = Archive::create(&path, arguments.max_size);
    let archive = archive.with_context(|| format!("cannot create {}", path.display()))?;
    let timeout = Duration::from_millis(arguments.timeout.0.min(u32::MAX.into()));
    let mut collector = Collector {
        archive,
        progress: Progress::new(),
        end: Instant::now() + timeout,
        read_timeout: settings.deadline() * 2,
    };
    tokio::select! {
        collected = collector.collect(settings, arguments.since) => collected?,
        _ = tokio::signal::ctrl_c() => anyhow::bail!("interrupted; no archive was written"),
    }
    drop(collector.progress);
    let (files, gaps) =
        collector.archive.finish().with_context(|| format!("cannot write {}", path.display()))?;
    let size = std::fs::metadata(&path)?.len();
    if format == Format::Json {
        return print_json(
            &json!({ "file": path.to_string_lossy(), "sizeBytes": size, "files": files, "incomplete": gaps }),
        );
    }
    print_line(&format!("wrote {}: {}, {}", path.display(), counted(files, "file"), bytes(size)));
    for gap in gaps.iter().take(GAPS_SHOWN_MAX) {
        let [file, reason] = ["file", "reason"].map(|field| gap[field].as_str().unwrap_or_default());
        print_line(&format!("incomplete: {file}: {reason}"));
    }
    if gaps.len() > GAPS_SHOWN_MAX {
        print_line(&format!("and {} more, which manifest.json lists", gaps.len() - GAPS_SHOWN_MAX));
    }
    print_line("the archive has names and addresses of your cluster, but no key and no data of a volume");
    Ok(())
}

impl Collector {
    async fn collect(&mut self, settings: &Settings, since: RunningTime) -> anyhow::Result<()> {
        if !settings.is_direct() {
            // Without the apiserver there is nothing to collect.
            let kubernetes = settings.kubernetes().await?;
            let version =
                kubernetes.ask("read the version of Kubernetes", kubernetes.client.apiserver_version());
            if let Ok(version) = within(self.end, version).await {
                self.archive.add_json("objects/version.json", json!(version?))?;
            }
        }
        self.progress.show("reading the state of the cluster");
        // A control plane that hangs must leave time for its logs.
        let third = Instant::now() + self.end.saturating_duration_since(Instant::now()) / 3;
        match within(third, Facts::read(settings, doctor::STUCK_AFTER)).await {
            Ok(facts) => self.state(settings, &facts?, third).await?,
            Err(late) => self.archive.note("doctor.json", &late.to_string()),
        }
        if settings.is_direct() && !settings.kubernetes.names_a_cluster() {
            self.archive.note(
                "objects",
                "with --control, Kubernetes is read only if KUBECONFIG or --kubeconfig names it",
            );
            self.note_no_pods();
            return Ok(());
        }
        let release = within(self.end, settings.release_if_installed()).await.and_then(|found| found);
        if matches!(release, Ok(None)) {
            self.note_no_pods();
        }
        let release =
            release.inspect_err(|error| self.archive.note("logs", &error.to_string())).ok().flatten();
        if let Ok(kubernetes) = settings.kubernetes().await {
            self.objects(&kubernetes, release.as_ref().map(|release| release.namespace.as_str())).await?;
        }
        if let Some(release) = release {
            match within(self.end, release.pods(None)).await.and_then(|pods| Ok(pods?)) {
                Ok(pods) if pods.is_empty() => self.note_no_pods(),
                Ok(pods) => self.pods(&release, &pods, since).await?,
                Err(error) => self.archive.note("logs", &error.to_string()),
            }
        }
        Ok(())
    }

    fn note_no_pods(&mut self) {
        self.archive
            .note("logs", "no pod of Basalt was found: add the logs from its machines, as with journalctl");
        self.archive.note("metrics", "no pod of Basalt was found: add the page /metrics of each process");
    }

    /// Adds the report of `doctor`, and the state of the control plane as the other commands show it.
    async fn state(&mut self, settings: &Settings, facts: &Facts, end: Instant) -> io::Result<()> {
        self.archive.add_json("doctor.json", Report::of(facts).document())?;
        let Some(control) = &facts.control else {
            self.archive.note("control-plane", "it was not reached; doctor.json says why");
            return Ok(());
        };
        self.archive.add_json("control-plane/status.json", control.document())?;
        let members = control.members.iter().map(members::document);
        self.list("control-plane/members.json", members)?;
        let nodes =
            control.nodes.iter().map(|node| document::node(node, &control.volumes, &control.snapshots));
        self.list("control-plane/nodes.json", nodes)?;
        self.list(
            "control-plane/volumes.json",
            control.volumes.iter().map(|volume| facts.claims.document(volume)),
        )?;
        self.list("control-plane/snapshots.json", control.snapshots.iter().map(document::snapshot))?;
        let trash = async { anyhow::Ok(settings.client().await?.trash().all().await?.items) };
        match within(end, trash).await.and_then(|trash| trash) {
            Ok(trash) => self.list("control-plane/trash.json", trash.iter().map(crate::trash::document))?,
            Err(error) => self.archive.note("control-plane/trash.json", &error.to_string()),
        }
        Ok(())
    }

    fn list(&mut self, name: &str, documents: impl Iterator<Item = Value>) -> io::Result<()> {
        let mut list = List::new(&self.archive);
        documents.for_each(|document| list.push(document));
        list.write(&mut self.archive, name)
    }

    async fn objects(&mut self, kubernetes: &Kubernetes, release: Option<&str>) -> io::Result<()> {
        let mut chosen = Chosen::default();
        // Half of the time is left for the logs.
        let end = Instant::now() + self.end.saturating_duration_since(Instant::now()) / 2;
        for (api_version, kind, plural, choice) in objects::KINDS {
            self.progress.show(&format!("reading {plural}"));
            let (client, resource) =
                (kubernetes.client.clone(), objects::resource(api_version, kind, plural));
            let api = match (choice, release) {
                (Choice::Release, Some(namespace)) => Api::namespaced_with(client, namespace, &resource),
                (Choice::Release, None) => continue,
                _ => Api::all_with(client, &resource),
            };
            let (name, mut list) = (format!("objects/{plural}.json"), List::new(&self.archive));
            let add = |mut object: DynamicObject| {
                object.types = Some(TypeMeta { api_version: api_version.to_owned(), kind: kind.to_owned() });
                let object = json!(object);
                if chosen.admits(kind, choice, &object, release) {
                    list.push(object);
                }
            };
            match within(end, kubernetes.visit(&api, plural, ListParams::default(), add)).await {
                Ok(Ok(())) => {}
                // The cluster does not have this kind.
                Ok(Err(KubeError::NotFound { .. })) => continue,
                Ok(Err(error)) => self.archive.note(&name, &error.to_string()),
                Err(late) => self.archive.note(&name, &late.to_string()),
            }
            list.write(&mut self.archive, &name)?;
        }
        Ok(())
    }

    /// Adds the logs and metrics of the release's pods. They share the room that is left evenly.
    async fn pods(&mut self, release: &Release, pods: &[Pod], since: RunningTime) -> io::Result<()> {
        for pod in pods.iter().filter(|pod| parts(pod).is_empty()) {
            self.archive.note(&format!("logs/{}", pod.name_any()), "the pod has started no container");
        }
        let parts: Vec<_> =
            pods.iter().flat_map(|pod| parts(pod).into_iter().map(move |part| (pod, part))).collect();
        let (share, end, read_timeout) = (self.archive.share(parts.len()), self.end, self.read_timeout);
        let reads = stream::iter(&parts).map(|(pod, part)| async move {
            let mut kept = Tail { bytes: VecDeque::new(), limit: share, is_cut: false };
            let mut lacks_end = false;
            let read = async {
                match part {
                    Part::Log { container, previous } => {
                        read_log(release, pod, container, *previous, since, &mut kept).await
                    }
                    // A page begins with the metrics of the process, and those of its volumes follow.
                    Part::Metrics => release.metrics(pod).await.map(|page| {
                        let head = &page.as_bytes()[..page.len().min(share)];
                        let length = head.iter().rposition(|byte| *byte == b'\n').map_or(0, |end| end + 1);
                        lacks_end = page.len() > share;
                        kept.extend(if lacks_end { &head[..length] } else { head });
                    }),
                }
            };
            let outcome = within(end.min(Instant::now() + read_timeout), read).await.and_then(|read| read);
            (part.file(&pod.name_any()), kept, outcome.map(|()| lacks_end))
        });
        let mut reads = reads.buffer_unordered(READS_MAX).enumerate();
        while let Some((done, (name, mut kept, outcome))) = reads.next().await {
            self.progress.show(&format!("reading logs and metrics: {} of {}", done + 1, parts.len()));
            match outcome {
                Err(error) => self.archive.note(&name, &error.to_string()),
                Ok(true) => self.archive.note(&name, "its last lines were cut for the limit of the size"),
                Ok(false) if kept.is_cut => {
                    self.archive.note(&name, "its first lines were cut for the limit of the size")
                }
                Ok(false) if kept.bytes.is_empty() => self.archive.add_text(&name, &[])?,
                Ok(false) => {}
            }
            if !kept.bytes.is_empty() {
                self.archive.add_text(&name, kept.whole_lines())?;
            }
        }
        Ok(())
    }
}

fn parts(pod: &Pod) -> Vec<Part<'_>> {
    let containers = pod.status.iter().flat_map(|status| status.container_statuses.iter().flatten());
    let mut parts = Vec::new();
    for status in containers.filter(|status| redact::is_own_container(&status.name)) {
        let container = &status.name;
        parts.push(Part::Log { container, previous: false });
        parts.extend((status.restart_count > 0).then_some(Part::Log { container, previous: true }));
    }
    parts.extend(release::metrics_port(pod).filter(|_| release::is_running(pod)).map(|_| Part::Metrics));
    parts
}

impl Part<'_> {
    fn file(&self, pod: &str) -> String {
        match self {
            Self::Log { container, previous: false } => format!("logs/{pod}/{container}.log"),
            Self::Log { container, previous: true } => format!("logs/{pod}/{container}.previous.log"),
            Self::Metrics => format!("metrics/{pod}.txt"),
        }
    }
}

async fn read_log(
    release: &Release,
    pod: &Pod,
    container: &str,
    previous: bool,
    since: RunningTime,
    kept: &mut Tail,
) -> anyhow::Result<()> {
    let parameters = LogParams {
        container: Some(container.to_owned()),
        previous,
        // The end of the container before is of interest however old it is.
        since_seconds: since.0.div_ceil(1000).try_into().ok().filter(|_| !previous),
        tail_lines: Some(LOG_LINES_MAX),
        ..LogParams::default()
    };
    let (api, name) = (release.api::<Pod>(), pod.name_any());
    let mut log =
        std::pin::pin!(release.kubernetes.ask("read the log", api.log_stream(&name, &parameters)).await?);
    let mut chunk = vec![0; 64 << 10];
    kept.limit = kept.limit.min(LOG_BYTES_MAX);
    loop {
        match log.read(&mut chunk).await? {
            0 => return Ok(()),
            length => kept.extend(&chunk[..length]),
        }
    }
}

/// Awaits work until a time. Work whose time is over does not begin.
async fn within<T>(end: Instant, work: impl Future<Output = T>) -> anyhow::Result<T> {
    let late = || anyhow!("it was not read in time; raise --timeout or --deadline-s");
    ensure!(Instant::now() < end, late());
    tokio::time::timeout_at(end, work).await.map_err(|_| late())
}

/// End of a text, up to a limit in bytes.
struct Tail {
    bytes: VecDeque<u8>,
    limit: usize,
    is_cut: bool,
}

impl Tail {
    fn extend(&mut self, more: &[u8]) {
        self.bytes.extend(more);
        let excess = self.bytes.len().saturating_sub(self.limit);
        self.is_cut |= excess > 0;
        self.bytes.drain(..excess);
    }

    /// Returns the text without a first line that was cut, in which a secret may have lost its name.
    fn whole_lines(&mut self) -> &[u8] {
        let text = self.bytes.make_contiguous();
        let first = text.iter().position(|byte| *byte == b'\n').map_or(text.len(), |end| end + 1);
        &text[if self.is_cut { first } else { 0 }..]
    }
}

/// Objects of one file. They may take a quarter of the room that is left, so that no kind crowds out the
/// logs.
struct List {
    items: Vec<String>,
    room: usize,
    left_out: usize,
}

impl List {
    fn new(archive: &Archive) -> Self {
        Self { items: Vec::new(), room: archive.share(4), left_out: 0 }
    }

    fn push(&mut self, object: Value) {
        let item = archive::item(object);
        match self.room.checked_sub(item.len() + ",\n".len()) {
            Some(room) => {
                self.room = room;
                self.items.push(item);
            }
            None => self.left_out += 1,
        }
    }

    fn write(self, archive: &mut Archive, name: &str) -> io::Result<()> {
        if self.left_out > 0 {
            archive.note(name, &format!("{} did not fit into --max-size", counted(self.left_out, "object")));
        }
        archive.add_list(name, &self.items)
    }
}
