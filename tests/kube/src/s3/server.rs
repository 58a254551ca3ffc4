//! The server's process.

use std::fs::{self, File};
use std::hash::{BuildHasher, RandomState};
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use super::{ACCESS_KEY_ID, BUCKET, Proxy, SEAWEEDFS};
use crate::{Error, fixture, free_ports, pki};

const START_MAX: Duration = Duration::from_secs(60);
/// Parts of the server. Each has a port for HTTP and one for gRPC.
const PARTS: [&str; 4] = ["s3", "filer", "master", "volume"];
const FLAGS: &str = "-logtostderr server -dir=. -ip=127.0.0.1 -ip.bind=127.0.0.1 -master.telemetry=false \
    -master.peers=none -volume.max=64 -volume.minFreeSpace=0 -filer.localSocket=filer.sock -s3 \
    -s3.config=s3.json -s3.iam=false -s3.port.iceberg=0 -s3.localSocket=s3.sock";

/// Running server. It is killed on drop.
pub struct S3Server {
    process: Child,
    ports: Vec<u16>,
    secret_access_key: String,
    proxy: Proxy,
}

impl S3Server {
    /// Starts a server whose data and log are in `dir`, and waits until it has its bucket. Writes may wait
    /// during its first 15 s, while its master warms up.
    ///
    /// # Errors
    /// SeaweedFS cannot be installed, or does not start.
    pub fn start(dir: &Path) -> Result<Self, Error> {
        let mut command = Command::new(SEAWEEDFS.ensure(&mut |text| eprintln!("{text}"))?.join("weed"));
        fs::create_dir_all(dir).map_err(Error::file("creating", dir))?;
        let secret_access_key = format!("{:016x}", RandomState::new().hash_one(dir));
        let key = format!(r#"{{"accessKey":"{ACCESS_KEY_ID}","secretKey":"{secret_access_key}"}}"#);
        let users =
            format!(r#"{{"identities":[{{"name":"test","credentials":[{key}],"actions":["Admin"]}}]}}"#);
        pki::write(&dir.join("s3.json"), &users)?;

        let (ports, log) = (free_ports(2 * PARTS.len())?, dir.join("weed.log"));
        command.args(FLAGS.split_whitespace()).current_dir(dir).env_clear().env("HOME", dir);

        for (part, ports) in PARTS.iter().zip(ports.chunks(2)) {
            command.args([format!("-{part}.port={}", ports[0]), format!("-{part}.port.grpc={}", ports[1])]);
        }
        let output = File::create(&log).map_err(Error::file("creating", &log))?;
        command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(output);
        let (s3, filer) = (loopback(ports[0]), loopback(ports[2]));
        let proxy = Proxy::start(s3).map_err(Error::start(&command))?;
        let process = command.spawn().map_err(Error::start(&command))?;
        let server = Self { process, ports, secret_access_key, proxy };

        // A bucket is a folder of the filer, whose own API needs no signature.
        let ready = basalt_wait::until("the S3 server", START_MAX, || {
            request(s3, "GET", "/status")
                .and_then(|()| request(filer, "POST", &format!("/buckets/{BUCKET}/")))
        });
        ready.map(|()| server).map_err(|_| Error::Machine {
            dir: dir.to_owned(),
            problem: "does not serve S3",
            tail: fixture::tail(&log),
            log,
        })
    }

    /// Returns the URL of the proxy.
    #[must_use]
    pub fn endpoint(&self) -> String {
        format!("http://{}", self.proxy.address())
    }

    /// Returns the URL of the server itself, for benchmarks.
    #[must_use]
    pub fn direct_endpoint(&self) -> String {
        format!("http://{}", loopback(self.ports[0]))
    }

    /// Returns the secret of [`ACCESS_KEY_ID`], which is random.
    #[must_use]
    pub fn secret_access_key(&self) -> &str {
        &self.secret_access_key
    }

    /// Returns the proxy.
    #[must_use]
    pub fn proxy(&self) -> &Proxy {
        &self.proxy
    }
}

impl Drop for S3Server {
    fn drop(&mut self) {
        if let Err(error) = self.process.kill().and_then(|()| self.process.wait()) {
            eprintln!("cannot stop the S3 server: {error}");
        }
        // No flag moves these sockets. They are absent if the start has failed.
        for (part, ports) in PARTS.iter().zip(self.ports.chunks(2)) {
            drop(fs::remove_file(format!("/tmp/seaweedfs-{part}-grpc-{}.sock", ports[1])));
        }
    }
}

pub(super) fn loopback(port: u16) -> SocketAddr {
    (Ipv4Addr::LOCALHOST, port).into()
}

fn request(address: SocketAddr, method: &str, path: &str) -> io::Result<()> {
    match basalt_http::send(address, method, path, &[], "")?.status {
        // After a lost answer, the bucket exists already.
        200..300 | 409 => Ok(()),
        status => Err(io::Error::other(format!("{method} {path} is answered with {status}"))),
    }
}
