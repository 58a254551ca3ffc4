//! Bar chart of the volume that a pod gets, beside the peers whose writes are as durable.

use super::Table;
use super::contender::Kind;

const SERIES: [(Kind, &str, &str); 4] = [
    (Kind::Attached, "Basalt", "#0969da"),
    (Kind::Vitastor, "Vitastor", "#1a7f37"),
    (Kind::Ceph, "Ceph RBD", "#bc4c00"),
    (Kind::SynchronousDisk, "the bare disk, one copy", "#8c959f"),
];
const WIDTH: u32 = 720;
/// Left edge of the bars, and length of each load's longest.
const BARS_LEFT: f64 = 190.0;
const BAR_LENGTH_MAX: f64 = 450.0;
const LINE_HEIGHT: u32 = 20;

/// Draws the tables of the first folder as SVG. Its own background keeps it legible on a dark page.
pub(super) fn draw(tables: &[Table], rounds: u32) -> String {
    let title = "IOPS of a pod's volume, with checksums and durable writes";
    let note = "Commands have 4 KiB unless a size is named. Each load has its own scale.";
    let mut parts = vec![
        format!(r#"<title>{title}</title><rect width="100%" height="100%" fill="white"/>"#),
        format!(r#"<text x="16" y="28" font-size="16" font-weight="bold">{title}</text>"#),
        format!(r#"<text x="16" y="48">Medians of {rounds} runs. {note}</text>"#),
    ];
    let mut y = 48;
    for table in tables.iter().filter(|table| table.folder == tables[0].folder) {
        y += LINE_HEIGHT * 3 / 2;
        parts.push(format!(r#"<text x="16" y="{y}" font-weight="bold">{}</text>"#, table.name));
        let bars = SERIES.iter().filter_map(|(kind, label, colour)| {
            let row = table.rows.iter().find(|row| row.name == kind.name())?;
            Some((label, colour, row.figures.per_second))
        });
        let most = bars.clone().map(|(.., iops)| iops).fold(1.0, f64::max);
        for (label, colour, iops) in bars {
            y += LINE_HEIGHT;
            let (top, length) = (y - 12, BAR_LENGTH_MAX * iops / most);
            parts.extend([
                format!(r#"<text x="28" y="{y}">{label}</text>"#),
                format!(
                    r#"<rect x="{BARS_LEFT}" y="{top}" width="{length:.0}" height="15" fill="{colour}"/>"#
                ),
                format!(r#"<text x="{:.0}" y="{y}">{iops:.0}</text>"#, BARS_LEFT + length + 6.0),
            ]);
        }
    }
    let size = format!(r#"width="{WIDTH}" viewBox="0 0 {WIDTH} {}""#, y + LINE_HEIGHT);
    let style = r#"role="img" font-family="sans-serif" font-size="13""#;
    format!("<svg xmlns=\"http://www.w3.org/2000/svg\" {size} {style}>\n{}\n</svg>\n", parts.join("\n"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::subject::Figures;
    use crate::volume::Row;

    #[test]
    fn bars_are_proportional_and_leave_out_cached_writes_and_other_folders() {
        let row = |(kind, per_second): (Kind, f64)| {
            let figures = Figures { per_second, ..Figures::default() };
            Row { name: kind.name(), figures, ratios: Vec::new(), bars: Vec::new() }
        };
        let tables = ["disk", "tmpfs"].map(|name| Table {
            folder: Some(name.into()),
            name: name.into(),
            rows: [(Kind::Basalt, 7777.0), (Kind::Attached, 3000.0), (Kind::Ceph, 1000.0)].map(row).into(),
        });
        let chart = draw(&tables, 15);
        assert!(chart.contains(r#"width="450""#) && chart.contains(r#"width="150""#), "{chart}");
        assert!(!chart.contains("7777") && !chart.contains("tmpfs"), "{chart}");
    }
}
