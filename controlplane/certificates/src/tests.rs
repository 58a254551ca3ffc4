//! The commands, on a clock of the test's own.

use std::fs;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};

use basalt_identity::{CertificateFiles, Credentials};

use super::*;
use crate::folder::DAY;

struct Bench(tempfile::TempDir);

impl Bench {
    /// Returns a folder with the authority `ca` of cluster `c`.
    fn new() -> Self {
        let bench = Self(tempfile::tempdir().unwrap());
        assert_eq!(bench.on(0, "init --dir @ca --cluster c").unwrap()["changed"], true);
        bench
    }

    fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    /// Runs a command on a day; `@` stands for the folder.
    fn on(&self, day: u32, line: &str) -> Result<Value, String> {
        let word = |word: &str| word.strip_prefix('@').map_or_else(|| word.into(), |name| self.path(name));
        let words = std::iter::once("basalt-certificates").chain(line.split(' ')).map(word);
        let arguments = Arguments::try_parse_from(words).map_err(|error| error.to_string())?;
        let report = run(arguments, SystemTime::UNIX_EPOCH + DAY * (20_000 + day));
        Ok(report.map_err(|error| format!("{error:#}"))?.map_or(Value::Null, |report| report.document))
    }

    fn mode(&self, name: &str) -> u32 {
        fs::metadata(self.path(name)).unwrap().mode() & 0o777
    }
}

#[test]
fn a_certificate_is_renewed_after_a_third_of_its_life_and_a_process_reloads_it() {
    let bench = Bench::new();
    let issue = |day, more: &str| bench.on(day, &format!("issue --dir @ca node:n{more}")).unwrap();
    assert_eq!(issue(0, " --dry-run")["changed"], true);
    assert!(!bench.path("ca/node-n").exists());
    let first = issue(0, "");
    assert_eq!((&first["daysLeft"], &first["notAfter"]), (&json!(365), &json!("2025-10-04T00:00:00Z")));
    let modes =
        ["ca", "ca/ca.key", "ca/node-n", "ca/node-n/tls.key", "ca/node-n/tls.crt"].map(|it| bench.mode(it));
    assert_eq!(modes, [0o700, 0o600, 0o700, 0o600, 0o644]);
    let [ca, certificate, key] =
        ["ca.crt", "tls.crt", "tls.key"].map(|name| bench.path("ca/node-n").join(name));
    let process = Credentials::load(&CertificateFiles { ca, certificate, key }).unwrap();
    assert_eq!(issue(122, "")["changed"], false);
    assert!(!process.reload_if_changed().unwrap());
    assert_eq!(issue(123, "")["daysLeft"], 365);
    assert!(process.reload_if_changed().unwrap());
    assert_eq!(issue(123, " --force")["changed"], true);
}

#[test]
fn another_address_identity_or_authority_or_a_damaged_key_calls_for_a_new_certificate() {
    let bench = Bench::new();
    let reason = |line: &str| bench.on(0, &format!("issue --out @m {line}")).unwrap()["reason"].to_string();
    reason("--dir @ca member:1 --address 192.0.2.1 --address a.example");
    assert_eq!(reason("--dir @ca member:1 --address a.example --address 192.0.2.1"), "null");
    assert!(reason("--dir @ca member:1 --address [fd00::1]").contains("lacked fd00::1"));
    assert!(reason("--dir @ca node:n").contains("member/1"));
    fs::copy(bench.path("ca/ca.key"), bench.path("m/tls.key")).unwrap();
    assert!(reason("--dir @ca node:n").contains("cannot be used"));
    bench.on(0, "init --dir @second --cluster c").unwrap();
    assert!(reason("--dir @second node:n").contains("another authority"));
}

#[test]
fn an_authority_is_never_replaced_or_made_by_accident() {
    let bench = Bench::new();
    let refusal = |line| bench.on(0, line).unwrap_err();
    let before = fs::read(bench.path("ca/ca.crt")).unwrap();
    assert_eq!(bench.on(0, "init --dir @ca --cluster c").unwrap()["changed"], false);
    assert!(refusal("init --dir @ca --cluster d").contains("authority of cluster c"));
    assert!(refusal("issue --dir @typo node:n").contains("restore") && !bench.path("typo").exists());
    bench.on(0, "init --dir @second --cluster c").unwrap();
    assert!(refusal("issue --dir @second --out @ca node:n").contains("holds another authority"));
    fs::rename(bench.path("second/ca.key"), bench.path("ca/ca.key")).unwrap();
    assert!(refusal("issue --dir @ca node:n").contains("does not belong"));
    assert!(refusal("init --dir @second --cluster c").contains("ca.key"));
    assert_eq!(fs::read(bench.path("ca/ca.crt")).unwrap(), before);
}

#[test]
fn bad_arguments_are_refused_with_the_remedy() {
    let bench = Bench::new();
    for (line, words) in [
        ("issue --dir @ca member:1", "--address"),
        ("issue --dir @ca member:one --address a", "its id"),
        ("issue --dir @ca member:1 --address 192.0.2.1:7440", "without a port"),
        ("issue --dir @ca root:a", "unknown role"),
        ("issue --dir @ca node:../a", "a-z"),
        ("issue --dir @ca node:a --days 10 --renew-days 10", "less than"),
        ("init --dir @other --cluster Upper", "a-z"),
        ("--dir @ca node:a", "--cluster"),
    ] {
        let said = bench.on(0, line).unwrap_err();
        assert!(said.contains(words), "{line}: {said}");
    }
}

#[test]
fn show_names_what_expires_or_is_missing() {
    let bench = Bench::new();
    bench.on(5, "issue --dir @ca --out @a cli:me --days 30").unwrap();
    let problem = |day, line| bench.on(day, line).unwrap()["certificates"][0]["problem"].to_string();
    assert_eq!(problem(5, "show @a --min-days 30"), "null");
    assert!(problem(6, "show @a --min-days 30").contains("29 days"));
    assert!(problem(36, "show @a").contains("expired") && problem(0, "show @a").contains("clock"));
    assert!(problem(5, "show @none").contains("cannot read"));
}

#[test]
fn the_group_of_a_members_folder_can_read_its_key() {
    let bench = Bench::new();
    fs::create_dir(bench.path("m")).unwrap();
    fs::set_permissions(bench.path("m"), fs::Permissions::from_mode(0o750)).unwrap();
    let is_root = std::os::unix::fs::chown(bench.path("m"), Some(0), Some(999)).is_ok();
    bench.on(0, "issue --dir @ca --out @m member:1 --address a").unwrap();
    assert_eq!(bench.mode("m/tls.key"), if is_root { 0o640 } else { 0o600 });
    assert_eq!(fs::metadata(bench.path("m/tls.key")).unwrap().gid() == 999, is_root);
}

#[test]
fn the_form_for_development_shares_its_authority_with_the_commands() {
    let bench = Bench::new();
    bench.on(0, "--dir @dev --cluster init member:1 node:n").unwrap();
    assert!(bench.path("dev/member-1.key").exists() && bench.path("dev/node-n.crt").exists());
    assert_eq!(bench.on(0, "issue --dir @dev cli:me").unwrap()["identity"], "basalt://init/cli/me");
}
