//! Image of the worker of `kubectl basalt import`, `export` and `migrate`. It has only Debian's tools: the
//! plugin brings the script, `console/cli/src/moving/copy.sh`.

use basalt_kube::packages::Requirement;

pub(super) const NAME: &str = "basalt-transfer";
pub(crate) const TOOLS: &[Requirement] = &[
    Requirement { program: "sh", package: "dash" },
    Requirement { program: "du", package: "coreutils" },
    Requirement { program: "head", package: "coreutils" },
    Requirement { program: "mktemp", package: "coreutils" },
    Requirement { program: "rm", package: "coreutils" },
    Requirement { program: "sleep", package: "coreutils" },
    Requirement { program: "sync", package: "coreutils" },
    Requirement { program: "find", package: "findutils" },
    Requirement { program: "blockdev", package: "util-linux" },
    Requirement { program: "qemu-img", package: "qemu-utils" },
    Requirement { program: "rsync", package: "rsync" },
    Requirement { program: "socat", package: "socat" },
];
