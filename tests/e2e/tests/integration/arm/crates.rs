//! Test programs of the data plane's crates, run in the guest.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

use basalt_e2e::guest::Pages;
use rstest::rstest;

use super::{guest, image, passes};

/// Parts of the names of tests that `quick` leaves out: each takes many seconds unoptimised and emulated.
const SLOW: &[&str] = &[
    "half_open::",
    "layout::journal::",
    "layout::page::",
    "layout::record_pages::",
    "layout::root::",
    "every_flipped_bit",
];
/// The same for `all`: searches over thousands of pool images in memory. Each search takes many minutes under
/// emulation.
const SEARCHES: &[&str] = &[
    "every_crash_state_keeps",
    "a_pool_holds_what_a_map",
    "every_page_in_use_is_guarded",
    "a_superblock_slot_is_made_good",
    "a_group_of_the_journal_is_made_good",
    "many_changed_bits",
    "ageing::",
];
/// Tests that `all` leaves out because they bound processor time, which says nothing under emulation.
const TIMED: &[&str] = &["a_lease_is_renewed_in_time_while_the_links_of_1000"];
/// Crates whose tests are mostly simulations in memory, which no page size can affect. They run only with the
/// large pages.
const SIMULATED: [&str; 5] = ["/agent\t", "/cache\t", "/lvol\t", "/mirror\t", "/replica\t"];

#[test]
#[ignore = "boots a guest and needs tests that are built for Arm; cargo xtask arm runs it"]
fn quick() {
    run(Pages::Large, "4", SLOW, Duration::from_secs(14 * 60));
}

#[rstest]
#[ignore = "boots a guest and needs tests that are built for Arm; cargo xtask arm runs it"]
fn all(#[values(Pages::Small, Pages::Large)] pages: Pages) {
    run(pages, "64", &[SEARCHES, TIMED].concat(), Duration::from_secs(90 * 60));
}

/// Runs the programs of `BASALT_ARM_TESTS`: on each line the folder of a crate, a tab, and a program. `cases`
/// is the number for property tests.
fn run(pages: Pages, cases: &str, skipped: &[&str], deadline: Duration) {
    let list = std::env::var("BASALT_ARM_TESTS").expect("cargo xtask arm names the programs");
    let is_due = |line: &&str| matches!(pages, Pages::Large) || !SIMULATED.iter().any(|it| line.contains(it));
    let list: String = list.split_inclusive('\n').filter(is_due).collect();
    // Tests find golden files, the manual and basaltd by the paths of their build, so the guest gets those
    // folders in the same places.
    let manual = Path::new(env!("CARGO_MANIFEST_DIR")).ancestors().nth(2).unwrap().join("docs");
    let folders: BTreeSet<&str> = list
        .lines()
        .flat_map(|line| {
            let (source, program) = line.split_once('\t').unwrap();
            [Path::new(source).parent(), Path::new(program).ancestors().nth(2)]
        })
        .map(|folder| folder.unwrap().to_str().unwrap())
        .chain(manual.to_str())
        .collect();
    let shares = folders.iter().enumerate().flat_map(|(index, folder)| {
        let folder = folder.replace(',', ",,");
        [
            "-virtfs".to_owned(),
            format!("local,path={folder},mount_tag=share{index},security_model=none,readonly=on"),
        ]
    });
    let image = image(pages);
    let guest = guest(&image, pages)
        .qemu_args(shares)
        .env("SHARES", &Vec::from_iter(folders.iter().copied()).join("\n"))
        .env("PROGRAMS", list.trim_end())
        .env("PROPTEST_CASES", cases)
        .env("SKIPPED", &skipped.iter().map(|name| format!(" --skip={name}")).collect::<String>())
        .env("ADDRESS", "")
        .env("PORT", "")
        .hook("running", |words| {
            // Progress: the guest's output is shown only at its end.
            eprintln!("     Running {} in the Arm guest", words.join(" "));
            0
        })
        .deadline(deadline);
    passes(guest, include_str!("crates.sh"));
}
