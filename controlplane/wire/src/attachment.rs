//! Attachments of volumes.

use std::collections::BTreeSet;

use basalt_desired::AttachedHost;
use basalt_model::{Attachment, AttachmentChange, Attachments, HostId, Revision, VolumeName};
use basalt_proto::{api, node};

use crate::{WireError, name, secrets, uuid};

/// Encodes the request for a change of a volume's attachments.
pub fn encode_change(
    context: Option<api::MutationContext>,
    volume: &VolumeName,
    change: &AttachmentChange,
) -> api::SetAttachmentsRequest {
    api::SetAttachmentsRequest {
        context,
        name: volume.to_string(),
        replaces: change.replaces,
        version: change.version,
        attachments: encode_set(&change.attachments),
        initialized: change.initialized,
        proofs: secrets::encode(&change.secrets, &change.logins),
        removed_secrets: change.removed_secrets.iter().cloned().collect(),
    }
}

/// Decodes the change that a request asks for.
pub fn decode_change(request: &api::SetAttachmentsRequest) -> Result<AttachmentChange, WireError> {
    let (secrets, logins) = secrets::decode(request.proofs.clone())?;
    Ok(AttachmentChange {
        replaces: request.replaces,
        version: request.version,
        attachments: decode_set(&request.attachments)?,
        initialized: request.initialized,
        secrets,
        removed_secrets: request.removed_secrets.iter().cloned().collect(),
        logins,
    })
}

pub(crate) fn encode(attachments: &Attachments) -> api::Attachments {
    api::Attachments {
        version: attachments.version,
        revision: attachments.revision.map(|revision| revision.0),
        attaching: encode_set(&attachments.attaching),
        attached: encode_set(&attachments.attached),
        detaching: encode_set(&attachments.detaching),
        proofs: secrets::encode_public(&attachments.secrets, &attachments.logins),
    }
}

pub(crate) fn decode(attachments: &api::Attachments) -> Result<Attachments, WireError> {
    let (secrets, logins) = secrets::decode(attachments.proofs.clone())?;
    Ok(Attachments {
        version: attachments.version,
        revision: attachments.revision.map(Revision),
        attaching: decode_set(&attachments.attaching)?,
        attached: decode_set(&attachments.attached)?,
        detaching: decode_set(&attachments.detaching)?,
        secrets,
        logins,
    })
}

fn encode_set(attachments: &BTreeSet<Attachment>) -> Vec<api::Attachment> {
    let encode = |attachment: &Attachment| api::Attachment {
        node: attachment.node.to_string(),
        host_nqn: attachment.host_nqn.to_string(),
        host_id: attachment.host_id.to_string(),
        read_only: attachment.read_only,
        vhost: attachment.vhost,
    };
    attachments.iter().map(encode).collect()
}

fn decode_set(attachments: &[api::Attachment]) -> Result<BTreeSet<Attachment>, WireError> {
    let decode = |attachment: &api::Attachment| {
        Ok(Attachment {
            node: name("attachments.node", &attachment.node)?,
            host_nqn: name("attachments.host_nqn", &attachment.host_nqn)?,
            host_id: uuid("attachments.host_id", &attachment.host_id)?,
            read_only: attachment.read_only,
            vhost: attachment.vhost,
        })
    };
    attachments.iter().map(decode).collect()
}

pub(crate) fn encode_host(host: &AttachedHost) -> node::AttachedHost {
    let id = HostId::from_bytes(host.id).to_string();
    node::AttachedHost { nqn: host.nqn.clone(), id, read_only: host.read_only }
}

pub(crate) fn decode_host(host: node::AttachedHost) -> Result<AttachedHost, WireError> {
    let id = uuid::<HostId>("volumes.attached_hosts.id", &host.id)?.to_bytes();
    Ok(AttachedHost { nqn: host.nqn, id, read_only: host.read_only })
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    /// Attachments with one node in each state.
    pub(crate) fn attachments() -> Attachments {
        let one = |number: u128| {
            BTreeSet::from([Attachment {
                node: format!("worker-{number}").parse().unwrap(),
                host_nqn: format!("nqn.2026-01.example:{number}").parse().unwrap(),
                host_id: HostId::from_random(number),
                read_only: number == 2,
                vhost: number == 1,
            }])
        };
        Attachments {
            version: 4,
            revision: Some(Revision(5)),
            attaching: one(1),
            attached: one(2),
            detaching: one(3),
            ..Attachments::default()
        }
    }

    #[test]
    fn readers_get_no_secret() {
        let (secrets, logins) = secrets::tests::tables();
        let stored = Attachments { secrets, logins, ..attachments() };
        let read = decode(&encode(&stored)).unwrap();
        assert_eq!((read.secrets["a"].version.as_str(), read.secrets["a"].files.len()), ("1", 0));
        assert_eq!(read.logins["nqn.c"].addresses, stored.logins["nqn.c"].addresses);
        assert!(read.logins.values().all(|login| login.keys.is_empty()));
        assert!(!format!("{stored:?}").contains("hidden"));
    }

    #[test]
    fn changes_round_trip_and_foreign_ones_are_refused_by_field() {
        let (secrets, logins) = secrets::tests::tables();
        let change = AttachmentChange {
            replaces: 1,
            version: 2,
            attachments: attachments().wanted(),
            initialized: true,
            secrets,
            removed_secrets: ["b".to_owned()].into(),
            logins,
        };
        let mut request = encode_change(None, &"v".parse().unwrap(), &change);
        assert_eq!(decode_change(&request), Ok(change));
        request.attachments[1].host_id.clear();
        assert_eq!(decode_change(&request).unwrap_err().field(), "attachments.host_id");
    }
}
