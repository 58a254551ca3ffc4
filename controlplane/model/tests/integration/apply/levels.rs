//! The table of feature levels, its page in the manual, and the step to the newest level.

use super::*;

const PAGE: &str = include_str!("../../../../../docs/reference/feature-levels.md");

/// Replaces each Markdown link by its text.
fn without_links(line: &str) -> String {
    let mut parts = line.split("](");
    let first = parts.next().unwrap().to_owned();
    parts.fold(first, |text, part| text + part.split_once(')').unwrap().1).replace('[', "")
}

#[test]
fn the_manual_has_the_table_of_levels() {
    let newest = FeatureLevel::SUPPORTED;
    let rows = (FeatureLevel::FLOOR.0..=newest.0)
        .map(FeatureLevel)
        .map(|level| format!("| {level} | {} | {} |", level.node_protocol(), level.features().join("; ")));
    let written = PAGE.lines().filter(|line| line.starts_with('|')).skip(2).map(without_links);
    assert_eq!(Vec::from_iter(written), Vec::from_iter(rows));
    for words in [
        format!("raise-level {newest}\n"),
        format!("levels 20 to {newest}, and speaks versions 17 to {} ", newest.node_protocol()),
    ] {
        assert!(PAGE.contains(&words), "the page lacks {words:?}");
    }
}

#[test]
fn released_levels_keep_their_node_protocols() {
    assert_eq!([1, 20].map(|level| FeatureLevel(level).node_protocol()), [17, 17]);
    assert_eq!(FeatureLevel(u32::MAX).node_protocol(), FeatureLevel::SUPPORTED.node_protocol());
}

#[test]
fn golden_level_20_stays_readable() {
    // The cluster has no node, so that the features of the level do not change these files.
    let mut state = State::at_level(FeatureLevel(19));
    let found = Command::new(Timestamp(1), None, Body::Bootstrap { cluster: ClusterId::from_random(1) });
    let raise = Command::new(Timestamp(1), None, Body::SetFeatureLevel { level: FeatureLevel::RELEASE_0_3 });
    state.apply(Revision(1), &found).result.unwrap();
    state.apply(Revision(2), &raise).result.unwrap();
    check_golden("command-20-raise", &raise.encode().unwrap());
    check_golden("state-20", &state.encode().unwrap());
    assert_eq!(State::decode(&state.encode().unwrap()).unwrap(), state);
}
