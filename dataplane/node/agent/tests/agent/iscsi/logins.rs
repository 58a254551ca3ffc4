//! Initiators that have a Secret, and nodes that are bound to their addresses.

use basalt_desired::{HostSecret, Login, LoginKey, Proof};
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
fn a_node_with_a_key_logs_in_only_by_chap() {
    let (cluster, name) = (&mut serve_alone(by_iscsi()), attached_iqn([1; 16]));
    let announce = |cluster: &mut Cluster, version, addresses| {
        let login = Login { version, proof: Proof::Chap, keys: vec![LoginKey([7; 16])], addresses };
        change(cluster, |volume| {
            volume.attached = attached(version, &[(1, false)]);
            volume.attached.logins.insert(volume.attached.hosts[0].nqn.clone(), login.clone());
        });
    };
    let log_in = |cluster: &mut Cluster, secret: &str| {
        let chap = Some(("5", Credential::new(&name, secret.as_bytes()).unwrap()));
        Session::log_in_with(cluster, 0, Settings { name: name.clone(), chap, ..Settings::default() })
    };
    announce(cluster, 1, None);
    assert_eq!(Session::log_in(cluster, 0, &name).err(), Some(AUTHENTICATION_FAILED));
    assert_eq!(log_in(cluster, "another secret").err(), Some(AUTHENTICATION_FAILED));
    let session = log_in(cluster, "bb34e1472c17f0ea24ae8868005ae895").unwrap();
    announce(cluster, 2, Some([portal(HOST).ip()].into()));
    session.write(cluster, 0, 7).unwrap();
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
