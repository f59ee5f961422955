//! The running kernel's version, for messages only. Features are probed, because distributions backport them.

/// `uname -r`.
pub fn release() -> String {
    let uname = rustix::system::uname();
    uname.release().to_string_lossy().into_owned()
}
