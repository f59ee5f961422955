//! Name lookups of a statically linked glibc.
//!
//! It would `dlopen` the modules that the host's nsswitch.conf lists. Those are built for the host's glibc, and some
//! crash a static program (<https://github.com/rust-lang/rust/issues/100711>).

use std::ffi::{c_char, c_int};
use std::io;

unsafe extern "C" {
    /// Declared in <nss.h>.
    fn __nss_configure_lookup(database: *const c_char, services: *const c_char) -> c_int;
}

/// Restricts lookups to `files` and `dns`, which are built into glibc since 2.34. Call it before any thread starts.
pub fn use_builtin_nss() -> io::Result<()> {
    // `passwd` gives the home directory if HOME is unset.
    for (database, services) in [(c"hosts", c"files dns"), (c"passwd", c"files")] {
        // SAFETY: both strings are static and end with a NUL. glibc replaces one pointer and never frees the old list.
        if unsafe { __nss_configure_lookup(database.as_ptr(), services.as_ptr()) } != 0 {
            return Err(io::Error::last_os_error());
        }
    }
    Ok(())
}
