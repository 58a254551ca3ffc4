//! The client against a scripted server on loopback.

use std::fs;
use std::path::Path;

use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::TcpListener;

use super::*;

fn config(dir: &Path, address: &str, ca: Option<&Path>) -> VaultConfig {
    let token_file = dir.join("token");
    fs::write(&token_file, "\u{feff}secret\r\n").unwrap();
    VaultConfig {
        address: address.to_owned(),
        mount: "transit".to_owned(),
        token_file,
        ca: ca.map(Path::to_owned),
    }
}

/// Reads a key from a server that gives these statuses and bodies in turn.
async fn read_key(answers: &[(u16, &str)]) -> Result<Option<Value>, String> {
    ask("GET /prefix/v1/transit/keys/a ", answers, async |vault| {
        vault.send(Method::GET, "keys/a", None).await
    })
    .await
}

async fn ask<T>(
    request: &str,
    answers: &[(u16, &str)],
    call: impl AsyncFnOnce(&Vault) -> Result<T, KeyError>,
) -> Result<T, String> {
    let (dir, listener) = (tempfile::tempdir().unwrap(), TcpListener::bind("127.0.0.1:0").await.unwrap());
    let address = format!("http://{}/prefix/", listener.local_addr().unwrap());
    let vault = Vault::new(config(dir.path(), &address, None)).unwrap();
    let serve = async {
        for (status, body) in answers {
            let (mut stream, mut head) = (BufReader::new(listener.accept().await.unwrap().0), String::new());
            while stream.read_line(&mut head).await.unwrap() > 2 {}
            assert!(head.starts_with(request), "{head}");
            assert!(head.contains("x-vault-token: secret\r\n"), "{head}");
            let answer = format!("HTTP/1.0 {status} X\r\nLocation: /other\r\n\r\n{body}");
            stream.write_all(answer.as_bytes()).await.unwrap();
        }
        listener.accept().await
    };
    tokio::select! {
        answer = call(&vault) => answer.map_err(|error| error.to_string()),
        _ = serve => panic!("one request too many"),
    }
}

#[tokio::test]
async fn only_a_busy_server_is_asked_again() {
    assert_eq!(read_key(&[(429, ""), (200, r#"{"data":1}"#)]).await, Ok(Some(json!(1))));
    assert_eq!(read_key(&[(404, r#"{"errors":[]}"#)]).await, Ok(None));
    assert!(read_key(&[(307, "")]).await.unwrap_err().contains("307"));
}

#[tokio::test]
async fn answers_and_errors_are_bounded() {
    let error = read_key(&[(200, &" ".repeat(ANSWER_BYTES_MAX + 1))]).await.unwrap_err();
    assert!(error.contains("longer than 1 MiB"), "{error}");
    let error = read_key(&[(403, &json!({"errors": ["x".repeat(9_000)]}).to_string())]).await.unwrap_err();
    assert!(error.contains("403") && error.len() < 200, "{error}");
}

#[test]
fn a_new_authority_is_adopted_and_a_damaged_one_is_not() {
    let dir = tempfile::tempdir().unwrap();
    let ca = dir.path().join("ca");
    let open = |ca: &Path| Vault::new(config(dir.path(), "https://vault.invalid", Some(ca)));
    let [old, new] = ["old", "new"].map(|name| basalt_identity::Signer::generate(name).unwrap().certificate);
    fs::write(&ca, old).unwrap();
    let vault = open(&ca).unwrap();
    for text in [new.as_str(), "damaged"] {
        fs::write(&ca, text).unwrap();
        vault.client();
        assert_eq!(vault.connections.lock().unwrap().ca.as_ref(), Some(&new));
    }
    assert!(open(&ca).err().unwrap().to_string().contains("no certificate"));
    assert!(open(Path::new("/dev/zero")).err().unwrap().to_string().contains("longer than 4 MiB"));
}

#[tokio::test]
async fn the_token_is_renewed_well_before_it_expires() {
    let renew = async |answer| ask("POST /prefix/v1/auth/token/renew-self ", &[answer], Vault::renew).await;
    assert_eq!(renew((200, r#"{"auth":{"lease_duration":30}}"#)).await, Ok(Duration::from_secs(10)));
    assert_eq!(renew((200, r#"{"auth":{"lease_duration":3600}}"#)).await, Ok(RENEWAL_PAUSE_MAX));
    assert!(
        renew((400, r#"{"errors":["lease is not renewable"]}"#)).await.unwrap_err().contains("not renewable")
    );
}

#[test]
fn an_absent_authority_stops_nothing_and_is_adopted_later() {
    let dir = tempfile::tempdir().unwrap();
    let ca = dir.path().join("ca");
    let vault = Vault::new(config(dir.path(), "https://vault.invalid", Some(&ca))).unwrap();
    fs::write(&ca, basalt_identity::Signer::generate("late").unwrap().certificate).unwrap();
    vault.client();
    assert!(vault.connections.lock().unwrap().ca.is_some());
}
