//! Exchanges against a model of Kubernetes, in every order of its controllers and of a StatefulSet that
//! creates the claim again.

use std::collections::{BTreeMap, BTreeSet};

use super::*;

/// One claim's name, and the PersistentVolumes.
#[derive(Clone, Default)]
struct World {
    claim: Value,
    persistent: BTreeMap<String, Value>,
    /// Number of claims so far, which is the UID of the last.
    claims: u32,
    /// True while the StatefulSet may still create an empty claim.
    may_intrude: bool,
}

fn merge(object: &mut Value, patch: &Value) {
    match patch.as_object() {
        Some(fields) => fields.iter().for_each(|(name, value)| merge(&mut object[name], value)),
        None => *object = patch.clone(),
    }
}

fn exchange(volume: &str, run: u64) -> Exchange {
    let reference = json!({"namespace": "shop", "name": "db"});
    let persistent = json!({"metadata": {"name": volume}, "spec": {"claimRef": reference, POLICY: "Delete"}});
    Exchange { persistent, claim: json!({"metadata": reference, "spec": {"volumeName": volume}}), run }
}

impl World {
    /// Returns the world in which the claim is bound to `old`.
    fn new() -> Self {
        let (mut world, Exchange { mut persistent, claim, .. }) = (Self::default(), exchange("old", 0));
        world.create_claim(claim);
        merge(&mut persistent, &json!({"spec": {"claimRef": {"uid": 1}}, "status": {"phase": "Bound"}}));
        world.persistent.insert("old".to_owned(), persistent);
        Self { may_intrude: true, ..world }
    }

    fn create_claim(&mut self, claim: Value) {
        (self.claim, self.claims) = (claim, self.claims + 1);
        self.claim["metadata"]["uid"] = json!(self.claims);
    }

    fn observe(&self, exchange: &Exchange) -> Observed {
        let get = |name: &str| self.persistent.get(name).cloned().unwrap_or_default();
        let (bound, incoming) =
            (get(text(&self.claim["spec"]["volumeName"])), get(name_of(&exchange.persistent)));
        Observed { claim: self.claim.clone(), bound, incoming, users: Vec::new() }
    }

    fn patch(&mut self, name: &str, patch: &Value) {
        merge(self.persistent.get_mut(name).unwrap(), patch);
    }

    /// Returns the worlds after one action of Kubernetes. The provisioner must never find a volume to delete.
    fn successors(&self) -> Vec<Self> {
        let mut all = Vec::new();
        let mut add = |change: &dyn Fn(&mut Self)| {
            all.push(self.clone());
            change(all.last_mut().unwrap());
        };
        if self.claim["metadata"]["deletionTimestamp"].is_string() {
            add(&|world| world.claim = Value::Null);
        }
        if self.claim.is_null() && self.may_intrude {
            add(&|world| {
                world.create_claim(json!({"metadata": {"namespace": "shop", "name": "db"}, "spec": {}}));
                world.may_intrude = false;
            });
        }
        for (name, persistent) in &self.persistent {
            let is_released = persistent["status"]["phase"] == "Released";
            assert!(!(is_released && persistent["spec"][POLICY] == "Delete"), "{name} would be deleted");
            let (holder, uid) = (&persistent["spec"]["claimRef"]["uid"], &self.claim["metadata"]["uid"]);
            let phase = match holder {
                Value::Null => "Available",
                holder if holder == uid => "Bound",
                _ => "Released",
            };
            add(&|world| world.patch(name, &json!({"status": {"phase": phase}})));
            let wanted = &self.claim["spec"]["volumeName"];
            if holder.is_null() && !uid.is_null() && (wanted.is_null() || wanted == name) {
                add(&|world| world.patch(name, &json!({"spec": {"claimRef": {"uid": uid}}})));
            }
            // The name cannot change once it is set (`ValidatePersistentVolumeClaimUpdate` in Kubernetes).
            if phase == "Bound" && wanted.is_null() {
                add(&|world| world.claim["spec"]["volumeName"] = json!(name));
            }
        }
        all
    }

    /// Runs an exchange in every order, and returns the worlds in which it has ended.
    fn explore(self, exchange: &Exchange) -> Vec<Self> {
        let (mut open, mut seen, mut ends) = (vec![(self, false)], BTreeSet::new(), Vec::new());
        while let Some((mut world, has_ended)) = open.pop() {
            if !seen.insert(json!([world.claim, world.persistent, world.may_intrude, has_ended]).to_string())
            {
                continue;
            }
            assert!(world.claims < 9, "the exchange does not end");
            open.extend(world.successors().into_iter().map(|next| (next, has_ended)));
            if has_ended {
                ends.push(world);
                continue;
            }
            let step = exchange.next(&world.observe(exchange));
            match &step {
                Step::CreatePersistent(new) => {
                    _ = world.persistent.insert(name_of(new).to_owned(), new.clone())
                }
                Step::PatchPersistent(seen, patch) => world.patch(name_of(seen), patch),
                Step::CreateClaim => world.create_claim(exchange.claim.clone()),
                Step::DeleteClaim => world.claim["metadata"]["deletionTimestamp"] = json!("now"),
                Step::Wait(_) => {}
                Step::Refuse(why) => panic!("{why}"),
                Step::Done => world.patch(name_of(&exchange.persistent), &exchange.last_patch()),
            }
            open.push((world, step == Step::Done));
        }
        assert!(!ends.is_empty());
        ends
    }

    fn assert_has(&self, present: &str, kept: &str, run: u64) {
        assert!(is_live(&self.claim) && self.claim["spec"]["volumeName"] == present, "{}", self.claim);
        let (present, kept) = (&self.persistent[present], &self.persistent[kept]);
        assert!(present["spec"][POLICY] == "Delete" && Kept::of(present).is_none(), "{present}");
        let record = Kept::of(kept).unwrap();
        assert!(kept["spec"][POLICY] == "Retain" && record.reclaim_policy == "Delete" && record.run == run);
        assert_eq!(
            (key(&record.claim), text(&record.claim["spec"]["volumeName"])),
            ("shop/db".into(), name_of(kept))
        );
    }
}

#[test]
fn no_order_of_an_exchange_and_its_undo_loses_a_volume() {
    for world in World::new().explore(&exchange("new", 1)) {
        world.assert_has("new", "old", 1);
        for world in world.explore(&exchange("old", 2)) {
            world.assert_has("old", "new", 2);
        }
    }
}

#[test]
fn a_claim_that_a_pod_uses_is_not_deleted() {
    let (mut world, exchange) = (World::new(), exchange("new", 1));
    world.persistent.insert("new".to_owned(), exchange.persistent.clone());
    let seen = Observed { users: vec!["db-0".to_owned()], ..world.observe(&exchange) };
    assert!(matches!(exchange.next(&seen), Step::Refuse(why) if why.contains("db-0")));
}

#[test]
fn a_kept_volume_is_not_taken_from_another_claim() {
    let (mut world, exchange) = (World::new(), exchange("old", 1));
    world.patch("old", &json!({"spec": {"claimRef": {"name": "copy"}}}));
    assert!(
        matches!(exchange.next(&world.observe(&exchange)), Step::Refuse(why) if why.contains("another claim"))
    );
}

#[test]
fn the_stored_form_stays_readable() {
    let stored = r#"{"claim":{"metadata":{"name":"db"}},"reclaimPolicy":"Delete","returning":2,"run":1}"#;
    let kept = Kept::of(&json!({"metadata": {"annotations": {KEPT_ANNOTATION: stored}}})).unwrap();
    assert_eq!((kept.run, kept.returning), (1, Some(2)));
    assert_eq!(Kept::of(&kept.patch()), Some(kept));
}
