//! References as arguments of global functions. The verifier assumes that they may be null, and the compiler would remove
//! a check of that.

use core::ptr;

#[inline(always)]
pub(crate) fn opaque<T>(mut pointer: *mut T) -> *mut T {
    // SAFETY: the register keeps its value. Without an instruction, the kernel would refuse the line information.
    unsafe { core::arch::asm!("{0} = {0}", inout(reg) pointer, options(nostack)) };
    pointer
}

#[inline(always)]
pub(crate) fn checked<T>(argument: &T) -> Option<&T> {
    // SAFETY: it is the same reference.
    unsafe { opaque(ptr::from_ref(argument).cast_mut()).as_ref() }
}

#[inline(always)]
pub(crate) fn checked_mut<T>(argument: &mut T) -> Option<&mut T> {
    // SAFETY: it is the same reference.
    unsafe { opaque(ptr::from_mut(argument)).as_mut() }
}
