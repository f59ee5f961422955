//! The running kernel's version. Prefer a probe where there is one: distributions backport features.

/// `uname -r`.
pub fn release() -> String {
    let uname = rustix::system::uname();
    uname.release().to_string_lossy().into_owned()
}

/// Whether `release` is this major and minor version, or a later one.
pub fn is_at_least(release: &str, version: [u32; 2]) -> bool {
    let numbers = release.split(|it: char| !it.is_ascii_digit());
    numbers.map_while(|it| it.parse::<u32>().ok()).ge(version)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn releases_compare_numerically() {
        for release in ["6.8", "6.8+", "6.12.47+rpt-rpi-2712", "7.0-rc1", "10.1.0"] {
            assert!(is_at_least(release, [6, 8]), "{release}");
        }
        for release in ["6.1.74-v8-16k+", "5.14.0-503.el9.aarch64", "6", ""] {
            assert!(!is_at_least(release, [6, 8]), "{release}");
        }
    }
}
