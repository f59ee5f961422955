//! Zeroed values without `memset`, which the linker turns into a call of a loop over single bytes.

static ZERO: u32 = 0;

/// A value of `WORDS` words, all of them 0.
///
/// # Safety
///
/// All zeros must be a valid `T`.
#[inline(always)]
pub(crate) unsafe fn zeroed<T, const WORDS: usize>() -> T {
    const { assert!(size_of::<T>() == size_of::<[u32; WORDS]>()) };
    // SAFETY: it is a static. Volatile hides its value from the compiler.
    let zero = unsafe { (&raw const ZERO).read_volatile() };
    // SAFETY: the sizes are equal, and the caller vouches for the value.
    unsafe { core::mem::transmute_copy(&[zero; WORDS]) }
}
