//! Validation rules that more than one field or kind needs.
//!
//! Rules on the root of an object see its status: an update of the main resource carries the status that is
//! stored, and one of the status the spec that is stored (apiextensions-apiserver v0.34,
//! `pkg/registry/customresource/strategy.go` and `status_strategy.go`, `PrepareForUpdate`). A creation has no
//! status, and rules with `oldSelf` do not run on it.
//!
//! The estimate of a rule's cost takes an int-or-string to be as long as a request before Kubernetes 1.34,
//! whatever its `maxLength` (apiserver, `pkg/cel/common/schemas.go`); an expression may cost 10 million. So
//! those rules parse each value as seldom as possible.

use kube::core::{Message, Rule};

/// Reason of the condition `Synced` on an object whose spec was changed in the moment in which it was
/// created: it does not say what exists, and may be corrected.
pub const NOT_AS_CREATED: &str = "NotAsCreated";

/// Rule for a field that can be corrected until the control plane has created what the object asks for: from
/// then on the status has its `id`. `same` compares by meaning.
pub(crate) fn kept(id: &str, field: &str, same: &str, message: &str) -> Rule {
    let free = format!(
        "!has(self.status) || !has(self.status.{id}) || (has(self.status.conditions) && \
         self.status.conditions.exists(c, c.type == 'Synced' && c.reason == '{NOT_AS_CREATED}'))"
    );
    Rule::new(format!("{free} || {same}")).message(message).field_path(format!(".spec.{field}"))
}

/// Comparison of an optional field with what it was; absent is as good as `absent`.
pub(crate) fn same(path: &[&str], absent: &str) -> String {
    let value = |object: &str| {
        let mut full = format!("{object}.spec");
        let mut present = Vec::new();
        for part in path {
            full = format!("{full}.{part}");
            present.push(format!("has({full})"));
        }
        format!("({} ? {full} : {absent})", present.join(" && "))
    };
    format!("{} == {}", value("self"), value("oldSelf"))
}

/// Comparison of the id of what an object adopts: it may be added and left out as long as it is the one that
/// the object has.
pub(crate) fn same_id(id: &str) -> String {
    format!(
        "!has(self.spec.{id}) || self.spec.{id} == self.status.{id} || \
         (has(oldSelf.spec.{id}) && self.spec.{id} == oldSelf.spec.{id})"
    )
}

/// Rule for a volume's size: a positive quantity. The suffixes for parts of a byte are refused, for whoever
/// writes `512m` means `512M`.
pub(crate) fn size() -> Rule {
    // The number with the unit whose letter is named; a comma may stand for a point or for nothing.
    let example = "!string(self).upperAscii().matches('^[^,]*[1-9][^,]*[KMGTP]') ? '10Gi' : \
        string(self).find('[0-9]+[.]?[0-9]*') + string(self).upperAscii().find('[KMGTP]') + \
        (string(self).matches('[iIkK]') ? 'i' : '')";
    let message = format!(
        "'spec.size: \"' + string(self) + '\" is not a size: write a number with Mi, Gi or Ti, or with M, G or T, for example ' + ({example})"
    );
    Rule::new(
        "isQuantity(string(self)) && !string(self).matches('[mun]$') && quantity(string(self)).isGreaterThan(quantity('0'))",
    )
    .message(Message::Expression(message))
}

/// Rule for a volume's growth. It compares with what there is, so that a size to which the volume cannot grow
/// is corrected, and by the unit of 1 MiB to which sizes are rounded up, so that the same size in other words
/// is the same.
pub(crate) fn no_shrink() -> Rule {
    let rule = "!has(self.status) || !has(self.status.size) || self.spec.size == oldSelf.spec.size || \
        !isQuantity(string(self.spec.size)) || \
        quantity(string(self.spec.size)).add(1048576).isGreaterThan(quantity(self.status.size))";
    let message = "'spec.size can never shrink, because that would cut off data: the volume has ' + self.status.size + \
        ', and ' + string(self.spec.size) + ' is less; create a smaller Volume and copy into it'";
    Rule::new(rule).message(Message::Expression(message.to_owned())).field_path(".spec.size")
}

/// Rule for a rebuild's bandwidth. The lower bound catches a forgotten unit.
pub(crate) fn rebuild_bandwidth() -> Rule {
    Rule::new("isQuantity(string(self)) && quantity(string(self)).compareTo(quantity('1M')) >= 0")
        .message("spec.replication.rebuildBandwidth must be bytes per second, at least 1M, for example 100Mi")
}

/// Rule for the time after which a replica is replaced.
pub(crate) fn replace_after() -> Rule {
    Rule::new("self.matches('^[1-9][0-9]*[wdhms]([0-9]+[wdhms])*$')").message(
        "spec.replication.replaceAfter must be a positive number with w, d, h, m or s, for example 10m",
    )
}

/// Rule against turning checksums off. It asks the status, because a volume may have them by default. An
/// unchanged `false` passes, so that the status of such an object can still be written.
pub(crate) fn checksums_stay() -> Rule {
    let rule = "!has(self.spec.checksums) || self.spec.checksums || !has(self.status) || \
        !has(self.status.integrity) || (has(oldSelf.spec.checksums) && !oldSelf.spec.checksums)";
    Rule::new(rule)
        .message("spec.checksums cannot be turned off: create another Volume without them and copy into it")
        .field_path(".spec.checksums")
}

/// Rule for the time between scrubs.
pub(crate) fn scrub_interval() -> Rule {
    Rule::new("self.matches('^(never|[1-9][0-9]*[wdhms]([0-9]+[wdhms])*)$')").message(
        "spec.scrubInterval must be a positive number with w, d, h, m or s, for example 7d, or never",
    )
}

/// Rule for the range of the time between scrubs in a new object, which has no status.
pub(crate) fn new_scrub_interval() -> Rule {
    scrub_range("has(self.status)")
}

/// Rule for that range in a change. A stored value passes, so that its object can still be written.
pub(crate) fn changed_scrub_interval() -> Rule {
    scrub_range(&same(&["scrubInterval"], "''"))
}

/// CEL's durations know no days, so only the first number is compared. The control plane checks the sum.
fn scrub_range(exemption: &str) -> Rule {
    let time = "self.spec.scrubInterval";
    let most = "{'w': 521, 'd': 3650, 'h': 87600, 'm': 5256000, 's': 315360000}";
    let rule = format!(
        "{exemption} || !has({time}) || !{time}.matches('^[1-9][0-9]*[wdhms]') || \
         (!{time}.matches('^[1-5]?[0-9]s$|^[0-9]{{10}}') && \
         int({time}.find('[0-9]+')) <= {most}[{time}.find('[wdhms]')])"
    );
    Rule::new(rule)
        .message("spec.scrubInterval must be from 1m to 3650d, or never")
        .field_path(".spec.scrubInterval")
}

/// Rule for a limit of requests per second.
pub(crate) fn iops_limit(field: &str) -> Rule {
    rate(field, ("100", "100M"), "requests", "5000 or 5k")
}

/// Rule for a limit of bytes per second.
pub(crate) fn bandwidth_limit(field: &str) -> Rule {
    rate(field, ("10M", "1Ti"), "bytes", "100M for 100 MB/s, and 100Mi for 100 MiB/s")
}

/// The message is fixed, because six computed ones would take much of a definition's budget of cost.
fn rate(field: &str, (min, max): (&str, &str), unit: &str, example: &str) -> Rule {
    let rule = format!(
        "string(self) == '0' || (isQuantity(string(self)) && !string(self).matches('[mun]$') && \
         quantity(string(self)).compareTo(quantity('{min}')) >= 0 && \
         quantity(string(self)).compareTo(quantity('{max}')) <= 0)"
    );
    let message = format!(
        "spec.limits.{field} must be from {min} to {max} {unit} per second, or 0 for no limit: \
         for example, write {example}"
    );
    Rule::new(rule).message(message.as_str())
}

/// Rule for the burst of the limits.
pub(crate) fn limit_burst() -> Rule {
    let rule = "string(self) == '0' || \
        (string(self).matches('^([0-9]{1,5}[hms]){1,3}$') && duration(string(self)) <= duration('1h'))";
    Rule::new(rule).message("spec.limits.burst must be a time of at most 1h, for example 10s or 1m, or 0; it counts whole seconds, so write 1s for 500ms")
}

/// Rule for a field that names an object.
pub(crate) fn name_of(field: &str, kind: &str) -> Rule {
    Rule::new("self.matches('^[a-z0-9]([-.a-z0-9]*[a-z0-9])?$')")
        .message(format!("spec.{field} must be the name of a {kind}").as_str())
}

/// Pattern of either half of a backup's id.
const ID_PART: &str = "[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}";

/// Rule for the id of a backup.
pub(crate) fn backup_id() -> Rule {
    Rule::new(format!("self.matches('^{ID_PART}[.]{ID_PART}$')")).message(
        "spec.backupId must be two UUIDs with a dot between, as `kubectl basalt backup list` shows it",
    )
}

/// Rule for the id of a backup, or of its history.
pub(crate) fn backup_or_history_id() -> Rule {
    Rule::new(format!("self.matches('^{ID_PART}([.]{ID_PART})?$')")).message(
        "spec.restore.backupId must be an id as `kubectl basalt backup list` shows it, not the name of a Backup",
    )
}

/// Rule that keeps a restore from becoming an empty volume, and an existing volume from looking restored.
pub(crate) fn restore_stays() -> Rule {
    let is_done = "!has(self.spec.restore) && has(self.status) && has(self.status.volumeId)";
    Rule::new(format!("({is_done}) || {}", same(&["restore", "backupId"], "''"))).message(
        "spec.restore cannot be added or name another backup, and stays until the volume exists: create another Volume, \
         or promote a standby with spec.restore.standby: false",
    )
}

/// Rule for the fields that exclude a restore.
pub(crate) fn restore_alone() -> Rule {
    Rule::new("!has(self.spec.restore) || (!has(self.spec.source) && !has(self.spec.volumeId))")
        .message("spec.restore excludes spec.source and spec.volumeId: a volume has one origin")
}
