//! Removal of secrets from objects and texts.
//!
//! The first defence is to leave out: the bundle reads no Secret, and objects lose the fields in which other
//! programs keep data. Patterns are the second one, for texts that must stay, such as logs and messages.

use std::sync::LazyLock;

use regex::bytes::Regex;
use serde_json::{Map, Value};

const MARK: &str = "REDACTED";
/// Containers of the release whose names do not begin with `basalt`.
const OTHER_CONTAINERS: [&str; 6] = ["provisioner", "attacher", "resizer", "snapshotter", "pull", "guard"];
/// Beginnings of the annotations that are kept. Others may hold anything, as kubectl's copy of the last
/// applied manifest does.
const ANNOTATIONS: [&str; 6] = [
    "basalt.storage/",
    "csi.volume.kubernetes.io/",
    "pv.kubernetes.io/",
    "storageclass.kubernetes.io/",
    "volume.kubernetes.io/",
    "volumes.kubernetes.io/",
];
/// End of the name of a secret value.
const SECRET_NAME: &str =
    "(?:password|passwd|passphrase|secret|token|credentials?|(?:api|access|private|link|secret)[-_]?key)";

/// Secrets in a text. The first group of a match stays.
static SECRETS: LazyLock<[Regex; 2]> = LazyLock::new(|| {
    let patterns = [
        // A PEM key, also one whose end is cut off.
        r"()-----BEGIN [A-Z ]*PRIVATE KEY-----(?s:.*?)(?:-----END [A-Z ]*PRIVATE KEY-----|\z)".to_owned(),
        [
            // A PEM key whose beginning is cut off.
            r"\A(?s:.*?)-----END [A-Z ]*PRIVATE KEY-----",
            // PEM in base64, a JSON web token, and the keys of NVMe authentication and TLS.
            r"LS0tLS1CRUdJTi[\w+/=]+|eyJ[\w-]{8,}\.[\w-]+\.[\w-]+|(?:DHHC|NVMeTLSkey)-1:[\w+/=:]+",
            &format!(r#"((?i:bearer +|authorization: *basic +|{SECRET_NAME}\\?["']? *[=:] *))(?:\\?"[^"\n]*"|'[^'\n]*'|[^\s,;]+)"#),
            r"(://)[^\s/:@]+:[^\s/@]+@",
        ]
        .join("|"),
    ];
    patterns.map(|pattern| constant(&pattern))
});
static SECRET_FIELD: LazyLock<Regex> = LazyLock::new(|| constant(&format!("(?i){SECRET_NAME}$")));

fn constant(pattern: &str) -> Regex {
    Regex::new(&format!("(?-u){pattern}"))
        .unwrap_or_else(|error| unreachable!("the pattern is a constant: {error}"))
}

/// Returns true for a container that the chart or the operator defines. A webhook may add others.
pub(super) fn is_own_container(name: &str) -> bool {
    name.starts_with("basalt") || OTHER_CONTAINERS.contains(&name)
}

/// Returns a text without its secrets.
pub(super) fn text(text: &[u8]) -> Vec<u8> {
    let [keys, others] = &*SECRETS;
    let kept = format!("${{1}}${{2}}{MARK}");
    others.replace_all(&keys.replace_all(text, MARK.as_bytes()), kept.as_bytes()).into_owned()
}

/// Removes secrets and foreign data from an object or a document.
pub(super) fn object(value: &mut Value) {
    match value {
        Value::String(string) => *string = String::from_utf8_lossy(&text(string.as_bytes())).into_owned(),
        Value::Array(items) => items.iter_mut().for_each(object),
        Value::Object(fields) => {
            fields.remove("managedFields");
            fields.iter_mut().for_each(|(name, value)| field(name, value));
        }
        Value::Null | Value::Bool(_) | Value::Number(_) => {}
    }
}

fn field(name: &str, value: &mut Value) {
    match (name, &mut *value) {
        ("annotations", Value::Object(all)) => {
            all.retain(|key, _| ANNOTATIONS.iter().any(|start| key.starts_with(start)))
        }
        ("containers" | "initContainers" | "ephemeralContainers", Value::Array(all)) => {
            for container in all.iter_mut().filter_map(Value::as_object_mut) {
                if !is_own_container(name_of(container)) {
                    container.retain(|key, _| ["name", "image"].contains(&key.as_str()));
                }
            }
        }
        ("env", Value::Array(all)) => {
            for variable in all.iter_mut().filter_map(Value::as_object_mut) {
                let name = name_of(variable);
                if !name.starts_with("BASALT_") || SECRET_FIELD.is_match(name.as_bytes()) {
                    variable.entry("value").and_modify(|value| *value = MARK.into());
                }
            }
        }
        // A Node's list of the images of all workloads.
        ("images", Value::Array(all)) => all.clear(),
        (_, Value::String(string)) if SECRET_FIELD.is_match(name.as_bytes()) => MARK.clone_into(string),
        _ => {}
    }
    object(value);
}

fn name_of(entry: &Map<String, Value>) -> &str {
    entry.get("name").and_then(Value::as_str).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn redacted(line: &str) -> String {
        String::from_utf8(text(line.as_bytes())).unwrap()
    }

    #[test]
    fn secrets_go_and_their_surroundings_stay() {
        for (given, expected) in [
            ("a\n-----BEGIN EC PRIVATE KEY-----\nx\n-----END EC PRIVATE KEY-----\nb", "a\nREDACTED\nb"),
            ("a\n-----BEGIN PRIVATE KEY-----\nx", "a\nREDACTED"),
            ("x\n-----END PRIVATE KEY-----\nb", "REDACTED\nb"),
            ("Authorization: Bearer abc.def b", "Authorization: Bearer REDACTED b"),
            ("ro,password=x,noatime", "ro,password=REDACTED,noatime"),
            (r#"{"apiKey": "x y", "b": 1}"#, r#"{"apiKey": REDACTED, "b": 1}"#),
            ("http://user:x@proxy:3128", "http://REDACTEDproxy:3128"),
            ("key DHHC-1:00:ab+/=: refused", "key REDACTED refused"),
        ] {
            assert_eq!(redacted(given), expected);
        }
    }

    #[test]
    fn ordinary_lines_stay_whole() {
        let line =
            "--tls-key=/etc/basalt/tls/tls.key https://192.0.2.1:6443/api secretName: basaltd-a größer";
        assert_eq!(redacted(line), line);
    }
}
