//! Auth groups, and the CHAP settings of target nodes.

use basalt_iscsi::{Chap, Credential};
use basalt_spdk_rpc::{Error, Params};
use serde_json::{Value, json};

use super::{group_exists, no_group};
use crate::serve::registry::{Method, Registry};
use crate::serve::targets::{Result, invalid, objects, tune, without_nulls};

pub(super) const METHODS: &[Method] = &[
    ("iscsi_create_auth_group", create),
    ("iscsi_auth_group_add_secret", add_secret),
    ("iscsi_auth_group_remove_secret", remove_secret),
    ("iscsi_delete_auth_group", delete),
    ("iscsi_get_auth_groups", |registry, params| {
        params.finish().map(|()| registry.targets.iscsi.auth_groups.iter().map(describe).collect())
    }),
    ("iscsi_set_discovery_auth", |_, mut params| {
        check_discovery(&mut params).and_then(|()| tune(params, &[]))
    }),
    ("iscsi_portal_group_set_auth", |_, mut params| {
        check_discovery(&mut params).and_then(|()| tune(params, &["tag"]))
    }),
];

const ONE_SECRET: &str = "more than one secret in an auth group";

/// The secret of an auth group.
pub(super) struct Secret {
    pub(super) chap: Chap,
    /// Fields as they were given. SPDK lists and saves them in clear text.
    fields: Value,
}

impl Secret {
    fn read(params: &mut Params) -> Result<Self> {
        let (user, secret): (String, String) = (params.required("user")?, params.required("secret")?);
        let (muser, msecret) = (params.optional::<String>("muser")?, params.optional::<String>("msecret")?);
        let credential = |name: &str, secret: &str| Credential::new(name, secret.as_bytes()).map_err(invalid);
        let target = match (&muser, &msecret) {
            (None, None) => None,
            (Some(name), Some(secret)) => Some(credential(name, secret)?),
            _ => return Err(invalid("give both muser and msecret, or neither")),
        };
        let chap = Chap::new(credential(&user, &secret)?, target).map_err(invalid)?;
        let fields = json!({ "user": user, "secret": secret, "muser": muser, "msecret": msecret });
        Ok(Self { chap, fields: without_nulls(fields) })
    }
}

/// CHAP settings of a target node.
#[derive(Clone, Copy, Default)]
pub(super) struct Auth {
    pub(super) is_disabled: bool,
    pub(super) is_required: bool,
    pub(super) is_mutual: bool,
    pub(super) group: u32,
}

impl Auth {
    pub(super) fn read(params: &mut Params) -> Result<Self> {
        let (is_disabled, is_required) = (params.flag("disable_chap")?, params.flag("require_chap")?);
        let (is_mutual, group) = (params.flag("mutual_chap")?, params.optional("chap_group")?.unwrap_or(0));
        match (is_disabled, is_required, is_mutual) {
            (true, true, _) => Err(invalid("disable_chap and require_chap exclude each other")),
            (_, false, true) => Err(invalid("mutual_chap needs require_chap")),
            (false, false, _) if group != 0 => {
                Err(Error::lacks("optional CHAP: set require_chap or disable_chap"))
            }
            _ => Ok(Self { is_disabled, is_required, is_mutual, group }),
        }
    }

    /// Adds the settings to an object.
    pub(super) fn describe(self, mut object: Value) -> Value {
        object["disable_chap"] = self.is_disabled.into();
        object["require_chap"] = self.is_required.into();
        object["mutual_chap"] = self.is_mutual.into();
        object["chap_group"] = self.group.into();
        object
    }
}

/// Takes the CHAP settings of discovery sessions, which must ask for none.
pub(super) fn check_discovery(params: &mut Params) -> Result<()> {
    params.flag("disable_chap")?;
    params.refuse(&["require_chap", "mutual_chap", "chap_group"], "an auth group for discovery sessions")
}

pub(super) fn describe((tag, secret): (&u32, &Option<Secret>)) -> Value {
    json!({ "tag": tag, "secrets": secret.iter().map(|secret| secret.fields.clone()).collect::<Value>() })
}

fn create(registry: &mut Registry, mut params: Params) -> Result {
    let (iscsi, tag) = (&mut registry.targets.iscsi, params.required::<u32>("tag")?);
    let mut secrets = objects(&mut params, "secrets", Secret::read)?;
    params.finish()?;
    if iscsi.auth_groups.contains_key(&tag) {
        return Err(group_exists("auth", tag));
    }
    if secrets.len() > 1 {
        return Err(Error::lacks(ONE_SECRET));
    }
    iscsi.auth_groups.insert(tag, secrets.pop());
    iscsi.apply()
}

fn add_secret(registry: &mut Registry, mut params: Params) -> Result {
    let secret = Secret::read(&mut params)?;
    let group @ None = named(registry, params)? else { return Err(Error::lacks(ONE_SECRET)) };
    *group = Some(secret);
    registry.targets.iscsi.apply()
}

fn remove_secret(registry: &mut Registry, mut params: Params) -> Result {
    let user: String = params.required("user")?;
    let removed = named(registry, params)?.take_if(|secret| secret.fields["user"] == user);
    removed.ok_or_else(|| invalid(format!("the auth group has no user {user:?}")))?;
    registry.targets.iscsi.apply()
}

fn delete(registry: &mut Registry, mut params: Params) -> Result {
    let (iscsi, tag) = (&mut registry.targets.iscsi, params.required::<u32>("tag")?);
    params.finish()?;
    iscsi.auth_groups.remove(&tag).ok_or_else(|| no_group("auth", tag))?;
    iscsi.apply()
}

/// Takes the last parameter of a call, which names its group.
fn named(registry: &mut Registry, mut params: Params) -> Result<&mut Option<Secret>> {
    let tag: u32 = params.required("tag")?;
    params.finish()?;
    registry.targets.iscsi.auth_groups.get_mut(&tag).ok_or_else(|| no_group("auth", tag))
}
