//! Replaces glibc's `bcmp`, which the compiler calls for `==` on strings and slices.
//!
//! On a CPU with AVX-512, glibc reads short operands with a masked load, even if their length is 0. An empty Rust
//! string has a dangling pointer, so the CPU must suppress a page fault, which takes about 250 ns in place of 1 ns.
//! The name of Kubernetes' core group is empty, and each request compares it dozens of times.
#![expect(unsafe_code, reason = "a C function")]

use nix::libc::{c_int, c_void, memcmp};

/// Returns 0 if the operands are equal.
///
/// # Safety
///
/// Unless `length` is 0, both pointers must be valid for reads of so many bytes.
// SAFETY: this has the signature and the behaviour of bcmp(3), and glibc's own symbol is weak.
#[unsafe(no_mangle)]
unsafe extern "C" fn bcmp(one: *const c_void, other: *const c_void, length: usize) -> c_int {
    if length == 0 {
        return 0;
    }
    // SAFETY: the caller's promise is the one that memcmp needs.
    unsafe { memcmp(one, other, length) }
}

#[cfg(test)]
mod tests {
    use std::hint::black_box;

    #[test]
    fn strings_compare_by_their_bytes() {
        let words = ["", "pods", "pads", "podz"];
        for (i, one) in words.iter().enumerate() {
            for (j, other) in words.iter().enumerate() {
                assert_eq!(black_box((*one).to_owned()) == *black_box(*other), i == j);
            }
        }
    }
}
