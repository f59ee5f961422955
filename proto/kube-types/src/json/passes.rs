//! Counts the objects that a thread decodes from JSON text or encodes as such, so that tests can pin the cost of a write.

use std::cell::Cell;

thread_local! {
    static DECODES: Cell<u64> = const { Cell::new(0) };
    static ENCODES: Cell<u64> = const { Cell::new(0) };
}

/// Counts a decode.
pub fn decoded() {
    DECODES.set(DECODES.get() + 1);
}

/// Counts an encode.
pub fn encoded() {
    ENCODES.set(ENCODES.get() + 1);
}

/// This thread's decodes and encodes so far.
pub fn count() -> [u64; 2] {
    [DECODES.get(), ENCODES.get()]
}
