# Written by `cargo xtask budget --record`; see "Budget" in xtask/README.md.
# code: KiB of each crate in the release binary. steps, tests: percent of the time of `cargo xtask test`.
{}
