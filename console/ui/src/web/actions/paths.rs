//! Paths of objects' fields, such as `spec.retention.age`, in the words of the forms.

/// Paths, each with the form's field that sets it, and the words for both.
const PATHS: [(&str, &str, &str); 25] = [
    ("metadata.name", "name", "the name"),
    ("metadata.namespace", "namespace", "the namespace"),
    ("spec.size", "size", "the size"),
    ("spec.resources.requests.storage", "size", "the size"),
    ("spec.replicas", "replicas", "the replica count"),
    ("spec.storageClassName", "class", "the StorageClass"),
    ("spec.allowedHosts", "hosts", "the list of hosts"),
    ("spec.transport", "transport", "the transport"),
    ("spec.source.snapshot", "snapshot", "the snapshot"),
    ("spec.limits.iops", "iops", "the IOPS"),
    ("spec.limits.bandwidth", "bandwidth", "the bandwidth"),
    ("spec.limits.readIops", "readIops", "the read IOPS"),
    ("spec.limits.readBandwidth", "readBandwidth", "the read bandwidth"),
    ("spec.limits.writeIops", "writeIops", "the write IOPS"),
    ("spec.limits.writeBandwidth", "writeBandwidth", "the write bandwidth"),
    ("spec.limits.burst", "burst", "the burst"),
    ("spec.pools[].name", "pool", "the pool name"),
    ("spec.pools[].disks", "disk", "the disks"),
    ("spec.cron", "cron", "the cron expression"),
    ("spec.timeZone", "zone", "the time zone"),
    ("spec.target", "target", "the target"),
    ("spec.selector.matchLabels", "labels", "the labels"),
    ("spec.selector.namespaces", "namespaces", "the namespaces"),
    ("spec.retention.count", "count", "the number to keep"),
    ("spec.retention.age", "age", "the age"),
];
/// Paths that several fields set, each with the field that gets the focus, and the words for the path.
const GROUPS: [(&str, &str, &str); 1] = [("spec.retention", "count", "the retention")];

/// Returns a message with the forms' words in place of paths. A path that no form sets stays.
pub(super) fn reworded(message: &str) -> String {
    let reword = |word: &str| match find(word) {
        Some((path, _, words)) => format!("{words}{}", &word[path.len()..]),
        None => word.to_owned(),
    };
    Vec::from_iter(message.split(' ').map(reword)).join(" ")
}

/// Returns the form's field for the first path in a message.
pub(super) fn field_in(message: &str) -> Option<&'static str> {
    message.split(' ').find_map(find).map(|(_, field, _)| field)
}

/// Returns the words for a form's field, or else its name.
pub(super) fn words_for(field: &'static str) -> &'static str {
    PATHS.iter().find(|(_, name, _)| *name == field).map_or(field, |(_, _, words)| *words)
}

fn find(word: &str) -> Option<(&'static str, &'static str, &'static str)> {
    let word = word.trim_end_matches([':', ',', ';', '.']);
    PATHS.into_iter().chain(GROUPS).find(|(path, _, _)| *path == word)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_whole_paths_are_reworded() {
        let message = "spec.thin or spec.retention.age: see spec.retention, not \"spec.size\"";
        assert_eq!(reworded(message), "spec.thin or the age: see the retention, not \"spec.size\"");
        assert_eq!((field_in(message), field_in("spec.sizes")), (Some("age"), None));
    }

    #[test]
    fn paths_within_a_list_are_reworded() {
        let message = "spec.pools[].disks must be absolute paths";
        assert_eq!(reworded(message), "the disks must be absolute paths");
        assert_eq!(field_in(message), Some("disk"));
    }

    #[test]
    fn a_field_has_the_same_words_under_each_of_its_paths() {
        for (path, field, words) in PATHS {
            assert_eq!(words_for(field), words, "{path}");
        }
    }

    #[test]
    fn every_limit_has_words() {
        for (field, _) in crate::web::actions::LIMITS {
            assert_eq!(field_in(&format!("spec.limits.{field}")), Some(field));
        }
    }
}
