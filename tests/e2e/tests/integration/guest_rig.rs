//! Tests of the guest rig alone.

use basalt_e2e::guest::{Guest, Image, Kernel};

const SCRIPT: &str = "uname -r; echo \"$GREETING\"; host-call note a b; echo $?; host-call missing; echo $?; nvme version; exit 7";

#[test]
#[ignore = "boots guests; cargo xtask test --full runs it"]
fn nightly_a_script_runs_on_every_kernel_calls_the_host_and_gives_its_status() {
    let image = Image::ensure(&mut |text| eprintln!("{text}")).unwrap();
    for kernel in Kernel::ALL {
        let mut called = Vec::new();
        let outcome = Guest::new(&image)
            .kernel(kernel)
            .env("GREETING", "hello, it's me")
            .hook("note", |args| {
                called.push(args.join(" "));
                args.len().try_into().unwrap()
            })
            .run(SCRIPT)
            .unwrap();
        assert_eq!(outcome.status, 7, "{}", outcome.output);
        let release = format!("\n{}.", kernel.series());
        for expected in [&release, "hello, it's me\n2\n127\n", "nvme version"] {
            assert!(outcome.output.contains(expected), "{expected:?} is not in {}", outcome.output);
        }
        assert_eq!(called, ["a b"]);
    }
}
