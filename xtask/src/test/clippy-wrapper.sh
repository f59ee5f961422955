#!/bin/sh
# RUSTC_WORKSPACE_WRAPPER of `cargo xtask test`. Clippy compiles the test build of each crate, which contains all its code.
# The other build gets plain rustc: that saves linting it twice, and clippy turns off the MIR optimizations.
# No lint stops the build, since a newer compiler denies more. xtask counts the warnings, and in CI fails on any.
case " $* " in
*" --test "* | *" --cfg test "* | *" --crate-name build_script_build "* | *" --crate-type proc-macro "*) exec clippy-driver "$@" --cap-lints warn ;;
*) exec "$@" --cap-lints warn ;;
esac
