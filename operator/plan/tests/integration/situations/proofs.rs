//! Secrets of hosts and logins of nodes.

use basalt_crds::login::{Authentication, SealedLogin};
use basalt_model::{Attachments, HostSecret, Login, LoginKey, Proof};

use super::attachments::attach;
use super::*;

const HOST: &str = "nqn.2026-01.example:a";

fn stored(world: &World) -> &Attachments {
    &world.control.state.volumes().values().next().unwrap().attachments
}

/// Lists Secrets in the object. Each has a host, or cannot be read.
fn list(world: &mut World, secrets: &[(&str, Option<&str>)]) {
    let read = |host: &str| HostSecret {
        host: host.into(),
        version: format!("uid/{host}"),
        files: [("dhchap".into(), "text".into())].into(),
    };
    let entry =
        |(name, host): &(&str, Option<&str>)| ((*name).into(), host.map(read).ok_or("it is missing".into()));
    world.control.proofs.secrets = secrets.iter().map(entry).collect();
    world.change_volume("v", |spec| {
        spec.host_secrets = secrets.iter().map(|(name, _)| (*name).into()).collect()
    });
    world.come_to_rest();
}

#[test]
fn a_host_keeps_its_secret_until_the_object_stops_listing_it() {
    let mut world = online();
    let state = |world: &World| {
        let (_, reason, message) = condition(&volume(world).conditions, "HostSecretsReady");
        (Vec::from_iter(stored(world).secrets.keys().cloned()).join(" "), format!("{reason}: {message}"))
    };
    list(&mut world, &[("b", Some("1"))]);
    assert_eq!(
        state(&world),
        ("b".into(), "InEffect: Secrets in effect, with their resourceVersion: b 1".into())
    );
    assert_eq!(condition(&volume(&world).conditions, "AccessRestricted").1, "NamedHosts");
    list(&mut world, &[("a", Some("1")), ("b", Some("1"))]);
    assert!(
        matches!(state(&world), (has, said) if has == "b" && said.contains("Secret b is for the same host"))
    );
    list(&mut world, &[("b", None), ("c", Some("2"))]);
    assert!(
        matches!(state(&world), (has, said) if has == "b c" && said.ends_with("keeps its earlier secrets"))
    );
    list(&mut world, &[]);
    assert!(stored(&world).secrets.is_empty());
}

#[test]
fn nobody_gets_in_between_an_attach_and_the_nodes_login() {
    let mut world = online();
    let state = |world: &mut World| {
        world.come_to_rest();
        let entry = &volume(world).attachments[0];
        (entry.authentication, entry.login)
    };
    world.control.proofs.sealing_key = Some("key".into());
    attach(&mut world, "a");
    world.change_volume("v", |spec| spec.logins = [("a".into(), SealedLogin::default())].into());
    assert_eq!(state(&mut world), (Authentication::Pending, None));

    let login = Login { version: 2, proof: Proof::DhChap, keys: vec![LoginKey([1; 16])], addresses: None };
    world.control.proofs.logins.insert(HOST.into(), login);
    world.reconcile_volume("v", Crash::Never);
    assert_eq!(volume(&world).attachments[0].login, None, "the target has not confirmed it");
    let confirmed = (Authentication::DhChap, Some(2));
    assert_eq!(state(&mut world), confirmed);

    // Kubernetes is restored from a backup. Then the operator loses its key, and the object its entry.
    world.control.proofs.logins.values_mut().for_each(|login| login.version = 1);
    assert_eq!(state(&mut world), confirmed);
    world.control.proofs.logins.clear();
    assert_eq!(state(&mut world), confirmed);
    world.change_volume("v", |spec| spec.logins.clear());
    assert_eq!(state(&mut world), confirmed);
}

#[test]
fn a_login_that_cannot_be_opened_does_not_lock_a_mounted_node_out() {
    let mut world = online();
    attach(&mut world, "a");
    world.come_to_rest();
    world.control.proofs.sealing_key = Some("key".into());
    world.change_volume("v", |spec| spec.logins = [("a".into(), SealedLogin::default())].into());
    world.come_to_rest();
    assert_eq!(volume(&world).attachments[0].authentication, Authentication::None);
}
