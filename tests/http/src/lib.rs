//! Plain HTTP requests of tests. They use no proxy, follow no redirect, and share no connection.

use std::net::SocketAddr;
use std::time::Duration;
use std::{io, panic, thread};

use reqwest::blocking::Client;
use reqwest::{Method, redirect};

pub use reqwest::header::HeaderMap;

/// Time for the head of an answer, and again for its body.
const TIMEOUT: Duration = Duration::from_secs(20);

/// Answer of a server.
#[derive(Debug)]
pub struct Answer {
    /// Status code.
    pub status: u16,
    /// Headers.
    pub headers: HeaderMap,
    /// Whole body.
    pub body: String,
}

/// Sends a GET request; returns status and body.
///
/// # Errors
/// Those of [`send`].
pub fn get(address: SocketAddr, path: &str) -> io::Result<(u16, String)> {
    send(address, "GET", path, &[], "").map(|answer| (answer.status, answer.body))
}

/// Sends a request and blocks until it is answered, also inside a tokio runtime.
///
/// # Errors
/// The request is malformed, or no whole answer comes in time.
pub fn send(
    address: SocketAddr,
    method: &str,
    path: &str,
    headers: &[(&str, &str)],
    body: &str,
) -> io::Result<Answer> {
    let method = method.parse::<Method>().map_err(io::Error::other)?;
    // reqwest needs a provider even without TLS. An error only says that the process has one already.
    drop(rustls::crypto::ring::default_provider().install_default());
    let exchange = || -> reqwest::Result<Answer> {
        // A client has a thread, and a new thread is in the caller's network namespace. So none is shared.
        let client = Client::builder().no_proxy().redirect(redirect::Policy::none());
        let client = client.tls_certs_only([]).timeout(TIMEOUT).build()?;
        let request = client.request(method, format!("http://{address}{path}")).body(body.to_owned());
        let response =
            headers.iter().fold(request, |request, &(name, value)| request.header(name, value)).send()?;
        Ok(Answer {
            status: response.status().as_u16(),
            headers: response.headers().clone(),
            body: response.text()?,
        })
    };
    // The blocking client panics on a thread of a runtime (reqwest 0.13, `enter` in `blocking/wait.rs`).
    let ended = thread::scope(|scope| scope.spawn(exchange).join());
    // Only the debug form has the cause.
    ended
        .unwrap_or_else(|cause| panic::resume_unwind(cause))
        .map_err(|error| io::Error::other(format!("{error:?}")))
}
