//! Tests of the session with the control plane.

use super::*;

#[tokio::test]
async fn a_member_that_is_not_there_is_told_by_its_cause() {
    // A port that was free a moment ago.
    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let endpoint = listener.local_addr().unwrap().to_string();
    drop(listener);
    let identity = basalt_identity::Identity::new("c", basalt_identity::Role::Node, "n").unwrap();
    let dialled = Endpoint::from_shared(format!("http://{endpoint}")).unwrap();
    let connector = Connector::new(Security::Plaintext(identity));
    let source = dialled.connect_with_connector(connector).await.unwrap_err();
    let said = SessionEnd::Dial { endpoint: endpoint.clone(), source }.to_string();
    assert!(said.contains("refused") && !said.contains("transport error"), "{said}");
}

#[test]
fn a_silent_leader_is_left_sooner_while_hosts_wait() {
    let millis = |heartbeat_interval_ms, session_timeout_ms| {
        let welcome = Welcome { heartbeat_interval_ms, session_timeout_ms, ..Welcome::default() };
        [false, true].map(|urgent| silence_timeout(&welcome, urgent).as_millis())
    };
    assert_eq!(millis(1000, 5000), [5000, 2500]);
    assert_eq!(millis(100, 5000), [5000, 2000]);
    assert_eq!(millis(100, 1000), [1000, 1000]);
}

#[test]
fn refusals_are_words() {
    let refused = |reason| SessionEnd::Refused { message: "so it is".into(), remedy: remedy(reason) };
    let said = refused(RefusalReason::RevisionAhead).to_string();
    assert!(said.starts_with("the control plane refused this daemon: so it is;"), "{said}");
    let said = refused(RefusalReason::DuplicateIdentity).to_string();
    assert_eq!(said, "the control plane refused this daemon: so it is");
    let status = tonic::Status::unavailable("the member stops");
    assert_eq!(status_words(&status), "the member stops");
}
