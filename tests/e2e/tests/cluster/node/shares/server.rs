//! The servers of a share on two machines, with the steps that the operator and kubelet would take.

use std::cell::{Cell, RefCell};
use std::time::UNIX_EPOCH;

use basalt_crds::share::{REPORT_ANNOTATION, REQUEST_ANNOTATION, Report, STATE_ANNOTATION};
use basalt_wait::until;
use serde_json::{Value, json};

use crate::node::claim::MachineClaim;
use crate::node::machine::Machine;
use crate::node::{DEADLINE, kubectl};

pub(super) struct Server<'a> {
    machines: [&'a Machine<'a>; 2],
    /// The shared volume, and its companion.
    pub(super) volumes: [MachineClaim<'a>; 2],
    term: Cell<usize>,
    revision: Cell<u64>,
    clients: RefCell<Value>,
    /// The steps of the test since the last profile, each with its Unix time.
    steps: RefCell<Vec<(f64, String)>>,
}

impl<'a> Server<'a> {
    /// Serves a new volume on the first machine.
    pub(super) fn new(machines: [&'a Machine<'a>; 2], file_system: &'a str, spec: Value) -> Self {
        let companion = MachineClaim::create(machines[0], "fuse", "ext4", json!({"size": "32Mi"}));
        let volumes = [MachineClaim::create(machines[0], "fuse", file_system, spec), companion];
        let server = Self {
            machines,
            volumes,
            term: 0.into(),
            revision: 0.into(),
            clients: json!({}).into(),
            steps: RefCell::default(),
        };
        server.annotate(REQUEST_ANNOTATION, &json!({"fileSystem": file_system, "attach": "fuse"}));
        server.start();
        server
    }

    pub(super) fn machine(&self) -> &'a Machine<'a> {
        self.machines[self.index()]
    }

    /// Runs commands on the server's machine, with its `$index`, and its pod's `$link` and `$address`.
    #[track_caller]
    pub(super) fn sh(&self, commands: &str) -> String {
        self.machine()
            .sh(&format!("index={}; link=pod$index; address=10.65.$index.2; {commands}", self.index()))
    }

    pub(super) fn publish(&self, clients: Value) {
        self.clients.replace(clients);
        self.revision.update(|revision| revision + 1);
        self.store_state();
        self.await_report(|report| report.revision == self.revision.get());
    }

    /// Cuts the machine off from both volumes, and starts a server on the other.
    pub(super) fn replace(&self) {
        self.volumes.iter().rev().for_each(MachineClaim::cut_off);
        self.note("the volumes are detached");
        self.term.update(|term| term + 1);
        self.machine().await_connections(0);
        for volume in &self.volumes {
            MachineClaim { machine: self.machine(), ..volume.clone() }.admit(false);
        }
        self.note("the volumes are attached");
        self.start();
    }

    /// Adds a step to the next profile.
    pub(super) fn note(&self, step: &str) {
        self.steps.borrow_mut().push((UNIX_EPOCH.elapsed().unwrap().as_secs_f64(), step.to_owned()));
    }

    /// Prints the noted steps and those of the servers, in seconds since the first note.
    pub(super) fn print_profile(&self) {
        let mut steps = self.steps.take();
        let began = steps[0].0;
        for log in self.machines.map(|machine| machine.sh("server_steps")) {
            steps.extend(log.lines().filter_map(|line| {
                let (time, step) = line.split_once(' ')?;
                Some((time.parse::<f64>().ok()?, step.to_owned()))
            }));
        }
        steps.retain(|step| step.0 >= began.floor());
        steps.sort_by(|left, right| left.0.total_cmp(&right.0));
        for (time, step) in steps {
            eprintln!("{:7.1} s  {step}", time - began);
        }
    }

    pub(super) fn await_report(&self, holds: impl Fn(&Report) -> bool) {
        until("the server reports", DEADLINE, || {
            let lease = kubectl(self.machine().cluster, &["get", "lease", &self.pod(), "--output=json"]);
            let lease: Value = serde_json::from_str(&lease).unwrap();
            let text = lease["metadata"]["annotations"][REPORT_ANNOTATION].as_str().unwrap_or("{}");
            if holds(&serde_json::from_str(text).unwrap()) { Ok(()) } else { Err(text.to_owned()) }
        })
        .unwrap();
    }

    /// Ends the session. The server must unstage and exit by itself.
    pub(super) fn delete(self) {
        let cluster = self.machine().cluster;
        kubectl(cluster, &["annotate", "bv", &self.volumes[0].name, &format!("{STATE_ANNOTATION}-")]);
        self.sh("await not supervisor; nothing_is_left");
        kubectl(cluster, &["delete", "leases", "--selector=test=share"]);
        self.volumes.into_iter().for_each(MachineClaim::delete);
    }

    fn start(&self) {
        let (pod, volume) = (self.pod(), &self.volumes[0].name);
        let metadata = json!({"name": pod, "labels": {"test": "share"}});
        let lease = json!({"apiVersion": "coordination.k8s.io/v1", "kind": "Lease", "metadata": metadata});
        self.machine().cluster.apply(&lease.to_string()).unwrap();
        self.store_state();
        self.sh(&format!(
            "start_pod $index basalt-csi share --node=$NODE --endpoint=csi.sock --kubeconfig=kubeconfig \
             --volume={volume} --pod={pod} --state-dir=$PWD/shares/{volume}"
        ));
        self.note("the pod is started");
        self.await_report(|report| report.serving);
    }

    fn store_state(&self) {
        let state = json!({"phase": "Starting", "session": "one", "pod": self.pod(), "revision": self.revision,
            "companion": self.volumes[1].name, "clients": self.clients});
        self.annotate(STATE_ANNOTATION, &state);
    }

    pub(super) fn annotate(&self, key: &str, value: &Value) {
        let (volume, annotation) = (&self.volumes[0].name, format!("{key}={value}"));
        kubectl(self.machine().cluster, &["annotate", "--overwrite", "bv", volume, &annotation]);
    }

    fn index(&self) -> usize {
        self.term.get() % 2
    }

    fn pod(&self) -> String {
        format!("server-{}", self.term.get())
    }
}
