#!/bin/sh
# RUSTC_WRAPPER of a build without PIC. Some dependencies also declare a shared library, which cannot be linked without it.
case " $* " in
*" --crate-type cdylib "*) exec "$@" -Crelocation-model=pic ;;
*) exec "$@" ;;
esac
