//! The installer's part in following machines: its memory between passes, and the requests for addresses,
//! disks and members.

use std::time::{Duration, Instant};

use basalt_crds::{ADDRESS_ANNOTATION, StorageNode, pages};
use basalt_install::{
    Action, Candidate, LocalVolume, MachinesView, Memory, NodeAction, Observed, Plan, Timers, digest, plan,
};
use basalt_model::{MemberId, Mutation, Node, ProblemReason, Reason, claimed_pool_name};
use basalt_plan::{Event, EventKind};
use k8s_openapi::api::core::v1::PersistentVolume;
use kube::Resource as _;
use kube::api::{ListParams, Patch, PatchParams};
use serde_json::json;

use super::{Connection, InstallError, Objects};

/// Longest gap between two passes over which timers go on. Nobody has watched their conditions meanwhile.
const GAP_MAX: Duration = Duration::from_secs(60);
/// Time for which a list of PersistentVolumes may hold a claim back.
const VOLUMES_AGE_MAX: Duration = Duration::from_secs(60);

/// Planner with the state that plans hand on to each other.
#[derive(Default)]
pub(super) struct Planner {
    timers: Option<(Instant, Timers)>,
    local_volumes: Option<(Instant, Vec<LocalVolume>)>,
}

impl Planner {
    /// Plans a pass. PersistentVolumes are listed only if a disk would be claimed, and then always anew.
    pub(super) async fn plan(
        &mut self,
        objects: &Objects,
        observed: &mut Observed,
    ) -> Result<Plan, InstallError> {
        observed.memory = Memory {
            timers: recent(self.timers.as_ref(), GAP_MAX),
            local_volumes: recent(self.local_volumes.as_ref(), VOLUMES_AGE_MAX),
        };
        let mut planned = plan(observed);
        if planned.actions.iter().any(|action| matches!(action, Action::Node(NodeAction::ClaimDisk { .. }))) {
            observed.memory.local_volumes = local_volumes(objects).await?;
            self.local_volumes = Some((Instant::now(), observed.memory.local_volumes.clone()));
            planned = plan(observed);
        }
        self.timers = Some((Instant::now(), planned.timers.clone()));
        Ok(planned)
    }
}

fn recent<T: Clone + Default>(value: Option<&(Instant, T)>, age_max: Duration) -> T {
    value.filter(|(made, _)| made.elapsed() < age_max).map(|(_, value)| value.clone()).unwrap_or_default()
}

async fn local_volumes(objects: &Objects) -> Result<Vec<LocalVolume>, InstallError> {
    let api = objects.global::<PersistentVolume>();
    Ok(pages::select(api, ListParams::default(), |volume| LocalVolume::of(&volume)).await?)
}

/// Returns the control plane's knowledge of machines.
pub(super) fn view(highest_member: MemberId, nodes: &[Node]) -> MachinesView {
    let disks = |node: &Node| {
        let candidates = node.observed.vacant_disks.iter().filter_map(|(path, disk)| {
            Some(Candidate {
                path: path.to_string(),
                pool: claimed_pool_name(&digest(path.as_str())),
                size: node.observed.blank_disks.get(path)?.0,
                model: disk.model.clone(),
                paths: disk.paths.iter().cloned().chain([path.to_string()]).collect(),
            })
        });
        (node.name.to_string(), candidates.collect())
    };
    let refused_claims = |node: &Node| {
        let refused = node.observed.pools.iter().filter(|(name, pool)| {
            let disks = node.spec.pools.get(*name).into_iter().flat_map(|pool| &pool.disks);
            let disks = disks.map(|disk| disk.as_str());
            pool.id.is_none()
                && pool.problem.as_ref().is_some_and(|it| is_refused_claim(name.as_str(), disks, &it.reason))
        });
        (node.name.to_string(), refused.map(|(name, _)| name.to_string()).collect())
    };
    let live = || nodes.iter().filter(|node| node.liveness.is_live());
    MachinesView {
        highest_member: highest_member.get().try_into().unwrap_or(i64::MAX),
        abandoned: nodes.iter().filter(|node| node.abandoned).map(|node| node.name.to_string()).collect(),
        disks: live().map(disks).collect(),
        refused_claims: live().map(refused_claims).collect(),
    }
}

/// Returns true if a pool that does not exist has the disk that the rule chose, and that disk has found a
/// user since. A person may have named another disk in its place.
fn is_refused_claim<'a>(
    pool: &str,
    mut disks: impl Iterator<Item = &'a str>,
    reason: &ProblemReason,
) -> bool {
    reason.is_among(&[
        Reason::DiskInUse,
        Reason::DiskHoldsForeignData,
        Reason::DiskOfAnotherPool,
        Reason::DiskOfAnotherCluster,
    ]) && disks.any(|path| claimed_pool_name(&digest(path)) == pool)
}

/// Carries an action out, and returns the event that tells of it.
pub(super) async fn act(
    objects: &Objects,
    connection: &Connection,
    action: NodeAction,
) -> Result<Event, InstallError> {
    let storage_nodes = objects.global::<StorageNode>();
    let manifest = |name: &str| json!({"apiVersion": StorageNode::api_version(&()), "kind": StorageNode::kind(&()), "metadata": {"name": name}, "spec": {}});
    let member = |id: i64| MemberId::new(id.unsigned_abs()).ok_or(InstallError::MemberId);
    let (kind, reason, note) = match action {
        NodeAction::RecordAddress { node, address } => {
            let patch = json!({"metadata": {"annotations": {ADDRESS_ANNOTATION: address}}});
            storage_nodes.patch(&node, &PatchParams::default(), &Patch::Merge(patch)).await?;
            (EventKind::Normal, "AddressChosen", format!("StorageNode {node} takes the address {address}"))
        }
        // The manifest has no field, so it changes nothing in an object that somebody has just created.
        NodeAction::Create(node) => {
            storage_nodes
                .patch(&node, &PatchParams::apply("basalt-claims"), &Patch::Apply(manifest(&node)))
                .await?;
            (
                EventKind::Normal,
                "StorageNodeCreated",
                format!("created StorageNode {node} for spec.nodes.claimDisks"),
            )
        }
        NodeAction::SetCores { node, version, cores } => {
            let patch = json!({"metadata": {"resourceVersion": version}, "spec": {"cores": cores}});
            storage_nodes.patch(&node, &PatchParams::default(), &Patch::Merge(patch)).await?;
            (EventKind::Normal, "CoresChosen", format!("StorageNode {node} gets {cores} reactors"))
        }
        // Each pool has a field manager of its own, which owns no other entry of the list and so removes
        // none.
        NodeAction::ClaimDisk { node, version, pool } => {
            let [name, disk] =
                [&pool["name"], &pool["disks"][0]].map(|text| text.as_str().unwrap_or_default());
            let mut manifest = manifest(&node);
            (manifest["metadata"]["resourceVersion"], manifest["spec"]["pools"]) =
                (json!(version), json!([pool]));
            storage_nodes
                .patch(&node, &PatchParams::apply(&format!("basalt-{name}")), &Patch::Apply(manifest))
                .await?;
            (EventKind::Normal, "DiskClaimed", format!("claimed {disk} of {node} as pool {name}"))
        }
        NodeAction::WithdrawClaim { node, version, pool, index } => {
            storage_nodes
                .patch(&node, &PatchParams::default(), &pool_removal(version.as_deref(), index))
                .await?;
            (
                EventKind::Warning,
                "ClaimWithdrawn",
                format!("withdrew pool {pool} of {node}, whose disk is in use"),
            )
        }
        NodeAction::ReplaceMember { old, new, peer_address, api_address } => {
            let note = format!("member {old} is lost; member {new} at {api_address} replaces it");
            let change =
                Mutation::ReplaceMember { old: member(old)?, new: member(new)?, peer_address, api_address };
            connection.client()?.change_once(&change).await?;
            (EventKind::Warning, "ReplacingMember", note)
        }
        NodeAction::RemoveMember(id) => {
            connection.client()?.change_once(&Mutation::RemoveMember { id: member(id)? }).await?;
            (
                EventKind::Warning,
                "SuccessorLost",
                format!("member {id} was lost before it had caught up, and is removed"),
            )
        }
    };
    tracing::info!(reason, "{note}");
    Ok(Event { kind, reason: reason.to_owned(), note })
}

/// Returns a patch that removes one pool, whoever manages its fields. It conflicts with any other version.
fn pool_removal(version: Option<&str>, index: usize) -> Patch<()> {
    let steps = json!([
        {"op": "replace", "path": "/metadata/resourceVersion", "value": version},
        {"op": "remove", "path": format!("/spec/pools/{index}")},
    ]);
    Patch::Json(serde_json::from_value(steps).unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use basalt_kube::Fixture;
    use kube::ResourceExt as _;
    use kube::config::{KubeConfigOptions, Kubeconfig};

    use super::*;

    #[test]
    fn a_claim_is_refused_if_the_disk_of_the_rule_has_found_a_user() {
        let pool = claimed_pool_name(&digest("/one"));
        let is_refused = |disk, reason: &str| is_refused_claim(&pool, [disk].into_iter(), &reason.into());
        assert!(is_refused("/one", "DiskInUse") && is_refused("/one", "DiskHoldsForeignData"));
        assert!(!is_refused("/one", "DiskMissing") && !is_refused("/named-by-a-person", "DiskInUse"));
    }

    #[tokio::test]
    async fn a_real_apiserver_adds_claimed_pools_to_those_of_people() {
        basalt_identity::install_provider();
        let dir = tempfile::tempdir().unwrap();
        let fixture = Fixture::start(dir.path()).unwrap();
        let definition =
            concat!(env!("CARGO_MANIFEST_DIR"), "/../../crds/yaml/basalt.storage_storagenodes.yaml");
        assert!(fixture.kubectl().args(["create", "-f", definition]).output().unwrap().status.success());
        let file = Kubeconfig::read_from(fixture.kubeconfig()).unwrap();
        let config = kube::Config::from_custom_kubeconfig(file, &KubeConfigOptions::default()).await.unwrap();
        let objects = Objects::new(config.try_into().unwrap(), "default");
        let connection = Connection::new(tokio::sync::watch::channel(None).0).unwrap();
        let create = async || act(&objects, &connection, NodeAction::Create("a".to_owned())).await;
        let limit = Duration::from_secs(30);
        basalt_wait::until_async("the kind is served", limit, tokio::time::sleep, create).await.unwrap();

        let api = objects.global::<StorageNode>();
        let own = Patch::Merge(json!({"spec": {"pools": [{"name": "own", "disks": ["/own"]}]}}));
        let first = api.patch("a", &PatchParams::default(), &own).await.unwrap();
        let claim = async |seen: &StorageNode, path: &str| {
            let pool = json!({"name": claimed_pool_name(&digest(path)), "disks": [path]});
            let action =
                NodeAction::ClaimDisk { node: "a".to_owned(), version: seen.resource_version(), pool };
            act(&objects, &connection, action).await
        };
        claim(&first, "/one").await.unwrap();
        assert!(matches!(claim(&first, "/two").await, Err(InstallError::Refused { code: 409, .. })));
        claim(&api.get("a").await.unwrap(), "/two").await.unwrap();
        create().await.unwrap();
        let pools = api.get("a").await.unwrap().spec.pools;
        assert_eq!(Vec::from_iter(pools.iter().map(|pool| &pool.disks[0])), ["/own", "/one", "/two"]);

        let withdraw = async |seen: &StorageNode| {
            let (node, version, pool) = ("a".to_owned(), seen.resource_version(), pools[1].name.clone());
            act(&objects, &connection, NodeAction::WithdrawClaim { node, version, pool, index: 1 }).await
        };
        assert!(matches!(withdraw(&first).await, Err(InstallError::Refused { code: 409, .. })));
        withdraw(&api.get("a").await.unwrap()).await.unwrap();
        let left = api.get("a").await.unwrap().spec.pools;
        assert_eq!(Vec::from_iter(left.iter().map(|pool| &pool.disks[0])), ["/own", "/two"]);
        assert!(local_volumes(&objects).await.unwrap().is_empty());

        assert!(!basalt_install::states_cores(&first));
        let verbs = ["apply", "apply --server-side", "create --save-config"];
        for (index, (verb, spec)) in verbs.iter().flat_map(|it| [(it, ""), (it, "cores: 1")]).enumerate() {
            let (node, file) = (format!("n{index}"), dir.path().join("node.yaml"));
            let head = "apiVersion: basalt.storage/v1alpha1\nkind: StorageNode";
            std::fs::write(&file, format!("{head}\nmetadata: {{name: {node}}}\nspec: {{{spec}}}")).unwrap();
            let made = fixture.kubectl().args(verb.split(' ')).arg("-f").arg(file).output().unwrap();
            assert!(made.status.success(), "{made:?}");
            let object = api.get(&node).await.unwrap();
            assert_eq!(basalt_install::states_cores(&object), !spec.is_empty(), "{verb}");
            let action = NodeAction::SetCores { node, version: object.resource_version(), cores: 4 };
            act(&objects, &connection, action).await.unwrap();
            assert_eq!(api.get(&object.name_any()).await.unwrap().spec.cores.count(), Some(4));
        }
    }
}
