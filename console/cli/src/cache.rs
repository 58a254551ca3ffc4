//! Caches of pools, as a table and as JSON.

use basalt_model::{CacheObserved, CacheState, Node, PoolName};
use basalt_plan::{cache_resource, cache_status};
use serde_json::{Value, json};

use crate::document::problem;
use crate::output::{bytes, print_line, print_table, table};

/// Prints a table of the caches, if there are any.
pub(crate) fn print(nodes: &[Node]) {
    let rows: Vec<_> = nodes.iter().flat_map(rows).collect();
    if !rows.is_empty() {
        let mut shown =
            table(["node", "pool", "cache", "mode", "capacity", "used", "hits", "dirty", "cleaning"]);
        shown.add_rows(rows);
        print_line("");
        print_table(&shown, "");
    }
}

/// Returns the settings and the state of a pool's cache. A cache that is being removed has no settings.
pub(crate) fn document(node: &Node, pool: &PoolName) -> Option<Value> {
    let spec = node.spec.pools.get(pool).and_then(|pool| pool.cache.as_ref());
    let seen = node.observed.pools.get(pool).and_then(|pool| pool.cache.as_ref());
    let status = seen.map(|seen| cache_status(seen, node.liveness.is_live()));
    (spec.is_some() || seen.is_some()).then(|| {
        json!({
            "spec": spec.map(cache_resource),
            "state": status.as_ref().map_or(basalt_crds::cache::CacheState::Unknown, |status| status.state),
            "mode": status.as_ref().map(|status| status.mode),
            "capacityBytes": seen.map(|seen| seen.capacity),
            "usedBytes": seen.map(|seen| seen.used),
            "dirtyBytes": seen.map(|seen| seen.dirty),
            "hitPercent": seen.and_then(|seen| seen.hit_percent),
            "cleanedBytesPerSecond": seen.map(|seen| seen.cleaned_per_second),
            "problem": problem(seen.and_then(|seen| seen.problem.as_ref())),
        })
    })
}

fn reported(node: &Node) -> impl Iterator<Item = (&PoolName, &CacheObserved)> {
    node.observed.pools.iter().filter_map(|(name, pool)| Some((name, pool.cache.as_ref()?)))
}

fn rows(node: &Node) -> impl Iterator<Item = [String; 9]> {
    reported(node).map(|(pool, seen)| {
        let status = cache_status(seen, node.liveness.is_live());
        [
            node.name.to_string(),
            pool.to_string(),
            format!("{:?}", status.state),
            format!("{:?}", status.mode),
            bytes(seen.capacity.0),
            bytes(seen.used.0),
            seen.hit_percent.map_or_else(String::new, |percent| format!("{percent}%")),
            if seen.state == CacheState::Lost { "unknown".into() } else { bytes(seen.dirty.0) },
            format!("{}/s", bytes(seen.cleaned_per_second.0)),
        ]
    })
}

#[cfg(test)]
mod tests {
    use basalt_model::{Bytes, CacheMode, Liveness, Timestamp};

    use super::*;

    #[test]
    fn a_cache_is_shown_as_reported_while_its_node_is_live() {
        let (mut node, pool) = (crate::document::tests::a_node(), "fast".parse().unwrap());
        assert_eq!((document(&node, &pool), rows(&node).count()), (None, 0));
        node.observed.pools.get_mut(&pool).unwrap().cache = Some(CacheObserved {
            state: CacheState::Offline,
            mode: CacheMode::WriteBack,
            capacity: Bytes(9),
            used: Bytes(8),
            dirty: Bytes(7),
            hit_percent: Some(93),
            cleaned_per_second: Bytes(6),
            problem: None,
        });
        assert_eq!(document(&node, &pool).unwrap()["state"], "Unknown");
        let is_listed = |node: &Node| {
            let records =
                basalt_problems::Records { nodes: std::slice::from_ref(node), ..Default::default() };
            records
                .findings()
                .iter()
                .any(|it| it.line().starts_with("node node-1, pool fast: CacheOffline: "))
        };
        assert!(!is_listed(&node));
        node.liveness = Liveness::Live { since: Timestamp(1) };
        assert_eq!(document(&node, &pool).unwrap()["dirtyBytes"], 7);
        let row = rows(&node).next().unwrap();
        assert_eq!([&row[2], &row[3], &row[6]], ["Offline", "WriteBack", "93%"]);
        assert!(is_listed(&node));
    }
}
