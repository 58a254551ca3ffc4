#!/bin/bash
# rustc.sh RUSTC ARGUMENT...: cargo's RUSTC_WRAPPER for the profile `test`. It builds a crate's test programs
# without optimisation, which a profile can do only together with the crate's library.
#
# Such a program compiles the crate's generic and async code again, and optimising that takes longer than its
# tests run. The integration tests of pools are the exception: they check thousands of crash states.
set -euo pipefail
arguments=" $* "
if [[ $arguments == *" --test "* && $arguments == *" opt-level=1 "* && $arguments != *lvol/tests/* ]]; then
    # Of two values rustc takes the last.
    exec "$@" -C opt-level=0
fi
exec "$@"
