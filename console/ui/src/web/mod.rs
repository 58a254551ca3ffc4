//! Web server of `kubectl basalt ui`.
//!
//! Pages are rendered from the [`Monitor`] with maud, which escapes every value. They work without scripts;
//! one small script fetches the current page again and again, and adds the keys. All addresses are
//! `/TOKEN/PAGE?QUERY`, so links are relative and never hold the token. `guard` has the checks that every
//! request passes, and `actions` is the only module that changes anything.

mod actions;
mod activities;
mod chart;
mod forms;
mod guard;
mod layout;
mod lists;
mod nodes;
mod overview;
mod query;
mod schedules;
mod volumes;
mod widgets;

use std::collections::VecDeque;
use std::io;
use std::net::Ipv4Addr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use axum::extract::Request;
use axum::handler::HandlerWithoutStateExt as _;
use axum::http::{Method, StatusCode, header};
use axum::response::{Html, IntoResponse as _, Redirect, Response};
use tokio::net::TcpListener;
use tokio::time::timeout;

pub use guard::{Token, TokenError};

use crate::Monitor;
use crate::monitor::State;
use actions::{ActionError, Plan};
use layout::Page;
use query::Query;

/// Largest form; a longer one is refused.
const FORM_BYTES_MAX: usize = 8 << 10;
/// Time in which a form must arrive.
const FORM_TIMEOUT: Duration = Duration::from_secs(10);
/// Time for an action. After it, the page says that the outcome is unknown.
const ACTION_TIMEOUT: Duration = Duration::from_secs(30);
/// Results of actions that are remembered; the oldest is dropped.
const NOTICES_MAX: usize = 64;

/// Clients with the user's rights.
#[derive(Clone)]
pub struct Clients {
    /// Client for changes to objects.
    pub kubernetes: kube::Client,
    /// Client for the operations that have no object: moves, scrubs, drains and purges.
    pub control_plane: basalt_client::Client,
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
    /// Results of the last actions by number. A page names one in its query, so no link can put words there.
    notices: Mutex<VecDeque<(u64, String)>>,
}

impl Server {
    /// Listens on a port of 127.0.0.1; with 0, on a free one.
    pub async fn bind(port: u16, token: Token, monitor: Monitor, clients: Clients) -> io::Result<Self> {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, port)).await?;
        Ok(Self { listener, site: Arc::new(Site { token, monitor, clients, notices: Mutex::default() }) })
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
    async fn respond(&self, request: Request) -> Response {
        let (head, body) = request.into_parts();
        let name = match guard::admit(&head, &self.token) {
            Ok(Some(name)) => name,
            Ok(None) => return Redirect::temporary(&format!("{}/", head.uri.path())).into_response(),
            Err(refusal) => return (StatusCode::FORBIDDEN, format!("{refusal}\n")).into_response(),
        };
        let query = Query::parse(head.uri.query().unwrap_or_default().as_bytes());
        let asset = |kind, text: &'static str| ([(header::CONTENT_TYPE, kind)], text).into_response();
        match (&head.method, name) {
            (&Method::POST, "action") => {
                match timeout(FORM_TIMEOUT, axum::body::to_bytes(body, FORM_BYTES_MAX)).await {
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
            _ => self.show(&query, |state| page(name, state, &query)),
        }
    }

    fn show(&self, query: &Query, page: impl FnOnce(&State) -> Page) -> Response {
        let number = query.get("done").parse().ok();
        let notice =
            self.notices().iter().find(|(known, _)| Some(*known) == number).map(|(_, text)| text.clone());
        let state = self.monitor.view();
        let page = page(&state);
        (page.status, Html(layout::frame(&state, &page, notice.as_deref()).into_string())).into_response()
    }

    /// Carries out a form. Shows the form again after a failure, and the changed object after a success.
    async fn act(&self, query: &Query, form: &Query) -> Response {
        let plan = Plan::of(&self.monitor.view(), query, form);
        let outcome = match plan {
            Ok(plan) => {
                timeout(ACTION_TIMEOUT, plan.run(&self.clients)).await.unwrap_or(Err(ActionError::Timeout))
            }
            Err(error) => Err(error),
        };
        match outcome {
            Ok(done) => {
                let mut notices = self.notices();
                let number = notices.back().map_or(1, |(last, _)| last + 1);
                if notices.len() == NOTICES_MAX {
                    notices.pop_front();
                }
                notices.push_back((number, done.notice));
                let separator = if done.next.contains('?') { '&' } else { '?' };
                Redirect::to(&format!("{}{separator}done={number}", done.next)).into_response()
            }
            Err(error) => self.show(query, |state| forms::page(state, query, Some((form, &error)))),
        }
    }

    fn notices(&self) -> MutexGuard<'_, VecDeque<(u64, String)>> {
        self.notices.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn page(name: &str, state: &State, query: &Query) -> Page {
    match name {
        _ if !state.is_loaded => overview::connecting(state),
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
        "trash" => lists::trash(state, query),
        "schedules" => schedules::list(state, query),
        "action" => forms::page(state, query, None),
        _ => Page::missing("There is no such page."),
    }
}
