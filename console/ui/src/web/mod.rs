//! Web server of `kubectl basalt ui`.
//!
//! Pages are rendered from the [`Monitor`] with maud, which escapes every value. They work without scripts;
//! one small script fetches the current page again and again, and adds the keys. All addresses are
//! `/TOKEN/PAGE?QUERY`, so links are relative and never hold the token. `guard` has the checks that every
//! request passes, and `actions` is the only module that changes anything.

mod actions;
mod activities;
mod chart;
mod claims;
mod forms;
mod guard;
mod jobs;
mod layout;
mod lists;
mod matches;
mod namespaces;
mod nodes;
mod overview;
mod plugin;
mod query;
mod schedules;
mod store;
mod volumes;
mod widgets;

use std::io;
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;

use axum::extract::Request;
use axum::handler::HandlerWithoutStateExt as _;
use axum::http::{Method, StatusCode, header};
use axum::response::{Html, IntoResponse as _, Redirect, Response};
use tokio::net::TcpListener;
use tokio::time::timeout;

pub use actions::quoted;
pub use guard::{Token, TokenError};
pub use plugin::{CommandError, HostCheck, Output, Plugin};
pub(crate) use store::Listing;

use crate::Monitor;
use crate::monitor::State;
use actions::{ActionError, Plan};
use forms::Stage;
use jobs::Jobs;
use layout::Page;
use query::Query;

/// Largest form; a longer one is refused.
const FORM_BYTES_MAX: usize = 8 << 10;
/// Time in which a form must arrive.
const FORM_TIMEOUT: Duration = Duration::from_secs(10);
/// Time for which a form waits for its action. After it, the next page shows the progress.
const ACTION_WAIT: Duration = Duration::from_secs(10);
/// Name of the downloaded support bundle.
const BUNDLE: &str = "basalt-support.tar.gz";

/// Clients with the user's rights.
#[derive(Clone)]
pub struct Clients {
    /// Client for changes to objects; `None` in a cluster without an operator.
    pub kubernetes: Option<kube::Client>,
    /// Client that checks which data a name stands for.
    pub control_plane: basalt_client::Client,
    /// Runner of all actions for which the plugin has a command.
    pub plugin: Plugin,
    /// Check that runs before any request, so that no volume is made for a mistyped host.
    pub check_host: HostCheck,
}

impl Clients {
    fn kube(&self) -> Result<&kube::Client, ActionError> {
        self.kubernetes.as_ref().ok_or(ActionError::NeedsOperator)
    }
}

/// Server that listens on loopback.
pub struct Server {
    listener: TcpListener,
    site: Arc<Site>,
}

struct Site {
    token: Token,
    monitor: Monitor,
    clients: Clients,
    jobs: Jobs,
}

impl Server {
    /// Listens on a port of 127.0.0.1; with 0, on a free one.
    pub async fn bind(port: u16, token: Token, monitor: Monitor, clients: Clients) -> io::Result<Self> {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, port)).await?;
        monitor.lock().has_kubernetes = clients.kubernetes.is_some();
        Ok(Self { listener, site: Arc::new(Site { token, monitor, clients, jobs: Jobs::default() }) })
    }

    /// Returns the address of the listener.
    pub fn address(&self) -> io::Result<std::net::SocketAddr> {
        self.listener.local_addr()
    }

    /// Serves for ever.
    pub async fn serve(self) -> io::Result<()> {
        let site = self.site;
        let handler = move |request: Request| async move {
            let mut response = site.respond(request).await;
            guard::add_headers(response.headers_mut());
            response
        };
        axum::serve(self.listener, handler.into_make_service()).await
    }
}

impl Site {
    async fn respond(self: &Arc<Self>, request: Request) -> Response {
        let (head, body) = request.into_parts();
        let name = match guard::admit(&head, &self.token) {
            Ok(Some(name)) => name,
            Ok(None) => return Redirect::temporary(&format!("{}/", head.uri.path())).into_response(),
            Err(refusal) => return (StatusCode::FORBIDDEN, format!("{refusal}\n")).into_response(),
        };
        let query = Query::parse(head.uri.query().unwrap_or_default().as_bytes());
        let asset = |kind, text: &'static str| ([(header::CONTENT_TYPE, kind)], text).into_response();
        match (&head.method, name) {
            (&Method::POST, "action" | "command") => {
                match timeout(FORM_TIMEOUT, axum::body::to_bytes(body, FORM_BYTES_MAX)).await {
                    Ok(Ok(form)) if name == "command" => self.preview(&query, &Query::parse(&form)).await,
                    Ok(Ok(form)) => self.act(&query, &Query::parse(&form)).await,
                    _ => (StatusCode::BAD_REQUEST, "the form is too long or incomplete\n").into_response(),
                }
            }
            (method, _) if ![Method::GET, Method::HEAD].contains(method) => {
                (StatusCode::METHOD_NOT_ALLOWED, [(header::ALLOW, "GET, HEAD")]).into_response()
            }
            (_, "style.css") => asset("text/css; charset=utf-8", include_str!("../../assets/style.css")),
            (_, "page.js") => asset("text/javascript; charset=utf-8", include_str!("../../assets/page.js")),
            (_, "icon.svg") => asset("image/svg+xml", include_str!("../../assets/icon.svg")),
            (_, BUNDLE) => self.download(&query),
            (_, "store") => self.browse(&query).await,
            _ => self.show(&query, |state| page(name, state, &query)),
        }
    }

    fn show(&self, query: &Query, page: impl FnOnce(&State) -> Page) -> Response {
        let notice = query.get("done").parse().ok().and_then(|number| self.jobs.notice(number));
        let state = self.monitor.view();
        let page = page(&state);
        (page.status, Html(layout::frame(&state, &page, notice.as_ref()).into_string())).into_response()
    }

    /// Carries out a form. Shows the form again after a failure, and the changed object after a success.
    async fn act(self: &Arc<Self>, query: &Query, form: &Query) -> Response {
        let refuse = |error| self.show(query, |state| forms::page(state, query, &Stage::Failed(form, error)));
        let plan = Plan::of(&self.monitor.view(), query, form);
        let (plan, number) = match plan.and_then(|plan| Ok((plan, self.jobs.add()?))) {
            Ok(begun) => begun,
            Err(error) => return refuse(error),
        };
        let separator = if plan.next.contains('?') { '&' } else { '?' };
        let (next, site) = (format!("{}{separator}done={number}", plan.next), Arc::clone(self));
        let job = tokio::spawn(async move { site.jobs.run(number, plan, &site.clients).await });
        let refusal = timeout(ACTION_WAIT, job).await.ok().and_then(|_| self.jobs.take_refusal(number));
        refusal.map_or_else(|| Redirect::to(&next).into_response(), refuse)
    }

    /// Shows a form with the commands that it would run, and with the volumes that a schedule would match.
    /// The script sets the field `matched` while the list that it has is still that of the form.
    async fn preview(&self, query: &Query, form: &Query) -> Response {
        let plan = Plan::preview(&self.monitor.view(), query, form);
        let commands = async {
            let requests = plan?.requests(&self.clients).await?;
            Ok(Vec::from_iter(requests.iter().map(|it| it.command(&self.clients))).join("\n"))
        };
        let selector = matches::selector(&self.monitor.lock(), query, form).filter(|_| !form.has("matched"));
        let matching = match selector {
            Some(selector) => Some(matches::list(&self.clients, selector).await),
            None => None,
        };
        let stage = Stage::Preview(form, commands.await, matching);
        self.show(query, |state| forms::page(state, query, &stage))
    }

    /// Reads a store, and leads to the address that shows this reading.
    async fn browse(&self, query: &Query) -> Response {
        let target = query.get("target");
        let is_target = store::targets(&self.monitor.lock()).iter().any(|it| it.name == target);
        let is_kept = query.has("kept") && self.monitor.lock().stores.contains_key(target);
        if is_kept || !is_target {
            return self.show(query, |state| store::page(state, query));
        }
        let listing = Listing::read(&self.clients, target).await;
        self.monitor.lock().stores.insert(target.to_owned(), listing);
        Redirect::to(&format!("store{}", query.with("kept", "1"))).into_response()
    }

    fn download(&self, query: &Query) -> Response {
        let headers =
            [(header::CONTENT_TYPE, "application/gzip"), (header::CONTENT_DISPOSITION, "attachment")];
        match query.get("done").parse().ok().and_then(|number| self.jobs.archive(number)) {
            Some(archive) => (headers, archive).into_response(),
            None => self.show(query, |_| Page::missing("Only the newest bundle is kept.")),
        }
    }
}

fn page(name: &str, state: &State, query: &Query) -> Page {
    match name {
        // A bundle is most needed while the control plane is down.
        _ if !state.is_loaded && query.get("do") != "bundle" => overview::connecting(state),
        _ if layout::is_hidden(state, name) => Page::missing(&ActionError::NeedsOperator.to_string()),
        "" => overview::page(state),
        "problems" => overview::problems(state, query),
        "nodes" => nodes::list(state, query),
        "node" => nodes::one(state, query),
        "volumes" => volumes::list(state, query),
        "volume" => volumes::one(state, query),
        "snapshots" if query.get("kind").is_empty() => lists::snapshots(state, query),
        "snapshots" => activities::page(state, query, "Snapshots"),
        "backups" => activities::page(state, query, "Backups"),
        "events" => lists::events(state, query),
        "namespaces" => namespaces::list(state, query),
        "trash" => lists::trash(state, query),
        "schedules" => schedules::list(state, query),
        "action" | "command" => forms::page(state, query, &Stage::Blank),
        _ => Page::missing("There is no such page."),
    }
}
