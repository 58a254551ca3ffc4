//! Token, Host and Origin.

use std::io::{self, Write as _};
use std::net::TcpStream;
use std::os::unix::fs::PermissionsExt as _;

use basalt_ui::web::Token;

use crate::site::{Site, volume};

#[test]
fn nothing_is_served_without_the_token() {
    let site = Site::start(None);
    site.load([volume(1, "data")]);
    assert!(site.address.ip().is_loopback());
    let token = &site.token;
    let other = Token::random();
    for path in [
        "",
        "volumes",
        "style.css",
        "basalt-support.tar.gz?done=1",
        &token[1..],
        &format!("{token}0/"),
        &format!("{}/", other.as_str()),
    ] {
        let answer = site.send("GET", &format!("/{path}"), &[], "");
        assert!(!answer.has(403, &["token"]).body.contains(token), "{path}");
    }
    assert_eq!(site.send("GET", &format!("/{token}"), &[], "").header("location"), format!("/{token}/"));
    assert!(!site.get("volumes").has(200, &["data"]).body.contains(token));
}

#[test]
fn only_names_of_loopback_pass_as_the_host() {
    let site = Site::start(None);
    let status = |host: &str| site.send("GET", &format!("/{}/", site.token), &[("Host", host)], "").status;
    for host in ["localhost:8000", "127.0.0.1"] {
        assert_eq!(status(host), 200, "{host}");
    }
    for host in ["site.invalid", "localhost.site.invalid:80", "localhost:1@a.invalid"] {
        assert_eq!(status(host), 403, "{host}");
    }
    // reqwest cannot leave the header out.
    let mut stream = TcpStream::connect(site.address).unwrap();
    write!(stream, "GET /{}/ HTTP/1.0\r\n\r\n", site.token).unwrap();
    assert_eq!(io::read_to_string(stream).unwrap().split(' ').nth(1), Some("403"));
}

#[test]
fn a_form_must_come_from_the_page_itself() {
    let site = Site::start(None);
    site.load([]);
    let path = format!("/{}/action?do=drain&on=n1", site.token);
    site.send("POST", &path, &[], "scope=node").has(403, &["Origin"]);
    for origin in ["null", "http://site.invalid", "http://127.0.0.1:1", &format!("https://{}", site.address)]
    {
        for method in ["POST", "GET", "OPTIONS"] {
            site.send(method, &path, &[("Origin", origin)], "").has(403, &["Origin"]);
        }
    }
    site.send("POST", &path.replace("action", "command"), &[], "scope=node").has(403, &["Origin"]);
    // A link and a preview only show the form.
    site.get("action?do=drain&on=n1&scope=node").has(200, &["<form"]);
    assert_eq!(site.preview("drain", "n1", "scope=node"), "kubectl basalt drain n1");
    assert!(site.commands.lock().unwrap().is_empty());
    site.act("drain", "n1", "scope=node").has(303, &[]);
    assert_eq!(*site.commands.lock().unwrap(), [["drain", "n1"]]);
    site.act("drain", "n1", &"a".repeat(9000)).has(400, &["too long"]);
}

#[test]
fn typed_text_stays_one_argument() {
    let site = Site::start(None);
    site.load([]);
    let form = "scope=pool/refused'+--cancel+$(id)";
    assert_eq!(
        site.preview("drain", "n1", form),
        r"kubectl basalt drain n1 '--pool=refused'\'' --cancel $(id)'"
    );
    site.act("drain", "n1", form).has(422, &["&lt;no&gt;", "<form"]);
    assert_eq!(*site.commands.lock().unwrap(), [["drain", "n1", "--pool=refused' --cancel $(id)"]]);
}

#[test]
fn every_answer_has_the_policy_and_no_page_needs_the_network() {
    let site = Site::start(None);
    site.load([volume(1, "data")]);
    let pages =
        ["", "nodes", "node?name=n1", "volumes", "volume?name=data", "nothing", "style.css", "page.js"];
    for answer in pages.map(|page| site.get(page)).into_iter().chain([site.send(
        "GET",
        "/",
        &[("Host", "site.invalid")],
        "",
    )]) {
        let policy = answer.header("content-security-policy");
        assert!(policy.starts_with("default-src 'none'") && !policy.contains("unsafe"), "{policy}");
        assert!(policy.contains("frame-ancestors 'none'") && answer.header("cache-control") == "no-store");
        assert!(
            !["://", "style=", "@import"].iter().any(|text| answer.body.contains(text)),
            "{}",
            answer.body
        );
    }
}

#[test]
fn a_token_file_is_private_and_keeps_its_token() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("token");
    assert_eq!(Token::of_file(&path).unwrap().as_str(), Token::of_file(&path).unwrap().as_str());
    assert_eq!(path.metadata().unwrap().permissions().mode() & 0o077, 0);
    for weak in ["", "secret", &"a/".repeat(20)] {
        std::fs::write(&path, weak).unwrap();
        assert!(Token::of_file(&path).is_err(), "{weak}");
    }
}
