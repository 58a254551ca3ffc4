//! Changes that the page makes.
//!
//! [`Plan::of`] checks a form against the monitor, and [`Plan::requests`] turns it into [`Request`]s:
//! commands of the plugin where it has one, and else what kubectl would send. A form names data by its id.
//! The monitor may lag, so the second step reads each object again and checks that it stands for that id.
//! Neither step changes anything, so both also serve the preview of a command.

mod backup;
mod creation;
mod error;
mod mistyped;
mod names;
mod node;
mod objects;
mod paths;
mod removal;
mod request;
mod schedule;
mod snapshot;
mod subject;
pub(super) mod transport;
mod volume;

use std::str::FromStr;
use std::time::Duration;

use basalt_crds::{Size, is_object_name};
use basalt_model::{InvalidName, Replication};

pub(super) use self::error::ActionError;
pub(super) use self::mistyped::Mistyped;
pub(super) use self::names::derived;
pub(super) use self::removal::Removable;
pub use self::request::quoted;
pub(super) use self::request::{Done, Request};
pub(super) use self::schedule::labels;
pub(super) use self::subject::{Deleted, Subject};
pub(super) use self::volume::{LIMITS, hosts_of};
use super::Clients;
use super::query::{Query, link};
use crate::monitor::State;

/// Time for an answer of Kubernetes. After it, the page says that the outcome is unknown.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);

/// Checked form.
pub(super) struct Plan {
    changes: Vec<Change>,
    /// Hosts to allow, which only the plugin can check.
    hosts: Vec<String>,
    /// Address of the page that shows the result.
    pub(super) next: String,
}

/// Change of one object.
enum Change {
    /// Request that depends on no further read.
    Ready(Request),
    /// Creation of a volume, and of its hosts if that takes a second request.
    NewVolume(Box<Request>, Option<Request>),
    Volume(volume::Change),
    Snapshot(snapshot::Change),
    Claim(creation::NewClaim),
    Removal(removal::Removal),
    Mistyped(Mistyped),
    Schedule(schedule::Change),
}

/// Form that the user has sent.
struct Input<'a> {
    state: &'a State,
    action: &'a str,
    form: &'a Query,
    /// Words that confirm the action, unless the form has them.
    unconfirmed: Option<String>,
    is_selection: bool,
}

impl Plan {
    /// Checks a form that is to be carried out.
    pub(super) fn of(state: &State, query: &Query, form: &Query) -> Result<Self, ActionError> {
        let (action, subjects) = (query.get("do"), Subject::all(state, query)?);
        let phrase = Subject::phrase(state, &subjects);
        let unconfirmed = Some(phrase).filter(|it| it.is_empty() || it != form.get("confirm"));
        let input = Input { state, action, form, unconfirmed, is_selection: subjects.len() > 1 };
        let changes = subjects.iter().map(|subject| input.change(subject)).collect::<Result<_, _>>()?;
        let search = |page| link(page, &[("q", form.get("name"))]);
        let next = match (action, &subjects[..]) {
            ("delete", _) => "volumes".to_owned(),
            ("backup", _) => "backups".to_owned(),
            ("restore-backup", _) => link("backups", &[("kind", "restores")]),
            ("restore", [Subject::Deleted(Deleted { snapshot_of: Some(_), .. })]) => search("snapshots"),
            ("restore" | "clone" | "create" | "create-claim", _) => search("volumes"),
            // The volume gets another id.
            ("revert" | "undo", [Subject::Volume(it)]) => link("volume", &[("name", it.name.as_str())]),
            _ => Subject::home(&subjects, action).1,
        };
        Ok(Self { changes, hosts: form.list("hosts").map(str::to_owned).collect(), next })
    }

    /// Checks a form whose command is only shown, and so needs no confirmation.
    pub(super) fn preview(state: &State, query: &Query, form: &Query) -> Result<Self, ActionError> {
        let phrase = Subject::phrase(state, &Subject::all(state, query)?);
        Self::of(state, query, &form.clone().set("confirm", &phrase))
    }

    pub(super) async fn requests(self, clients: &Clients) -> Result<Vec<Request>, ActionError> {
        for given in self.hosts {
            (clients.check_host)(&given).map_err(|cause| ActionError::Host { given, cause })?;
        }
        let mut all = Vec::new();
        for change in self.changes {
            all.extend(in_time(change.requests(clients)).await?);
        }
        Ok(all)
    }
}

impl Change {
    async fn requests(self, clients: &Clients) -> Result<Vec<Request>, ActionError> {
        Ok(vec![match self {
            Self::Ready(request) => request,
            Self::NewVolume(volume, hosts) => return Ok([*volume].into_iter().chain(hosts).collect()),
            Self::Volume(change) => return change.requests(clients).await,
            Self::Snapshot(change) => change.request(clients).await?,
            Self::Claim(claim) => claim.request(clients.kube()?).await?,
            Self::Removal(removal) => return removal.requests(clients.kube()?).await,
            Self::Mistyped(entry) => entry.request(clients).await?,
            Self::Schedule(change) => change.request(clients.kube()?).await?,
        }])
    }
}

impl Input<'_> {
    fn change(&self, subject: &Subject<'_>) -> Result<Change, ActionError> {
        Ok(Change::Ready(match (self.action, subject) {
            (_, Subject::Volume(it)) => return volume::Change::of(self, it).map(Change::Volume),
            (_, Subject::Snapshot(it)) => return snapshot::Change::of(self, it).map(Change::Snapshot),
            (_, Subject::Schedule(it)) => return schedule::Change::of(self, it).map(Change::Schedule),
            (_, Subject::Removable(what, key)) => {
                return removal::Removal::of(self, *what, key).map(Change::Removal);
            }
            ("add-disk", Subject::Node(it)) => node::add_disk(self, it)?,
            ("add-blank-disks", Subject::Node(it)) => node::add_blank_disks(self, it)?,
            ("replace-disk", Subject::Node(it)) => node::replace_disk(self, it)?,
            ("retire-disk", Subject::Node(it)) => node::retire_disk(self, it)?,
            ("remove-disk", Subject::Node(it)) => return Mistyped::of(self, it).map(Change::Mistyped),
            ("create-claim", _) => return creation::NewClaim::of(self).map(Change::Claim),
            ("create", _) => {
                return Ok(Change::NewVolume(Box::new(creation::volume(self)?), creation::hosts(self)?));
            }
            ("create-schedule", _) => schedule::create(self)?,
            ("bundle", _) => Request::BUNDLE,
            (_, Subject::Node(it)) => node::drain(self, it)?,
            (_, Subject::Standby(it)) => backup::promote(self, &it.name)?,
            (_, Subject::Backup { target, backup }) => backup::stored(self, target, &backup.id)?,
            ("restore", Subject::Deleted(it)) => {
                let hosts = creation::hosts(self)?.filter(|_| it.snapshot_of.is_none());
                return Ok(Change::NewVolume(Box::new(creation::adoption(self, it)?), hosts));
            }
            ("purge", Subject::Deleted(it)) if it.is_in_trash => {
                self.confirm()?;
                Request::plugin(&["trash", "purge", &it.id.to_string()], &[])
            }
            _ => return Err(ActionError::NoSuchAction),
        }))
    }

    fn confirm(&self) -> Result<(), ActionError> {
        self.unconfirmed.clone().map_or(Ok(()), |phrase| Err(ActionError::Unconfirmed(phrase)))
    }

    fn required(&self, field: &'static str) -> Result<&str, ActionError> {
        Some(self.form.get(field)).filter(|text| !text.is_empty()).ok_or(ActionError::Empty(field))
    }

    fn name(&self, field: &'static str) -> Result<String, ActionError> {
        let given = self.required(field)?.to_owned();
        if is_object_name(&given) { Ok(given) } else { Err(ActionError::NotAName { field, given }) }
    }

    /// Returns a field as one of the control plane's names.
    fn parsed<T: FromStr<Err = InvalidName>>(&self, field: &'static str) -> Result<T, ActionError> {
        self.required(field)?.parse().map_err(|cause| ActionError::Name { field, cause })
    }

    fn size(&self) -> Result<u64, ActionError> {
        let given = self.required("size")?.to_owned();
        // A small number without a unit is hardly meant as bytes.
        if given.parse::<u16>().is_ok() {
            let wanted = "a size with a unit, such as 10Gi";
            return Err(ActionError::Malformed { field: "size", given, wanted });
        }
        Ok(Size::Text(given).bytes()?)
    }

    fn replicas(&self) -> Result<u8, ActionError> {
        let count = self.form.get("replicas").parse().ok();
        count.filter(|it| (1..=Replication::COUNT_MAX).contains(it)).ok_or(ActionError::NoChoice)
    }

    /// Returns a flag if the box of its name is ticked, and else an empty word.
    fn switch(&self, flag: &'static str) -> &'static str {
        if self.form.has(flag.trim_start_matches('-')) { flag } else { "" }
    }
}

pub(super) async fn in_time<T>(work: impl Future<Output = Result<T, ActionError>>) -> Result<T, ActionError> {
    tokio::time::timeout(REQUEST_TIMEOUT, work).await.unwrap_or(Err(ActionError::Timeout))
}
