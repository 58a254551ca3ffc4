//! The plan for the Secrets and logins of one `Volume` (docs/internals/logins.md).
//!
//! The control plane keeps what it has unless the operator can read a replacement, so a lost Secret or a lost
//! sealing key cuts no host off.

use std::collections::{BTreeMap, BTreeSet};

use basalt_crds::login::Authentication;
use basalt_crds::volume::AttachmentStatus;
use basalt_crds::{self as crds, Status};
use basalt_model::{AttachmentChange, FeatureLevel, HostSecret, Login, Proof, Volume};

use crate::condition_reason::ConditionReason;

pub(crate) const SECRETS_READY: &str = "HostSecretsReady";

/// Secrets and logins of a `Volume`, as the operator has read them.
#[derive(Debug, Clone, Default)]
pub struct Proofs {
    /// Public key to which nodes seal their logins; `None` while the operator has not read the proofs.
    pub sealing_key: Option<String>,
    /// Feature level of the cluster, if nodes are to know it.
    pub level: Option<FeatureLevel>,
    /// Each Secret of `spec.hostSecrets` by name, or the reason why it cannot be used.
    pub secrets: BTreeMap<String, Result<HostSecret, String>>,
    /// Logins of `spec.logins` that were opened, by NQN.
    pub logins: BTreeMap<String, Login>,
}

impl Proofs {
    /// Adds the Secrets and logins in which `present` differs to a change that has its attachments.
    pub(crate) fn add_to(&self, change: &mut AttachmentChange, object: &crds::Volume, present: &Volume) {
        let has = &present.attachments;
        let is_removed = |name: &&String| !object.spec.host_secrets.contains(name);
        change.removed_secrets = has.secrets.keys().filter(is_removed).cloned().collect();
        for (name, secret) in self.usable(object, present) {
            if let Ok(secret) = secret
                && has.secrets.get(name).is_none_or(|stored| stored.version != secret.version)
            {
                change.secrets.insert(name.clone(), secret.clone());
            }
        }
        let announced =
            change.attachments.iter().filter(|one| object.spec.logins.contains_key(one.node.as_str()));
        for attachment in announced.filter(|one| !one.vhost && self.sealing_key.is_some()) {
            let login = match (self.logins.get(attachment.host_nqn.as_str()), has.login(attachment)) {
                // An older one comes from a backup of Kubernetes, and its host has other keys by now.
                (Some(read), Some(stored)) if read.version <= stored.version => continue,
                (Some(read), _) => read.clone(),
                (None, Some(_)) => continue,
                // A node that is let in already would lose its mount.
                (None, None) if has.wanted().contains(attachment) => continue,
                (None, None) => Login::closed(),
            };
            change.logins.insert(attachment.host_nqn.to_string(), login);
        }
    }

    /// Returns true if a Secret must be read again later.
    pub(crate) fn is_incomplete(&self) -> bool {
        self.secrets.values().any(Result::is_err)
    }

    /// Condition [`SECRETS_READY`]; `None` for an object without Secrets.
    pub(crate) fn condition(
        &self,
        object: &crds::Volume,
        present: &Volume,
    ) -> Option<(Status, ConditionReason)> {
        let (stored, mut applied) = (&present.attachments.secrets, Vec::new());
        for (name, secret) in self.usable(object, present) {
            match secret {
                Ok(secret)
                    if is_in_effect(present)
                        && stored.get(name).is_some_and(|it| it.version == secret.version) =>
                {
                    applied.push(format!("{name} {}", secret.version.rsplit('/').next().unwrap_or_default()));
                }
                Ok(_) => {
                    let message =
                        format!("the target does not have the present version of Secret {name} yet");
                    return Some((Status::False, ConditionReason::new("Applying", message)));
                }
                Err(cause) => {
                    let kept =
                        if stored.contains_key(name) { "; its host keeps its earlier secrets" } else { "" };
                    let message = format!("Secret {name} cannot be used: {cause}{kept}");
                    return Some((Status::False, ConditionReason::new("SecretUnusable", message)));
                }
            }
        }
        let message = format!("Secrets in effect, with their resourceVersion: {}", applied.join(", "));
        (!applied.is_empty()).then(|| (Status::True, ConditionReason::new("InEffect", message)))
    }

    /// Returns the Secrets of the object. Of two for one host, the one that the control plane has is usable.
    fn usable<'a>(
        &'a self,
        object: &crds::Volume,
        present: &Volume,
    ) -> Vec<(&'a String, Result<&'a HostSecret, String>)> {
        let stored =
            present.attachments.secrets.iter().filter(|(name, _)| object.spec.host_secrets.contains(name));
        let mut owners: BTreeMap<_, _> =
            stored.map(|(name, secret)| (secret.host.clone(), name.clone())).collect();
        let usable = |(name, read): (&'a String, &'a Result<HostSecret, String>)| {
            let secret = read.as_ref().map_err(Clone::clone).and_then(|secret| {
                match owners.entry(secret.host.clone()).or_insert_with(|| name.clone()) {
                    owner if owner == name => Ok(secret),
                    owner => Err(format!("Secret {owner} is for the same host; list only one of them")),
                }
            });
            (name, secret)
        };
        self.secrets.iter().map(usable).collect()
    }
}

/// Replaces the last known login of an attachment's entry by the one that the control plane has.
pub(crate) fn describe(entry: &mut AttachmentStatus, present: &Volume) {
    let Some(login) = present.attachments.logins.get(&entry.host_nqn) else {
        (entry.authentication, entry.addresses, entry.login) = Default::default();
        return;
    };
    entry.authentication = match (login.proof, login.addresses.as_ref().map(BTreeSet::is_empty)) {
        (Proof::None, None) => Authentication::None,
        (Proof::None, Some(true)) => Authentication::Pending,
        (Proof::None, Some(false)) => Authentication::Address,
        (Proof::Chap, _) => Authentication::Chap,
        (Proof::DhChap, _) => Authentication::DhChap,
        (Proof::Tls, _) => Authentication::Tls,
    };
    entry.addresses = login.addresses.iter().flatten().map(ToString::to_string).collect();
    // The login of another node must not take a confirmation back.
    let is_confirmed = |version: &i64| is_in_effect(present) || entry.login == Some(*version);
    entry.login = i64::try_from(login.version).ok().filter(|version| *version > 0 && is_confirmed(version));
}

/// Returns true if the target has confirmed the last change of the attachments.
fn is_in_effect(present: &Volume) -> bool {
    present
        .observed
        .as_ref()
        .is_some_and(|observed| observed.attached_revision == present.attachments.revision)
}
