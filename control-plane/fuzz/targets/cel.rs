//! CEL expressions, and the objects that they are evaluated on.

#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| pintle_control_plane::fuzzing::cel(input));
