//! Certificates in Secrets: one authority, and one certificate for each process. Processes load a renewed one
//! without a restart.

use std::net::{IpAddr, Ipv4Addr};

use basalt_crds::storage_cluster::{CLI_SECRET, CSI_SECRET, NAME};
use basalt_identity::{Identity, IdentityError, PemPair, Role, Signer, SubjectName};
use basalt_install::{Holder, digest, metadata};
use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::Secret;
use k8s_openapi::jiff::{SignedDuration, Timestamp};
use kube::ResourceExt as _;
use serde_json::{Value, json};

use super::{InstallError, Objects};

/// Secret of the authority. Its certificate does not expire.
pub(super) const AUTHORITY: &str = "basalt-authority";
/// Keys of a Secret: the authority's certificate, the own certificate, the own key.
pub(super) const FILES: [&str; 3] = ["ca.crt", "tls.crt", "tls.key"];
/// Annotation with the time at which a certificate was issued.
const ISSUED: &str = "basalt.storage/issued";
/// Annotation with a digest of subject and files. Another address or an edited file calls for a new
/// certificate.
const CONTENT: &str = "basalt.storage/content";

const LIFETIME: SignedDuration = SignedDuration::from_hours(365 * 24);
/// Age at which a certificate is renewed. The operator may be away for the rest of its lifetime.
const RENEWAL_AGE: SignedDuration = SignedDuration::from_hours(120 * 24);
/// Time for which a certificate is valid before it was issued: the clocks of nodes differ.
const BACKDATING: SignedDuration = SignedDuration::from_hours(24);

/// Subject of a certificate, with the name of its Secret.
pub(super) struct Subject {
    secret: String,
    role: Role,
    name: String,
    address: Option<IpAddr>,
}

impl Subject {
    pub(super) fn operator() -> Self {
        Self::client("basalt-operator", Role::Operator, "operator")
    }

    pub(super) fn cli() -> Self {
        Self::client(CLI_SECRET, Role::Cli, "cli")
    }

    pub(super) fn csi() -> Self {
        Self::client(CSI_SECRET, Role::Csi, "controller")
    }

    pub(super) fn of(holder: &Holder) -> Self {
        match holder {
            Holder::Daemon(node) => Self::client(&holder.name(), Role::Node, node),
            Holder::Member(member) => Self {
                address: member.address.parse().ok(),
                ..Self::client(&holder.name(), Role::Member, &member.id.to_string())
            },
        }
    }

    fn client(secret: &str, role: Role, name: &str) -> Self {
        Self { secret: secret.to_owned(), role, name: name.to_owned(), address: None }
    }

    fn digest(&self, files: [&str; 3]) -> String {
        digest(&json!([self.role.as_str(), self.name, self.address, files]).to_string())
    }
}

/// The authority, and the Secrets as they were at the beginning of a pass.
pub(super) struct Certificates {
    authority: PemPair,
    signer: Signer,
    stored: Vec<Secret>,
}

impl Certificates {
    /// Reads the Secrets, and makes an authority if there is none.
    pub(super) async fn load(objects: &Objects) -> Result<Self, InstallError> {
        let secret = match objects.local::<Secret>().get_opt(AUTHORITY).await? {
            Some(secret) => secret,
            None => {
                tracing::info!("creating a certificate authority");
                let PemPair { certificate, key } = Signer::generate(NAME)?;
                let mut manifest = manifest(AUTHORITY, [&certificate, &certificate, &key]);
                // A late write of a deposed operator cannot replace the authority.
                manifest["immutable"] = json!(true);
                objects.apply(manifest).await?
            }
        };
        let [_, certificate, key] = files(&secret).map(str::to_owned);
        let signer = Signer::new(NAME, &key).map_err(InstallError::Authority)?;
        Ok(Self { authority: PemPair { certificate, key }, signer, stored: objects.list().await? })
    }

    /// Returns the subject's Secret, with a new certificate if one is due.
    pub(super) async fn ensure(&self, objects: &Objects, subject: &Subject) -> Result<Secret, InstallError> {
        let now = Timestamp::now();
        if let Some(secret) = self.current(subject, now) {
            return Ok(secret.clone());
        }
        tracing::info!(secret = subject.secret, "issuing a certificate");
        objects.apply(self.issue(subject, now)?).await
    }

    fn current(&self, subject: &Subject, now: Timestamp) -> Option<&Secret> {
        let secret =
            self.stored.iter().find(|secret| secret.metadata.name.as_ref() == Some(&subject.secret))?;
        let age = now.duration_since(secret.annotations().get(ISSUED)?.parse().ok()?);
        let files = files(secret);
        let is_intact = files[0] == self.authority.certificate
            && *secret.annotations().get(CONTENT)? == subject.digest(files);
        (is_intact && (-BACKDATING..RENEWAL_AGE).contains(&age)).then_some(secret)
    }

    fn issue(&self, subject: &Subject, now: Timestamp) -> Result<Value, IdentityError> {
        // Loopback is for `kubectl port-forward`.
        let addresses = subject.address.into_iter().flat_map(|address| [address, Ipv4Addr::LOCALHOST.into()]);
        let names: Vec<_> = addresses.map(SubjectName::Ip).collect();
        let identity = Identity::new(NAME, subject.role, &subject.name)?;
        let issued =
            self.signer.issue(&identity, &names, Some((now - BACKDATING).into()..(now + LIFETIME).into()))?;
        let files = [self.authority.certificate.as_str(), &issued.certificate, &issued.key];
        let mut manifest = manifest(&subject.secret, files);
        manifest["metadata"]["annotations"] =
            json!({ISSUED: now.to_string(), CONTENT: subject.digest(files)});
        Ok(manifest)
    }
}

/// Returns the contents of [`FILES`]. A file that is missing or no text is empty.
pub(super) fn files(secret: &Secret) -> [&str; 3] {
    let text = |name| str::from_utf8(&secret.data.as_ref()?.get(name)?.0).ok();
    FILES.map(|name| text(name).unwrap_or_default())
}

fn manifest(name: &str, files: [&str; 3]) -> Value {
    let data: Value = FILES.into_iter().zip(files.map(|text| json!(ByteString(text.into())))).collect();
    json!({"metadata": metadata(name, "certificate"), "type": "kubernetes.io/tls", "data": data})
}

#[cfg(test)]
mod tests {
    use basalt_crds::storage_cluster::MemberStatus;

    use super::*;

    fn member(address: &str) -> Subject {
        Subject::of(&Holder::Member(MemberStatus {
            id: 1,
            node: "a".to_owned(),
            address: address.to_owned(),
        }))
    }

    fn day(number: i64) -> Timestamp {
        Timestamp::UNIX_EPOCH + SignedDuration::from_hours((20_000 + number) * 24)
    }

    /// Returns a new authority that has issued one certificate on day 0.
    fn issued(subject: &Subject) -> Certificates {
        let authority = Signer::generate(NAME).unwrap();
        let mut all = Certificates {
            signer: Signer::new(NAME, &authority.key).unwrap(),
            authority,
            stored: Vec::new(),
        };
        all.stored.push(serde_json::from_value(all.issue(subject, day(0)).unwrap()).unwrap());
        all
    }

    #[test]
    fn a_certificate_is_renewed_after_a_third_of_its_life_or_when_it_is_from_the_future() {
        let all = issued(&Subject::cli());
        let kept = [-2, 0, 119, 120, 400].map(|number| all.current(&Subject::cli(), day(number)).is_some());
        assert_eq!(kept, [false, true, true, false, false]);
    }

    #[test]
    fn another_address_another_authority_or_a_damaged_file_calls_for_a_new_certificate() {
        let subject = member("10.0.0.1");
        let mut all = issued(&subject);
        assert!(all.current(&subject, day(1)).is_some());
        assert!(all.current(&member("10.0.0.2"), day(1)).is_none());
        assert!(
            Certificates { stored: all.stored.clone(), ..issued(&subject) }
                .current(&subject, day(1))
                .is_none()
        );
        all.stored[0].data.as_mut().unwrap().insert("tls.key".to_owned(), ByteString(vec![0xff]));
        assert!(all.current(&subject, day(1)).is_none());
    }
}
