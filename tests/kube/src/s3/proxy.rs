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
        Ok(Self { address: Arc::clone(&shared).listen(super::server::loopback(0))?, shared })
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
        let mut server = TcpStream::connect(self.server)?;
        server.set_nodelay(true)?;
        write!(server, "{head}Connection: close\r\n\r\n")?;
        server.write_all(&body)?;
        let mut answer = read_answer(&mut BufReader::new(server), head.starts_with("HEAD "))?;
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

/// Reads one answer by its framing (RFC 9112, 6.3). SeaweedFS often keeps a connection open for minutes after
/// it has announced to close it.
fn read_answer(server: &mut dyn BufRead, is_head: bool) -> io::Result<Vec<u8>> {
    let mut answer = Vec::new();
    while !copy_line(server, &mut answer)?.is_empty() {}
    let head = String::from_utf8_lossy(&answer).to_ascii_lowercase();
    if is_head || matches!(head.split(' ').nth(1), Some("204" | "304")) {
        return Ok(answer);
    }
    let header = |name: &str| head.lines().find_map(|line| line.strip_prefix(name)).map(str::trim);
    if header("transfer-encoding:") != Some("chunked") {
        let length = header("content-length:").and_then(|it| it.parse().ok()).unwrap_or(u64::MAX);
        Read::take(server, length).read_to_end(&mut answer)?;
        return Ok(answer);
    }
    loop {
        let length = u64::from_str_radix(&copy_line(server, &mut answer)?, 16).map_err(io::Error::other)?;
        Read::take(&mut *server, length).read_to_end(&mut answer)?;
        while !copy_line(server, &mut answer)?.is_empty() {}
        if length == 0 {
            return Ok(answer);
        }
    }
}

/// Appends a line to `answer`, and returns it without its end.
fn copy_line(server: &mut dyn BufRead, answer: &mut Vec<u8>) -> io::Result<String> {
    let mut line = String::new();
    server.read_line(&mut line)?;
    answer.extend_from_slice(line.as_bytes());
    Ok(line.trim_end().to_owned())
}

fn response(status: u16, body: &str) -> Vec<u8> {
    let headers = format!("Connection: close\r\nETag: \"0\"\r\nContent-Length: {}", body.len());
    format!("HTTP/1.1 {status} Injected\r\n{headers}\r\n\r\n{body}").into_bytes()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_answer_ends_before_its_connection() {
        for (answer, is_head) in [
            ("HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nab", false),
            ("HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\n", true),
            ("HTTP/1.1 204 No Content\r\n\r\n", false),
            ("HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\na\r\n0\r\n\r\nabcde\r\n0\r\n\r\n", false),
        ] {
            let stream = format!("{answer}more");
            assert_eq!(read_answer(&mut stream.as_bytes(), is_head).unwrap(), answer.as_bytes());
        }
    }
}
