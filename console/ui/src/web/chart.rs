//! Charts of IOPS, bandwidth and latency, as SVG.

use maud::{Markup, html};

use crate::stats::{Flow, Frame, History, Io, WINDOW};
use crate::words::Unit;

/// Size of the drawing in its own units; the style sheet stretches it.
const WIDTH: f64 = 300.0;
const HEIGHT: f64 = 100.0;

/// Age in seconds and rates of one frame; no rates if its daemon did not answer.
type Sample = (f64, Option<Io>);
type Measure = fn(Flow) -> Option<f64>;

/// Returns the three charts of the rates that `pick` takes from each frame.
pub(super) fn charts(history: &History, pick: impl Fn(&Frame) -> Option<Io>) -> Markup {
    let newest = history.frames.back().map(|frame| frame.at);
    let age = |frame: &Frame| newest.map_or(0.0, |newest| newest.duration_since(frame.at).as_secs_f64());
    let samples: Vec<Sample> = history.frames.iter().map(|frame| (age(frame), pick(frame))).collect();
    html! {
        section aria-label="Live I/O" {
            div.charts {
                (chart("IOPS", Unit::Count, &samples, |flow| Some(flow.operations)))
                (chart("Bandwidth", Unit::BytesPerSecond, &samples, |flow| Some(flow.bytes)))
                (chart("Mean latency", Unit::Seconds, &samples, Flow::latency))
            }
            @if let Some(error) = history.errors.first() {
                p.note {
                    "Rates are incomplete: " (error)
                    @if history.errors.len() > 1 { " (and " (history.errors.len() - 1) " more)" }
                }
            }
        }
    }
}

fn chart(title: &str, unit: Unit, samples: &[Sample], measure: Measure) -> Markup {
    let now = samples.last().and_then(|(_, io)| *io);
    let minutes =
        (samples.first().map_or(0.0, |(age, _)| *age) / 60.0).ceil().clamp(1.0, WINDOW.as_secs_f64() / 60.0);
    let values =
        samples.iter().filter_map(|(_, io)| *io).flat_map(|io| [io.read, io.write]).filter_map(measure);
    let peak = values.fold(0.0, f64::max);
    let series = |flow: fn(Io) -> Flow| {
        let point = |(age, io): &Sample| {
            let height = measure(flow((*io)?))? / if peak > 0.0 { peak } else { 1.0 };
            Some((WIDTH * (1.0 - age / 60.0 / minutes), HEIGHT * (1.0 - 0.94 * height)))
        };
        paths(&samples.iter().map(point).collect::<Vec<_>>())
    };
    html! {
        figure.card.chart {
            figcaption {
                div { span.label { (title) } strong { (unit.format(now.and_then(|io| measure(io.both())))) } }
                div.legend {
                    span.read { "read " b { (unit.format(now.and_then(|io| measure(io.read)))) } }
                    span.write { "write " b { (unit.format(now.and_then(|io| measure(io.write)))) } }
                }
            }
            svg viewBox={ "0 0 " (WIDTH) " " (HEIGHT) } preserveAspectRatio="none" aria-hidden="true" {
                path.grid d="M0 6H300M0 53H300M0 100H300" {}
                @for (class, (line, area)) in [("read", series(|io| io.read)), ("write", series(|io| io.write))] {
                    g class=(class) { path.area d=(area) {} path.line d=(line) {} }
                }
            }
            div.axis {
                span { (minutes) " min ago" }
                span { @if peak > 0.0 { "peak " (unit.format(Some(peak))) } }
                span { "now" }
            }
        }
    }
}

/// Returns the paths of a line and of the area below it. Both have a gap where a point is missing.
fn paths(points: &[Option<(f64, f64)>]) -> (String, String) {
    let (mut line, mut area) = (String::new(), String::new());
    for run in points.split(Option::is_none) {
        let (Some(Some((left, _))), Some(Some((right, _)))) = (run.first(), run.last()) else { continue };
        let run: Vec<_> = run.iter().flatten().map(|(x, y)| format!("{x:.1} {y:.1}")).collect();
        let run = run.join("L");
        line += &format!("M{run}h0");
        area += &format!("M{left:.1} {HEIGHT}L{run}L{right:.1} {HEIGHT}z");
    }
    (line, area)
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_missing_point_is_a_gap_and_not_a_zero() {
        let (line, _) = super::paths(&[None, Some((1.0, 2.0)), Some((3.0, 4.0)), None, Some((7.0, 8.0))]);
        assert_eq!(line, "M1.0 2.0L3.0 4.0h0M7.0 8.0h0");
    }
}
