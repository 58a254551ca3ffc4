//! Progress and results of a load, as text and as JSON.

use std::time::Duration;

use basalt_nvmf_tcp::host::{LoadFailure, LoadReport};
use indicatif::{ProgressBar, ProgressStyle};
use serde_json::{Value, json};

use super::connection::Target;
use crate::output::{Format, bytes, print_json, print_table, table};

/// Returns a progress bar on standard error; hidden for JSON output.
pub(super) fn bar(format: Format, doing: &'static str, template: &str) -> ProgressBar {
    if format == Format::Json {
        return ProgressBar::hidden();
    }
    let style = ProgressStyle::with_template(template);
    let bar = ProgressBar::new(1).with_message(doing);
    // Templates are constants of the callers.
    match style {
        Ok(style) => bar.with_style(style.progress_chars("=> ")),
        Err(_) => bar,
    }
}

pub(super) fn show(
    target: &Target,
    reports: &[(&'static str, LoadReport)],
    format: Format,
) -> anyhow::Result<()> {
    if format == Format::Json {
        let passes = reports.iter().map(|(pass, report)| document(pass, report)).collect::<Vec<_>>();
        return print_json(
            &json!({ "volume": target.name, "address": target.options.paths.first().map(ToString::to_string), "passes": passes }),
        );
    }
    let mut shown =
        table(["pass", "commands", "iops", "bandwidth", "mean", "p50", "p90", "p99", "p99.9", "transport"]);
    for (pass, report) in reports {
        let (iops, rate) = rates(report);
        let quantile = |per_mille| format!("{} us", micros(report.latency.quantile(per_mille)));
        shown.add_row([
            (*pass).to_owned(),
            report.commands.to_string(),
            iops.to_string(),
            format!("{}/s", bytes(rate)),
            format!("{} us", micros(report.latency.mean())),
            quantile(500),
            quantile(900),
            quantile(990),
            quantile(999),
            report.transport.to_owned(),
        ]);
    }
    print_table(&shown, "");
    Ok(())
}

/// Failed commands by kind, the most frequent first.
pub(super) fn failures(failures: &[(LoadFailure, u64)]) -> String {
    let all: u64 = failures.iter().map(|(_, count)| count).sum();
    if let [(failure, count)] = failures {
        return format!("{count} commands failed with {failure}");
    }
    let mut kinds = failures.to_vec();
    kinds.sort_by_key(|(_, count)| std::cmp::Reverse(*count));
    let kinds = kinds.iter().map(|(failure, count)| format!("{count} with {failure}"));
    format!("{all} commands failed, {}", kinds.collect::<Vec<_>>().join(", "))
}

fn document(pass: &str, report: &LoadReport) -> Value {
    let (iops, rate) = rates(report);
    let quantile = |per_mille| micros(report.latency.quantile(per_mille));
    json!({
        "pass": pass, "commands": report.commands, "failed": report.failed, "corrupt": report.corrupt,
        "failures": report.failures.iter().map(failure_document).collect::<Vec<_>>(),
        "transport": report.transport,
        "bytes": report.bytes, "seconds": report.elapsed.as_secs_f64(), "iops": iops, "bytesPerSecond": rate,
        "latencyMicroseconds": { "mean": micros(report.latency.mean()), "p50": quantile(500),
            "p90": quantile(900), "p99": quantile(990), "p999": quantile(999) },
    })
}

fn failure_document((failure, count): &(LoadFailure, u64)) -> Value {
    json!({ "status": failure.to_string(), "commands": count })
}

/// Commands and bytes per second.
fn rates(report: &LoadReport) -> (u64, u64) {
    let nanos = report.elapsed.as_nanos().max(1);
    let per_second =
        |count: u64| u64::try_from(u128::from(count) * 1_000_000_000 / nanos).unwrap_or(u64::MAX);
    (per_second(report.commands), per_second(report.bytes))
}

fn micros(duration: Duration) -> u64 {
    u64::try_from(duration.as_micros()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use basalt_nvme_wire::Status;
    use basalt_nvmf_host::QueueError;

    use super::*;

    #[test]
    fn failures_are_told_in_words_with_their_counts() {
        let kinds = [
            (LoadFailure::Status(Status::LBA_OUT_OF_RANGE.dnr()), 2),
            (LoadFailure::Status(Status::WRITE_FAULT), 127),
            (LoadFailure::Queue(QueueError::DataDigest), 1),
        ];
        assert_eq!(
            failures(&kinds),
            "130 commands failed, 127 with Write Fault, 2 with LBA Out of Range (do not retry), \
             1 with data was damaged on its way (its checksum does not match)"
        );
        assert_eq!(failures(&kinds[1..2]), "127 commands failed with Write Fault");
        assert_eq!(failure_document(&kinds[1]), json!({ "status": "Write Fault", "commands": 127 }));
    }
}
