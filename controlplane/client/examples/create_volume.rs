//! Creates a thin volume of 1 GiB, waits until it is online, and prints its NQN.
//!
//! ```text
//! cargo run -p basalt-client --example create_volume -- 192.0.2.1:7440 /etc/basalt/tls/cli scratch
//! ```
#![allow(clippy::print_stdout, reason = "the result of the program")]

use std::{error::Error, path::Path, process::ExitCode, time::Duration};

use basalt_client::{Client, ClientConfig, ClientError, Event};
use basalt_identity::{CertificateFiles, Credentials, Security};
use basalt_model::{Bytes, Mutation, Revision, VolumeName, VolumeSpec, VolumeState};

#[tokio::main]
async fn main() -> ExitCode {
    match run().await {
        Ok(nqn) => {
            println!("{nqn}");
            ExitCode::SUCCESS
        }
        Err(error) => {
            eprintln!("error: {error}");
            ExitCode::FAILURE
        }
    }
}

async fn run() -> Result<String, Box<dyn Error>> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let [members, folder, name] = arguments.as_slice() else {
        return Err("usage: create_volume HOST:PORT[,HOST:PORT...] CERTIFICATE_FOLDER VOLUME".into());
    };
    let (folder, name) = (Path::new(folder), VolumeName::new(name)?);
    let files = CertificateFiles {
        ca: folder.join("ca.crt"),
        certificate: folder.join("tls.crt"),
        key: folder.join("tls.key"),
    };
    let members = members.split(',').map(str::to_owned).collect();
    let client = Client::new(ClientConfig::new(members, Security::Tls(Credentials::load(&files)?)))?;

    let spec = VolumeSpec { size: Bytes(1 << 30), thin: true, ..Default::default() };
    client.change_once(&Mutation::CreateVolume { name: name.clone(), uid: None, adopt: None, spec }).await?;

    match tokio::time::timeout(Duration::from_secs(60), nqn_when_online(&client, &name)).await {
        Ok(nqn) => Ok(nqn?),
        Err(_) => Err(format!("{name} is not online after 60 s: see `kubectl basalt volumes`").into()),
    }
}

async fn nqn_when_online(client: &Client, name: &VolumeName) -> Result<String, ClientError> {
    // A watch from revision 0 begins with all that exists, so the volume may be online already.
    let mut watch = client.watch(Revision(0));
    loop {
        if let Event::Volume(volume) = watch.next().await?
            && volume.name == *name
            && volume.state == VolumeState::Online
        {
            return Ok(volume.identity.nqn);
        }
    }
}
