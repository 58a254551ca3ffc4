//! Chart of a run as SVG: transactions, pauses and space over time, with the faults as bands.

use std::collections::BTreeMap;
use std::ops::Range;

use crate::level::Point;

const STEP_SECONDS: f64 = 5.0;
const LEFT: f64 = 60.0;
const WIDTH: f64 = 1000.0;
const PANEL_HEIGHT: f64 = 150.0;
const COLOURS: [&str; 5] = ["#0072b2", "#d55e00", "#009e73", "#cc79a7", "#444444"];

/// Series by name.
pub(crate) type Lines = BTreeMap<String, Vec<Point>>;

/// Returns the longest time since a commit at any moment of `period`. The commits are sorted times.
pub(crate) fn longest_pause(commits: &[f64], period: &Range<f64>) -> f64 {
    let Range { start, end } = indexes(commits, period);
    let times = [&commits[start.saturating_sub(1)..end], &[period.end]].concat();
    times.windows(2).map(|pair| pair[1] - pair[0]).fold(0.0, f64::max)
}

/// Draws a run. No name may need escaping in XML.
pub(crate) fn draw(
    run: &Range<f64>,
    commits: &[f64],
    space: &Lines,
    faults: &[(String, Range<f64>)],
) -> String {
    let mut svg = vec![
        "<svg xmlns='http://www.w3.org/2000/svg' viewBox='0 0 1200 740' \
         font-family='sans-serif' font-size='11'>"
            .to_owned(),
        "<rect width='1200' height='740' fill='white'/>".to_owned(),
    ];
    let last = faults.last().map_or(LEFT, |(_, period)| abscissa(run, period.end));
    for (index, (name, period)) in faults.iter().enumerate() {
        let left = abscissa(run, period.start);
        let width = abscissa(run, period.end) - left;
        svg.push(format!(
            "<rect x='{left:.1}' y='130' width='{width:.1}' height='580' fill='#eee' stroke='white'/>"
        ));
        // Short faults are narrower than their names, so the names are spread evenly.
        let label = LEFT + (last - LEFT) * index as f64 / faults.len() as f64;
        svg.push(format!("<path d='M{label:.1} 102L{left:.1} 130' stroke='#bbb'/>"));
        svg.push(format!("<text transform='translate({label:.1} 100) rotate(-60)'>{name}</text>"));
    }
    let (mut rates, mut pauses) = (Vec::new(), Vec::new());
    let ends = (1..u32::MAX).map(|step| run.start + f64::from(step) * STEP_SECONDS);
    for end in ends.take_while(|end| *end <= run.end) {
        let step = end - STEP_SECONDS..end;
        rates.push((end, indexes(commits, &step).len() as f64 / STEP_SECONDS));
        pauses.push((end, longest_pause(commits, &step)));
    }
    svg.extend(panel(run, 160.0, "Transactions per second", &Lines::from([(String::new(), rates)])));
    svg.extend(panel(run, 360.0, "Pause in seconds", &Lines::from([(String::new(), pauses)])));
    svg.extend(panel(run, 560.0, "Space in MiB", space));
    for sixth in 0..=6 {
        let seconds = (run.end - run.start) * f64::from(sixth) / 6.0;
        let (x, minutes) = (abscissa(run, run.start + seconds), seconds / 60.0);
        svg.push(format!("<text x='{x:.1}' y='728' text-anchor='middle'>{minutes:.1} min</text>"));
    }
    svg.join("\n") + "\n</svg>\n"
}

fn panel(run: &Range<f64>, top: f64, title: &str, lines: &Lines) -> Vec<String> {
    let highest = lines.values().flatten().map(|point| point.1).fold(1.0, f64::max).ceil();
    let bottom = top + PANEL_HEIGHT;
    let mut svg = vec![
        format!("<text x='{LEFT}' y='{top}' dy='-10' font-weight='bold'>{title}</text>"),
        format!("<path d='M{LEFT} {top}V{bottom}h{WIDTH}' fill='none' stroke='black'/>"),
        format!("<text x='55' y='{top}' dy='4' text-anchor='end'>{highest}</text>"),
        format!("<text x='55' y='{bottom}' text-anchor='end'>0</text>"),
    ];
    let place = |&(time, value): &Point| {
        format!("{:.1},{:.1}", abscissa(run, time), bottom - value / highest * PANEL_HEIGHT)
    };
    for (row, (name, points)) in lines.iter().enumerate() {
        let (colour, points) =
            (COLOURS[row % COLOURS.len()], Vec::from_iter(points.iter().map(place)).join(" "));
        svg.push(format!("<polyline points='{points}' fill='none' stroke='{colour}'/>"));
        svg.push(format!("<text x='1070' y='{top}' dy='{}' fill='{colour}'>{name}</text>", row * 15));
    }
    svg
}

fn abscissa(run: &Range<f64>, time: f64) -> f64 {
    LEFT + WIDTH * (time - run.start) / (run.end - run.start).max(1.0)
}

fn indexes(commits: &[f64], period: &Range<f64>) -> Range<usize> {
    commits.partition_point(|time| *time < period.start)..commits.partition_point(|time| *time < period.end)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pause_counts_from_the_last_commit_and_need_not_end() {
        let pauses =
            [0.0..3.0, 5.0..11.0, 20.0..30.0].map(|period| longest_pause(&[1.0, 2.0, 10.0], &period));
        assert_eq!(pauses, [1.0, 8.0, 20.0]);
    }

    #[test]
    fn lines_and_faults_are_drawn_to_scale() {
        let space = Lines::from([("pool".to_owned(), vec![(100.0, 0.0), (110.0, 8.0)])]);
        let commits = [100.0, 101.0, 102.0, 103.0, 104.0];
        let svg = draw(&(100.0..110.0), &commits, &space, &[("Cut".to_owned(), 105.0..110.0)]);
        let lines = ["'560.0,160.0 1060.0,310.0'", "'560.0,485.0 1060.0,360.0'", "'60.0,710.0 1060.0,560.0'"];
        assert!(lines.iter().all(|line| svg.contains(line)), "{svg}");
        assert!(svg.contains("x='560.0' y='130' width='500.0'") && svg.contains(">Cut<"), "{svg}");
        assert!(!draw(&(0.0..0.0), &[], &Lines::new(), &[]).contains("NaN"));
    }
}
