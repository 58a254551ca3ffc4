//! Requests for the product's metrics, probes and web page, and for Prometheus.

use std::net::{Ipv4Addr, SocketAddr};
use std::path::Path;
use std::{fs, io};

pub use basalt_http::get;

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
    /// Returns the page at an address that `kubectl basalt ui` has printed.
    #[must_use]
    pub fn at(url: &str) -> Option<Self> {
        let (address, token) = url.strip_prefix("http://")?.strip_suffix('/')?.split_once('/')?;
        Some(Self { address: address.parse().ok()?, token: token.to_owned() })
    }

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
        let headers = [("Host", "localhost"), ("Origin", "http://localhost")];
        let answer =
            basalt_http::send(self.address, "POST", &format!("/{}/{page}", self.token), &headers, form)?;
        Ok((answer.status, answer.body))
    }
}
