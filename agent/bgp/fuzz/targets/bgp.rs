//! The byte stream from a BGP peer.

#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| pintle_bgp::fuzzing::session(input));
