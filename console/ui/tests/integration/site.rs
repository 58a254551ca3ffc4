//! Server on records that a test makes up, and an HTTP client for it.

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use basalt_client::{Client, ClientConfig, ClusterStatus, Event};
use basalt_identity::{Identity, Role, Security};
use basalt_model::{FeatureLevel, Node, Revision, Volume, VolumeId, VolumeState};
use basalt_ui::web::{Clients, CommandError, Output, Plugin, Server, Token};
use basalt_ui::{Diagnosis, Monitor, Summary};
use serde_json::Value;
use tokio::net::TcpSocket;
use tokio::runtime::Runtime;

pub(crate) const LIMIT: Duration = Duration::from_secs(30);

/// Id of the only backup in every store.
pub(crate) const BACKUP: &str = "00000000-0000-4000-8000-000000000001.00000000-0000-4000-8000-000000000002";

/// Stored state with the node `n1` and its pool `p`. Every release reads it.
const STATE: &[u8] = include_bytes!("../../../../controlplane/model/tests/golden/state-1");

pub(crate) struct Site {
    pub(crate) monitor: Monitor,
    pub(crate) address: SocketAddr,
    pub(crate) token: String,
    /// Command lines that reached the plugin, which refuses those with the word `refused`.
    pub(crate) commands: Arc<Mutex<Vec<Vec<String>>>>,
    /// Port that refuses connections, in place of a server that is down.
    _refusing: TcpSocket,
    _runtime: Runtime,
}

#[derive(Debug)]
pub(crate) struct Answer {
    pub(crate) status: u16,
    headers: basalt_http::HeaderMap,
    pub(crate) body: String,
}

impl Site {
    /// Starts a server whose control plane is down. It follows Kubernetes if `config` names one.
    pub(crate) fn start(config: Option<kube::Config>) -> Self {
        basalt_identity::install_provider();
        let runtime =
            tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
        let entered = runtime.enter();
        let refusing = TcpSocket::new_v4().unwrap();
        refusing.bind((Ipv4Addr::LOCALHOST, 0).into()).unwrap();
        let down = refusing.local_addr().unwrap();
        let security = Security::Plaintext(Identity::new("test", Role::Cli, "cli").unwrap());
        let mut control = ClientConfig::new(vec![down.to_string()], security);
        control.deadline = Duration::from_millis(100);
        let follows = config.is_some();
        let config = config.unwrap_or_else(|| kube::Config::new(format!("http://{down}").parse().unwrap()));
        let kubernetes = kube::Client::try_from(config).unwrap();
        let monitor = Monitor::new(Diagnosis { node_phase: |_| "Online", volume_phase });
        if follows {
            let (monitor, client) = (monitor.clone(), kubernetes.clone());
            runtime.spawn(async move {
                tokio::join!(monitor.follow_claims(&client), monitor.follow_objects(&client))
            });
        }
        let commands = Arc::<Mutex<Vec<_>>>::default();
        let recorded = Arc::clone(&commands);
        let plugin: Plugin = Arc::new(move |words: Vec<String>| {
            let error = words.concat().contains("refused").then(|| CommandError("<no>".to_owned()));
            let is_list = words.join(" ").starts_with("backup list");
            let printed = match is_list {
                true => serde_json::json!({"backups": [{"id": BACKUP, "volume": "db"}]}).to_string(),
                false => String::new(),
            };
            recorded.lock().unwrap().push(words);
            Box::pin(std::future::ready(Output { printed, error, ..Output::default() }))
        });
        let (token, control_plane) = (Token::random(), Client::new(control).unwrap());
        let clients = Clients { kubernetes: Some(kubernetes), control_plane, plugin, check_host };
        let server = runtime.block_on(Server::bind(0, token.clone(), monitor.clone(), clients)).unwrap();
        let address = server.address().unwrap();
        runtime.spawn(server.serve());
        drop(entered);
        Self {
            monitor,
            address,
            token: token.as_str().to_owned(),
            commands,
            _refusing: refusing,
            _runtime: runtime,
        }
    }

    /// Replaces all records by the node and these volumes.
    pub(crate) fn load(&self, volumes: impl IntoIterator<Item = Volume>) {
        self.monitor.apply(Event::Reset);
        self.monitor.apply(Event::Node(Box::new(node())));
        volumes.into_iter().for_each(|volume| self.monitor.apply(Event::Volume(Box::new(volume))));
        self.monitor.apply(Event::Synced(Revision(1)));
        let status = ClusterStatus {
            cluster: None,
            name: "test".to_owned(),
            incarnation: Default::default(),
            level: FeatureLevel::SUPPORTED,
            repair: Default::default(),
            answered_by: None,
            leader: None,
            term: 1,
            revision: Revision(1),
            members: 0,
            nodes: 1,
            volumes: 0,
            snapshots: 0,
            version: "1".to_owned(),
        };
        self.monitor.set_summary(Summary { status, members: Vec::new(), operations: Vec::new() });
    }

    pub(crate) fn get(&self, page: &str) -> Answer {
        self.send("GET", &format!("/{}/{page}", self.token), &[], "")
    }

    /// Sends the form of an action, as the page itself does.
    pub(crate) fn act(&self, action: &str, on: impl std::fmt::Display, form: &str) -> Answer {
        self.post(&format!("action?do={action}&on={on}"), form)
    }

    /// Opens a form, and returns what a browser sends once the user has edited these text fields.
    pub(crate) fn fill(&self, action: &str, on: impl std::fmt::Display, edits: &[(&str, &str)]) -> String {
        let page = self.get(&format!("action?do={action}&on={on}"));
        let mut form = form_urlencoded::Serializer::new(String::new());
        for rest in page.has(200, &["<form"]).body.split("<input").skip(1) {
            let tag = rest.split_once('>').unwrap().0;
            let attribute = |name: &str| tag.split(&format!(" {name}=\"")).nth(1)?.split('"').next();
            if matches!(attribute("type"), None | Some("hidden")) || tag.contains(" checked") {
                let name = attribute("name").unwrap();
                let edited = edits.iter().find(|(field, _)| *field == name).map(|(_, value)| *value);
                form.append_pair(name, edited.or(attribute("value")).unwrap());
            }
        }
        form.finish()
    }

    /// Returns the commands that a form shows for these values.
    #[track_caller]
    pub(crate) fn preview(&self, action: &str, on: impl std::fmt::Display, form: &str) -> String {
        let page = self.post(&format!("command?do={action}&on={on}"), form).body;
        let (_, rest) = page.split_once(r#"<pre class="command">"#).expect(&page);
        rest.split_once("</pre>").unwrap().0.replace("&quot;", "\"")
    }

    pub(crate) fn post(&self, page: &str, form: &str) -> Answer {
        let origin = format!("http://{}", self.address);
        self.send("POST", &format!("/{}/{page}", self.token), &[("Origin", &origin)], form)
    }

    pub(crate) fn send(&self, method: &str, path: &str, headers: &[(&str, &str)], body: &str) -> Answer {
        let answer = basalt_http::send(self.address, method, path, headers, body).unwrap();
        Answer { status: answer.status, headers: answer.headers, body: answer.body }
    }
}

impl Answer {
    #[track_caller]
    pub(crate) fn has(&self, status: u16, words: &[&str]) -> &Self {
        assert_eq!(self.status, status, "{}", self.body);
        for words in words {
            assert!(self.body.contains(words), "no {words:?} in {}", self.body);
        }
        self
    }

    pub(crate) fn header(&self, name: &str) -> &str {
        self.headers.get(name).map_or("", |value| value.to_str().unwrap())
    }
}

pub(crate) fn node() -> Node {
    serde_json::from_value(stored_state()["nodes"]["n1"].take()).unwrap()
}

/// Returns an online volume of 10 MiB with one replica.
pub(crate) fn volume(number: u128, name: &str) -> Volume {
    let mut state = stored_state();
    let stored = state["volumes"].as_object_mut().unwrap().values_mut().next().unwrap().take();
    let (id, name) = (VolumeId::from_random(number), name.parse().unwrap());
    Volume { id, name, state: VolumeState::Online, ..serde_json::from_value(stored).unwrap() }
}

/// Returns the JSON of [`STATE`], which follows its version.
fn stored_state() -> Value {
    serde_json::from_slice(&STATE[STATE.iter().position(|byte| *byte == b'{').unwrap()..]).unwrap()
}

/// Refuses a host without a dot, in place of the plugin's parser.
fn check_host(host: &str) -> Result<(), CommandError> {
    if host == "*" || host.contains('.') { Ok(()) } else { Err(CommandError("it is no NQN".to_owned())) }
}

fn volume_phase(state: &VolumeState) -> &'static str {
    match state {
        VolumeState::Degraded { .. } => "Degraded",
        VolumeState::Unavailable { .. } => "Unavailable",
        _ => "Online",
    }
}
