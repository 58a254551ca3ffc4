//! Sleeps in tests. A test that sleeps depends on the machine's speed; tests/wait has what it uses instead.

use std::path::Path;

use super::Finding;

/// Code that may sleep: the helper itself, benchmarks, the fuzzer's watchdog, and the process 1 of a guest.
const MAY_SLEEP: &[&str] = &[
    "tests/wait/",
    "tests/bench/",
    "tests/e2e/src/bin/basalt-figures.rs",
    "tests/fuzz/src/run.rs",
    "tests/e2e/guest/",
];

pub(super) fn judge(path: &Path, text: &str) -> Vec<Finding> {
    if MAY_SLEEP.iter().any(|place| path.starts_with(place)) {
        return Vec::new();
    }
    let is_rust = path.extension().is_some_and(|extension| extension == "rs");
    let mut in_test = path.iter().any(|part| part == "tests" || part == "tests.rs");
    let mut findings = Vec::new();
    for (index, line) in text.lines().enumerate() {
        in_test |= line.starts_with("mod tests {");
        if in_test && if is_rust { sleeps_in_rust(line) } else { sleeps_in_shell(line) } {
            let message =
                "a test does not sleep: wait for its goal with `eventually` of tests/wait".to_owned();
            findings.push(Finding { path: path.to_owned(), line: Some(index + 1), message });
        }
    }
    findings
}

/// Finds calls and imports of the real clocks' sleeps. A reactor's `sleep` is a method, and runs on the
/// simulator's clock.
fn sleeps_in_rust(line: &str) -> bool {
    let code = line.split("//").next().unwrap_or_default().trim();
    let names_module = ["thread::", "time::"].iter().any(|module| code.contains(module));
    // tokio's function may be named without a call: `until_async` takes it.
    let calls =
        ["thread::sleep", "time::sleep(", "time::sleep_until("].iter().any(|call| code.contains(call));
    calls || (code.starts_with("use ") && names_module && words(code).any(|word| word == "sleep"))
}

fn sleeps_in_shell(line: &str) -> bool {
    let code = line.split_whitespace().take_while(|word| !word.starts_with('#'));
    code.flat_map(words).any(|word| word == "sleep" || word == "usleep")
}

fn words(code: &str) -> impl Iterator<Item = &str> {
    code.split(|letter: char| !letter.is_alphanumeric() && letter != '_')
}

#[cfg(test)]
mod tests {
    use super::*;

    fn lines(path: &str, text: &str) -> Vec<usize> {
        judge(Path::new(path), &text.replace("nap", "sleep")).iter().filter_map(|found| found.line).collect()
    }

    #[test]
    fn sleeps_are_found_in_tests_and_only_there() {
        let rust = "thread::nap(A);\nhandle.nap(A);\nmod tests {\nuse std::thread::{self, nap};\ntokio::time::nap(A);\n";
        assert_eq!(lines("csi/src/a.rs", rust), [4, 5]);
        assert_eq!(lines("csi/tests/a.rs", rust), [1, 4, 5]);
        assert_eq!(lines("tests/bench/src/a.rs", rust), [0; 0]);
        let rust =
            "use std::{\n    thread::nap,\n};\ntime::nap_until(A);\nuntil_async(A, B, time::nap, C);\n";
        assert_eq!(lines("csi/tests/a.rs", rust), [2, 4]);
        let shell = "# nap\nuntil up; do nap 1; done\npause 1 'why' # nap\n[ ${#a} = 0 ] && nap 1\n";
        assert_eq!(lines("tests/e2e/tests/a.sh", shell), [2, 4]);
    }
}
