//! HTTP/1.0 client of one request, for the product's metrics, probes and web page, and for Prometheus.

use std::fs;
use std::io::{self, Read, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpStream};
use std::path::Path;
use std::time::Duration;

const DEADLINE: Duration = Duration::from_secs(20);

/// Sends a GET request; returns status and body. The body ends with the connection.
///
/// # Errors
/// Errors of the connection; [`io::ErrorKind::InvalidData`] when the answer is not HTTP.
pub fn get(address: SocketAddr, path: &str) -> io::Result<(u16, String)> {
    send(address, &format!("GET {path} HTTP/1.0\r\nHost: localhost\r\n\r\n"))
}

/// Returns the value of a metric's first series; none if the process has none or does not answer.
#[must_use]
pub fn metric(address: SocketAddr, name: &str) -> Option<f64> {
    let (_, page) = get(address, "/metrics").ok()?;
    page.lines().find(|line| line.split(['{', ' ']).next() == Some(name))?.rsplit(' ').next()?.parse().ok()
}

/// Web page that `up` has started. Its methods have the results and errors of [`get`].
#[derive(Debug)]
pub struct WebPage {
    address: SocketAddr,
    token: String,
}

impl WebPage {
    /// Finds the page of a state folder.
    pub fn of(state: &Path) -> io::Result<Self> {
        let ports: serde_json::Value = serde_json::from_slice(&fs::read(state.join("ports.json"))?)?;
        let port = serde_json::from_value::<u16>(ports["ui"].clone())?;
        Ok(Self {
            address: (Ipv4Addr::LOCALHOST, port).into(),
            token: fs::read_to_string(state.join("ui-token"))?,
        })
    }

    /// Returns the address for a browser.
    #[must_use]
    pub fn url(&self) -> String {
        format!("http://{}/{}/", self.address, self.token)
    }

    /// Fetches a page by its relative address.
    pub fn get(&self, page: &str) -> io::Result<(u16, String)> {
        get(self.address, &format!("/{}/{page}", self.token))
    }

    /// Sends a form, as the page itself does.
    pub fn post(&self, page: &str, form: &str) -> io::Result<(u16, String)> {
        let headers =
            format!("Host: localhost\r\nOrigin: http://localhost\r\nContent-Length: {}", form.len());
        send(self.address, &format!("POST /{}/{page} HTTP/1.0\r\n{headers}\r\n\r\n{form}", self.token))
    }
}

fn send(address: SocketAddr, request: &str) -> io::Result<(u16, String)> {
    let mut stream = TcpStream::connect(address)?;
    stream.set_read_timeout(Some(DEADLINE))?;
    stream.write_all(request.as_bytes())?;
    let mut answer = String::new();
    stream.read_to_string(&mut answer)?;
    let (head, body) = answer.split_once("\r\n\r\n").unwrap_or((&answer, ""));
    let status = head.split(' ').nth(1).and_then(|status| status.parse().ok());
    let status = status.ok_or_else(|| io::Error::new(io::ErrorKind::InvalidData, head.to_owned()))?;
    Ok((status, body.to_owned()))
}
