//! Secrets of hosts, and logins of attachments.

use std::collections::BTreeMap;

use basalt_desired::{HostSecret, Login, LoginKey, Proof};
use basalt_proto::api;

use crate::WireError;
use crate::enums::WireEnum;

type Secrets = BTreeMap<String, HostSecret>;
type Logins = BTreeMap<String, Login>;

/// Encodes both tables with their secrets; `None` if they are empty.
pub(crate) fn encode(secrets: &Secrets, logins: &Logins) -> Option<api::HostProofs> {
    let secret = |secret: &HostSecret| {
        let HostSecret { host, version, files } = secret.clone();
        api::HostSecret { host, version, files }
    };
    (!secrets.is_empty() || !logins.is_empty()).then(|| api::HostProofs {
        secrets: secrets.iter().map(|(name, one)| (name.clone(), secret(one))).collect(),
        logins: logins.iter().map(|(host, login)| (host.clone(), encode_login(login))).collect(),
    })
}

/// Encodes both tables for readers of the API.
pub(crate) fn encode_public(secrets: &Secrets, logins: &Logins) -> Option<api::HostProofs> {
    let mut proofs = encode(secrets, logins)?;
    proofs.secrets.values_mut().for_each(|secret| secret.files.clear());
    proofs.logins.values_mut().for_each(|login| login.keys.clear());
    Some(proofs)
}

pub(crate) fn decode(proofs: Option<api::HostProofs>) -> Result<(Secrets, Logins), WireError> {
    let api::HostProofs { secrets, logins } = proofs.unwrap_or_default();
    let secret = |api::HostSecret { host, version, files }| HostSecret { host, version, files };
    let logins = logins.into_iter().map(|(host, login)| Ok((host, decode_login(login)?)));
    Ok((
        secrets.into_iter().map(|(name, one)| (name, secret(one))).collect(),
        logins.collect::<Result<_, WireError>>()?,
    ))
}

pub(crate) fn decode_key(bytes: Vec<u8>) -> Result<LoginKey, WireError> {
    bytes.try_into().map(LoginKey).map_err(|_| WireError::Range { field: "logins.keys" })
}

fn encode_login(login: &Login) -> api::Login {
    api::Login {
        version: login.version,
        proof: login.proof.encode().into(),
        keys: login.keys.iter().map(|key| key.0.to_vec()).collect(),
        addresses: login.addresses.iter().flatten().map(ToString::to_string).collect(),
        any_address: login.addresses.is_none(),
    }
}

fn decode_login(login: api::Login) -> Result<Login, WireError> {
    let proof = Proof::decode("logins.proof", login.proof)?;
    let addresses = login.addresses.iter().map(|text| text.parse()).collect::<Result<_, _>>();
    let addresses = addresses.map_err(|source| WireError::Address { field: "logins.addresses", source })?;
    Ok(Login {
        version: login.version,
        proof,
        keys: login.keys.into_iter().map(decode_key).collect::<Result<_, _>>()?,
        addresses: (!login.any_address).then_some(addresses),
    })
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    /// Tables with each kind of entry.
    pub(crate) fn tables() -> (Secrets, Logins) {
        let files = [("dhchap".to_owned(), "hidden".to_owned())].into();
        let secret = HostSecret { host: "nqn.a".into(), version: "1".into(), files };
        let keys = vec![LoginKey([1; 16]), LoginKey([2; 16])];
        let unbound = Login { version: 2, proof: Proof::DhChap, keys, addresses: None };
        let addresses = Some(["::1".parse().unwrap()].into());
        let bound = Login { proof: Proof::Tls, addresses, ..unbound.clone() };
        let logins = [("nqn.b", unbound), ("nqn.c", bound), ("nqn.d", Login::closed())];
        ([("a".to_owned(), secret)].into(), logins.map(|(host, login)| (host.to_owned(), login)).into())
    }
}
