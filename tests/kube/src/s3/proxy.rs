//! HTTP proxy that injects faults. Each connection has a thread and carries one request.

use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread;

/// Fault that strikes one request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fault {
    /// The proxy answers with this status and S3 error code. It echoes the request's headers, as Amazon does
    /// for a wrong signature.
    Status(u16, &'static str),
    /// The request takes effect, and the connection closes without an answer.
    LoseAnswer,
    /// The answer lacks its last bytes.
    CutAnswer,
    /// The request has no effect, and no answer until the client gives up.
    Stall,
    /// A failed precondition is reported as a success.
    Unconditional,
}

/// Proxy in front of one server. Its listeners last as long as the process.
pub struct Proxy {
    address: SocketAddr,
    shared: Arc<Shared>,
}

struct Shared {
    server: SocketAddr,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    rules: Vec<Rule>,
    uploaded_bytes: u64,
}

struct Rule {
    method: String,
    path_part: String,
    fault: Fault,
    times: usize,
}

impl Proxy {
    pub(super) fn start(server: SocketAddr) -> io::Result<Self> {
        let shared = Arc::new(Shared { server, state: Mutex::default() });
        Ok(Self { address: Arc::clone(&shared).listen(super::loopback(0))?, shared })
    }

    pub(super) fn address(&self) -> SocketAddr {
        self.address
    }

    /// Listens on one more address, and returns it with its port.
    ///
    /// # Errors
    /// The address cannot be bound.
    pub fn listen(&self, address: SocketAddr) -> io::Result<SocketAddr> {
        Arc::clone(&self.shared).listen(address)
    }

    /// Injects a fault into the next `times` requests that have this method, and `path_part` in their path or
    /// query. An empty text matches all. Earlier rules are used up first.
    pub fn inject(&self, method: &str, path_part: &str, fault: Fault, times: usize) {
        let rule = Rule { method: method.to_owned(), path_part: path_part.to_owned(), fault, times };
        self.shared.state().rules.push(rule);
    }

    /// Removes all rules.
    pub fn heal(&self) {
        self.shared.state().rules.clear();
    }

    /// Returns true if every injected fault has struck.
    #[must_use]
    pub fn is_spent(&self) -> bool {
        self.shared.state().rules.iter().all(|rule| rule.times == 0)
    }

    /// Returns the bytes in the bodies of all requests that have reached the server.
    #[must_use]
    pub fn uploaded_bytes(&self) -> u64 {
        self.shared.state().uploaded_bytes
    }
}

impl Shared {
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn listen(self: Arc<Self>, address: SocketAddr) -> io::Result<SocketAddr> {
        let listener = TcpListener::bind(address)?;
        let address = listener.local_addr()?;
        thread::spawn(move || {
            for client in listener.incoming().flatten() {
                let shared = Arc::clone(&self);
                thread::spawn(move || shared.serve(&client));
            }
        });
        Ok(address)
    }

    fn serve(&self, mut client: &TcpStream) -> io::Result<()> {
        let (head, body) = read_request(client)?;
        let fault = self.fault(head.lines().next().unwrap_or_default());
        match fault {
            Some(Fault::Status(status, code)) => {
                let error = format!("<Error><Code>{code}</Code><Request>{head}</Request></Error>");
                return client.write_all(&response(status, &error));
            }
            Some(Fault::Stall) => return io::copy(&mut client, &mut io::sink()).map(drop),
            _ => self.state().uploaded_bytes += body.len() as u64,
        }
        let (mut server, mut answer) = (TcpStream::connect(self.server)?, Vec::new());
        server.set_nodelay(true)?;
        write!(server, "{head}Connection: close\r\n\r\n")?;
        server.write_all(&body)?;
        server.read_to_end(&mut answer)?;
        match fault {
            Some(Fault::LoseAnswer) => answer.clear(),
            Some(Fault::CutAnswer) => answer.truncate(answer.len().saturating_sub(3)),
            Some(Fault::Unconditional) if answer.starts_with(b"HTTP/1.1 412") => answer = response(200, ""),
            _ => {}
        }
        client.write_all(&answer)
    }

    fn fault(&self, line: &str) -> Option<Fault> {
        let mut state = self.state();
        let mut rules = state.rules.iter_mut().filter(|rule| rule.times > 0);
        let rule = rules.find(|rule| line.starts_with(&rule.method) && line.contains(&rule.path_part))?;
        rule.times -= 1;
        Some(rule.fault)
    }
}

/// Reads a request's head, without its empty line, and its body.
fn read_request(client: &TcpStream) -> io::Result<(String, Vec<u8>)> {
    let (mut reader, mut head, mut length) = (BufReader::new(client), String::new(), 0);
    loop {
        let mut line = String::new();
        if reader.read_line(&mut line)? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        if line == "\r\n" {
            let mut body = vec![0; length];
            return reader.read_exact(&mut body).map(|()| (head, body));
        }
        if let Some(value) = line.to_ascii_lowercase().strip_prefix("content-length:") {
            length = value.trim().parse().map_err(io::Error::other)?;
        }
        head += &line;
    }
}

fn response(status: u16, body: &str) -> Vec<u8> {
    let headers = format!("Connection: close\r\nETag: \"0\"\r\nContent-Length: {}", body.len());
    format!("HTTP/1.1 {status} Injected\r\n{headers}\r\n\r\n{body}").into_bytes()
}
