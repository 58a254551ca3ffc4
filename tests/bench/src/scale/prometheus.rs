//! Reading of pages of metrics.

/// Returns the labels and the value of each series of a metric, in Prometheus's text format.
pub(crate) fn series<'a>(page: &'a str, metric: &'a str) -> impl Iterator<Item = (&'a str, f64)> {
    page.lines().filter_map(move |line| {
        let (labels, value) = line.strip_prefix(metric)?.strip_prefix('{')?.rsplit_once("} ")?;
        Some((labels, value.parse().ok()?))
    })
}

/// Returns the value of a label that has no comma; empty if the label is missing.
pub(super) fn label<'a>(labels: &'a str, name: &str) -> &'a str {
    let found = labels.split(',').filter_map(|pair| pair.split_once('=')).find(|(key, _)| *key == name);
    found.map_or("", |(_, value)| value.trim_matches('"'))
}
