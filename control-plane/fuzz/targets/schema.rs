//! The schema of a CustomResourceDefinition, and its objects.

#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| pintle_control_plane::fuzzing::schema(input));
