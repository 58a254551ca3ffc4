//! `basalt-certificates`: keeps the authority of a cluster without an operator, and issues and renews the
//! certificate of each process (docs/guide/standalone.md).
//!
//! The program works on files only, and copies nothing to other machines. Separate program, so that `cargo
//! xtask`, which everybody builds first, needs no TLS stack. Begin with [`Command`].
#![allow(clippy::print_stdout, reason = "results go to standard output")]

mod authority;
mod folder;

use std::net::{IpAddr, Ipv4Addr};
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::SystemTime;

use anyhow::{Context, Result, ensure};
use basalt_identity::{CertificateAuthority, Identity, Role, SubjectName};
use clap::{Parser, Subcommand};
use rustls::pki_types::ServerName;
use serde_json::{Value, json};

use crate::authority::{Authority, Order};
use crate::folder::Held;

/// Exit code for a certificate with a problem; 1 means that the command could not run.
const UNSOUND: u8 = 3;

/// Issue and renew the certificates of a Basalt cluster without Kubernetes. Without a command, make an
/// authority and certificates for a development cluster on loopback, which never expire
#[derive(Parser)]
#[command(name = "basalt-certificates", version, subcommand_negates_reqs = true)]
struct Arguments {
    /// Folder of the development authority; made when it does not exist
    #[arg(long, required = true)]
    dir: Option<PathBuf>,
    /// Name of the development cluster
    #[arg(long, required = true)]
    cluster: Option<String>,
    /// Identities that get a certificate, as ROLE:NAME
    #[arg(required = true)]
    identities: Vec<String>,
    /// Format of the output of a command
    #[arg(short, long, global = true, default_value = "text", value_parser = ["text", "json"])]
    output: String,
    #[command(subcommand)]
    command: Option<Command>,
}

#[derive(Subcommand)]
enum Command {
    /// Make the cluster's authority, unless the folder has it
    Init {
        /// Folder of the authority. Keep it secret, and keep a copy
        #[arg(long)]
        dir: PathBuf,
        /// Name of the cluster
        #[arg(long)]
        cluster: String,
        /// Show what would change, and change nothing
        #[arg(long)]
        dry_run: bool,
    },
    /// Write ca.crt, tls.crt and tls.key for one process, unless those that are there are good
    Issue(IssueArguments),
    /// Show the identity and expiry of certificates; exits with 3 if one has a problem
    Show {
        /// Folders with ca.crt, tls.crt and tls.key
        #[arg(required = true, value_name = "FOLDER")]
        folders: Vec<PathBuf>,
        /// Fewer days until the expiry count as a problem
        #[arg(long, value_name = "DAYS", default_value_t = 0)]
        min_days: u16,
    },
}

#[derive(clap::Args)]
struct IssueArguments {
    /// member:ID, node:NAME, cli:NAME or operator:NAME
    #[arg(value_name = "ROLE:NAME")]
    identity: String,
    /// Folder of the authority
    #[arg(long)]
    dir: PathBuf,
    /// IP address or DNS name at which a member is reached; repeat it for more
    #[arg(long, value_parser = address)]
    address: Vec<ServerName<'static>>,
    /// Folder for the three files [default: ROLE-NAME in the authority's folder]
    #[arg(long, value_name = "FOLDER")]
    out: Option<PathBuf>,
    /// Lifetime of a new certificate
    #[arg(long, default_value_t = 365, value_parser = clap::value_parser!(u16).range(1..=36_500))]
    days: u16,
    /// Renew a certificate that has fewer days left [default: two thirds of --days]
    #[arg(long, value_name = "DAYS")]
    renew_days: Option<u16>,
    /// Issue a new one in any case
    #[arg(long)]
    force: bool,
    /// Show what would change, and change nothing
    #[arg(long)]
    dry_run: bool,
}

/// Result of a command.
struct Report {
    text: String,
    document: Value,
    is_sound: bool,
}

fn main() -> ExitCode {
    let arguments = basalt_settings::arguments::<Arguments>();
    let is_json = arguments.output == "json";
    match run(arguments, SystemTime::now()) {
        Ok(None) => ExitCode::SUCCESS,
        Ok(Some(Report { text, document, is_sound })) => {
            println!("{}", if is_json { format!("{document:#}") } else { text });
            if is_sound { ExitCode::SUCCESS } else { UNSOUND.into() }
        }
        Err(error) => {
            eprintln!("basalt-certificates: {}", basalt_input::shorten(&format!("{error:#}")));
            ExitCode::FAILURE
        }
    }
}

fn run(arguments: Arguments, now: SystemTime) -> Result<Option<Report>> {
    ensure!(
        arguments.command.is_none() || (arguments.dir.is_none() && arguments.cluster.is_none()),
        "--dir and --cluster follow the command"
    );
    Ok(Some(match arguments.command {
        None => return development(&arguments).map(|()| None),
        Some(Command::Init { dir, cluster, dry_run }) => {
            let changed = Authority::init(&dir, &cluster, dry_run)?;
            let state = if changed { "created" } else { "unchanged" };
            Report {
                text: format!("authority of {cluster} in {} {state}{}", dir.display(), mark(dry_run)),
                document: json!({ "changed": changed, "ca": dir.join(folder::CA).to_string_lossy() }),
                is_sound: true,
            }
        }
        Some(Command::Issue(asked)) => issue(asked, now)?,
        Some(Command::Show { folders, min_days }) => show(&folders, min_days, now),
    }))
}

fn development(arguments: &Arguments) -> Result<()> {
    let (dir, cluster) =
        arguments.dir.as_ref().zip(arguments.cluster.as_ref()).context("give --dir and --cluster")?;
    let authority = CertificateAuthority::create_or_load(dir, cluster)?;
    // All processes of a development cluster are on loopback.
    let names = [SubjectName::Ip(IpAddr::V4(Ipv4Addr::LOCALHOST)), SubjectName::Dns("localhost".to_owned())];
    for text in &arguments.identities {
        authority.issue(&identity(cluster, text)?, &names)?;
    }
    Ok(())
}

fn issue(asked: IssueArguments, now: SystemTime) -> Result<Report> {
    let IssueArguments { identity: text, dir, address, out, days, renew_days, force, dry_run } = asked;
    let renew_days = renew_days.unwrap_or(days - days.div_ceil(3));
    ensure!(renew_days < days, "--renew-days must be less than --days, or each run would renew");
    let authority = Authority::load(&dir)?;
    let identity = identity(authority.cluster(), &text)?;
    if identity.role() == Role::Member {
        let is_id =
            identity.name().parse::<u64>().is_ok_and(|id| id > 0 && id.to_string() == identity.name());
        ensure!(is_id, "the name of a member is its id, as in member:1");
        ensure!(!address.is_empty(), "a member needs --address: the IP address or DNS name that others dial");
    }
    let out = out.unwrap_or_else(|| dir.join(format!("{}-{}", identity.role(), identity.name())));
    let order = Order { identity, addresses: address, days, renew_days };
    let reason = authority.due(&order, &out, now).or_else(|| force.then(|| "--force was given".to_owned()));
    if reason.is_some() && !dry_run {
        authority.issue(&order, &out, now)?;
    }
    // After a dry run the folder may be empty.
    let held = if dry_run { Held::read(&out).ok() } else { Some(Held::read(&out)?) };
    let mut document = folder::document(&out, held.as_ref(), now);
    (document["changed"], document["reason"]) = (json!(reason.is_some()), json!(reason));
    document["identity"] = json!(order.identity.to_string());
    let state = reason.map_or_else(|| "unchanged".to_owned(), |reason| format!("issued, because {reason}"));
    let text = format!("certificate of {} in {} {state}{}", order.identity, out.display(), mark(dry_run));
    Ok(Report { text, document, is_sound: true })
}

fn show(folders: &[PathBuf], min_days: u16, now: SystemTime) -> Report {
    let (mut lines, mut documents, mut is_sound) = (Vec::new(), Vec::new(), true);
    for path in folders {
        let held = Held::read(path);
        let problem = match &held {
            Ok(held) => held.problem(now, min_days),
            Err(error) => Some(error.to_string()),
        };
        let facts = held.as_ref().ok().map(|held| format!("{}, until {}", held.identity, held.not_after));
        let words: Vec<_> = facts.into_iter().chain(problem.clone()).collect();
        lines.push(format!("{}: {}", path.display(), words.join(": ")));
        let mut document = folder::document(path, held.as_ref().ok(), now);
        is_sound &= problem.is_none();
        document["problem"] = json!(problem);
        documents.push(document);
    }
    Report { text: lines.join("\n"), document: json!({ "certificates": documents }), is_sound }
}

fn mark(dry_run: bool) -> &'static str {
    if dry_run { " (dry run)" } else { "" }
}

fn identity(cluster: &str, text: &str) -> Result<Identity> {
    let (role, name) = text.split_once(':').context("an identity is ROLE:NAME, such as node:node-1")?;
    let known = Role::ALL.into_iter().find(|known| known.as_str() == role);
    let role = known.with_context(|| format!("unknown role {role}: write member, node, cli or operator"))?;
    Ok(Identity::new(cluster, role, name)?)
}

fn address(text: &str) -> Result<ServerName<'static>, &'static str> {
    let host = text.trim_matches(['[', ']']).to_owned();
    ServerName::try_from(host).map_err(|_| "write an IP address or a DNS name, without a port")
}

#[cfg(test)]
mod tests;
