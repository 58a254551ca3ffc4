//! Initiators that have a Secret, and nodes that are bound to their addresses.

use basalt_desired::{HostSecret, Login};
use basalt_iscsi::Credential;

use super::*;

const AUTHENTICATION_FAILED: u16 = 0x0201;

#[test]
fn a_secret_admits_one_initiator_and_ends_its_sessions_when_it_changes() {
    let cluster = &mut serve_alone(by_iscsi());
    let other = "iqn.2026-01.example:other";
    let give = |cluster: &mut Cluster, password: &str| {
        let files = [("initiator".into(), other.into()), ("chap".into(), format!("user\n{password}"))].into();
        let secret = HostSecret { host: other.into(), version: password.into(), files };
        change(cluster, |volume| volume.attached.secrets = [("db".into(), secret)].into());
    };
    let log_in = |cluster: &mut Cluster, password: &str| {
        let chap = Some(("5", Credential::new("user", password.as_bytes()).unwrap()));
        Session::log_in_with(cluster, 0, Settings { name: other.into(), chap, ..Settings::default() })
    };
    let listed = Session::log_in(cluster, 0, NAME).unwrap();
    give(cluster, "first password");
    assert_eq!(Session::log_in(cluster, 0, other).err(), Some(AUTHENTICATION_FAILED));
    let session = log_in(cluster, "first password").unwrap();
    session.write(cluster, 0, 7).unwrap();
    give(cluster, "second password");
    assert_eq!((session.read(cluster, 0), listed.read(cluster, 0)), (Err(Failure::SessionEnded), Ok(7)));
    assert_eq!(log_in(cluster, "first password").err(), Some(AUTHENTICATION_FAILED));
    change(cluster, |volume| volume.attached.secrets.clear());
    assert_eq!(log_in(cluster, "second password").err(), Some(FORBIDDEN));
}

#[test]
fn a_node_logs_in_only_from_its_addresses() {
    let cluster = &mut serve_alone(by_iscsi());
    for (address, refusal) in [(portal(1).ip(), Some(TRY_AGAIN)), (portal(HOST).ip(), None)] {
        change(cluster, |volume| {
            volume.attached = attached(1, &[(1, false)]);
            let login = Login { addresses: Some([address].into()), ..Login::closed() };
            volume.attached.logins.insert(volume.attached.hosts[0].nqn.clone(), login);
        });
        assert_eq!(Session::log_in(cluster, 0, &attached_iqn([1; 16])).err(), refusal);
    }
    let session = Session::log_in(cluster, 0, &attached_iqn([1; 16])).unwrap();
    change(cluster, |volume| volume.attached.logins.values_mut().for_each(|login| *login = Login::closed()));
    assert_eq!(session.read(cluster, 0), Err(Failure::SessionEnded));
}
