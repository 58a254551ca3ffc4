//! Access table: which role may call which method. Every other method is denied.

use crate::Role;

/// Line of the table: a method as gRPC names it, and the roles that may call it.
#[derive(Debug, Clone, Copy)]
pub struct Rule {
    /// `/package.Service/Method`.
    pub method: &'static str,
    /// Roles of the callers. A member calls API methods only on behalf of one of these.
    pub roles: &'static [Role],
}

const PEOPLE_AND_OPERATOR: &[Role] = &[Role::Operator, Role::Cli];
const CLI: &[Role] = &[Role::Cli];
const EVERYONE: &[Role] = &Role::ALL;

const fn rule(method: &'static str, roles: &'static [Role]) -> Rule {
    Rule { method, roles }
}

/// The table. A test of `basalt-server` compares it with the methods that exist.
pub const RULES: &[Rule] = &[
    rule("/basalt.api.v1.ControlPlane/PutNode", PEOPLE_AND_OPERATOR),
    rule("/basalt.api.v1.ControlPlane/GetNode", PEOPLE_AND_OPERATOR),
    rule("/basalt.api.v1.ControlPlane/ListNodes", PEOPLE_AND_OPERATOR),
    rule("/basalt.api.v1.ControlPlane/DeleteNode", PEOPLE_AND_OPERATOR),
    rule("/basalt.api.v1.ControlPlane/UnbindNode", CLI),
    rule("/basalt.api.v1.ControlPlane/RenameNode", CLI),
    rule("/basalt.api.v1.ControlPlane/AbandonNode", CLI),
    rule("/basalt.api.v1.ControlPlane/AbandonPool", CLI),
    rule("/basalt.api.v1.ControlPlane/CreateVolume", PEOPLE_AND_OPERATOR),
    rule("/basalt.api.v1.ControlPlane/UpdateVolume", PEOPLE_AND_OPERATOR),
    rule("/basalt.api.v1.ControlPlane/SetAttachments", PEOPLE_AND_OPERATOR),
    rule("/basalt.api.v1.ControlPlane/SetClaimRecord", PEOPLE_AND_OPERATOR),
    rule("/basalt.api.v1.ControlPlane/RevertVolume", PEOPLE_AND_OPERATOR),
    rule("/basalt.api.v1.ControlPlane/GetVolume", PEOPLE_AND_OPERATOR),
    rule("/basalt.api.v1.ControlPlane/ListVolumes", PEOPLE_AND_OPERATOR),
    rule("/basalt.api.v1.ControlPlane/DeleteVolume", PEOPLE_AND_OPERATOR),
    rule("/basalt.api.v1.ControlPlane/ReleaseVolume", PEOPLE_AND_OPERATOR),
    rule("/basalt.api.v1.ControlPlane/MoveTarget", PEOPLE_AND_OPERATOR),
    rule("/basalt.api.v1.ControlPlane/ScrubVolume", PEOPLE_AND_OPERATOR),
    rule("/basalt.api.v1.ControlPlane/AcceptLoss", CLI),
    rule("/basalt.api.v1.ControlPlane/SetCordon", PEOPLE_AND_OPERATOR),
    rule("/basalt.api.v1.ControlPlane/ListCordons", PEOPLE_AND_OPERATOR),
    rule("/basalt.api.v1.ControlPlane/SetDrain", CLI),
    rule("/basalt.api.v1.ControlPlane/SetRepairPolicy", PEOPLE_AND_OPERATOR),
    rule("/basalt.api.v1.ControlPlane/PlanRebalance", PEOPLE_AND_OPERATOR),
    rule("/basalt.api.v1.ControlPlane/ChangeBalance", PEOPLE_AND_OPERATOR),
    rule("/basalt.api.v1.ControlPlane/GetBalance", PEOPLE_AND_OPERATOR),
    rule("/basalt.api.v1.ControlPlane/CreateSnapshot", PEOPLE_AND_OPERATOR),
    rule("/basalt.api.v1.ControlPlane/GetSnapshot", PEOPLE_AND_OPERATOR),
    rule("/basalt.api.v1.ControlPlane/ListSnapshots", PEOPLE_AND_OPERATOR),
    rule("/basalt.api.v1.ControlPlane/DeleteSnapshot", PEOPLE_AND_OPERATOR),
    rule("/basalt.api.v1.ControlPlane/ReleaseSnapshot", PEOPLE_AND_OPERATOR),
    rule("/basalt.api.v1.ControlPlane/ImportSnapshot", PEOPLE_AND_OPERATOR),
    rule("/basalt.api.v1.ControlPlane/ListChanges", &[Role::Operator, Role::Cli, Role::Csi]),
    rule("/basalt.api.v1.ControlPlane/MarkExpendable", &[Role::Operator]),
    rule("/basalt.api.v1.ControlPlane/ListSpace", PEOPLE_AND_OPERATOR),
    rule("/basalt.api.v1.ControlPlane/CallNode", PEOPLE_AND_OPERATOR),
    rule("/basalt.api.v1.ControlPlane/ListTrash", PEOPLE_AND_OPERATOR),
    rule("/basalt.api.v1.ControlPlane/PurgeTrash", CLI),
    rule("/basalt.api.v1.ControlPlane/SetTrashRetention", PEOPLE_AND_OPERATOR),
    rule("/basalt.api.v1.ControlPlane/SetQuotas", PEOPLE_AND_OPERATOR),
    rule("/basalt.api.v1.ControlPlane/GetQuotas", PEOPLE_AND_OPERATOR),
    rule("/basalt.api.v1.ControlPlane/ListNamespaces", PEOPLE_AND_OPERATOR),
    rule("/basalt.api.v1.ControlPlane/ListKeys", PEOPLE_AND_OPERATOR),
    rule("/basalt.api.v1.ControlPlane/ChangeKey", PEOPLE_AND_OPERATOR),
    rule("/basalt.api.v1.ControlPlane/SupplyKeys", &[Role::Operator]),
    rule("/basalt.api.v1.ControlPlane/RotateLinkKeys", CLI),
    rule("/basalt.api.v1.ControlPlane/GetClusterStatus", PEOPLE_AND_OPERATOR),
    rule("/basalt.api.v1.ControlPlane/Watch", PEOPLE_AND_OPERATOR),
    rule("/basalt.membership.v1.Membership/ListMembers", PEOPLE_AND_OPERATOR),
    rule("/basalt.membership.v1.Membership/AddMember", PEOPLE_AND_OPERATOR),
    rule("/basalt.membership.v1.Membership/RemoveMember", PEOPLE_AND_OPERATOR),
    rule("/basalt.membership.v1.Membership/ReplaceMember", PEOPLE_AND_OPERATOR),
    rule("/basalt.membership.v1.Membership/TransferLeadership", CLI),
    rule("/basalt.membership.v1.Membership/SetFeatureLevel", PEOPLE_AND_OPERATOR),
    rule("/basalt.node.v1.NodeSession/Session", &[Role::Node]),
    rule("/basalt.peer.v1.Peer/Send", &[Role::Member]),
    rule("/basalt.recovery.v1.Recovery/Offer", &[Role::Node]),
    rule("/basalt.recovery.v1.Recovery/Recover", CLI),
    rule("/grpc.health.v1.Health/Check", EVERYONE),
    rule("/grpc.health.v1.Health/Watch", EVERYONE),
    rule("/grpc.reflection.v1.ServerReflection/ServerReflectionInfo", CLI),
];

/// Returns true if a caller with this role may call this method (`/package.Service/Method`).
pub fn is_allowed(role: Role, method: &str) -> bool {
    RULES.iter().any(|rule| rule.method == method && rule.roles.contains(&role))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unlisted_methods_are_denied_to_everyone() {
        for role in Role::ALL {
            for method in ["", "/", "/basalt.api.v1.ControlPlane/", "/basalt.api.v1.ControlPlane/Drop"] {
                assert!(!is_allowed(role, method));
            }
        }
    }

    #[test]
    fn no_method_is_listed_twice_and_none_is_listed_for_nobody() {
        for (index, rule) in RULES.iter().enumerate() {
            assert!(!rule.roles.is_empty(), "{}", rule.method);
            assert!(RULES[index + 1..].iter().all(|other| other.method != rule.method), "{}", rule.method);
        }
    }

    #[test]
    fn the_csi_controller_only_lists_changes() {
        let callable = RULES.iter().filter(|rule| rule.roles.contains(&Role::Csi) && rule.roles != EVERYONE);
        assert_eq!(
            Vec::from_iter(callable.map(|rule| rule.method)),
            ["/basalt.api.v1.ControlPlane/ListChanges"]
        );
    }

    #[test]
    fn a_node_only_opens_sessions_and_offers_its_disks() {
        let callable = RULES.iter().filter(|rule| rule.roles.contains(&Role::Node));
        let callable = callable.map(|rule| rule.method).filter(|method| !method.starts_with("/grpc.health"));
        assert_eq!(
            callable.collect::<Vec<_>>(),
            ["/basalt.node.v1.NodeSession/Session", "/basalt.recovery.v1.Recovery/Offer"]
        );
    }
}
