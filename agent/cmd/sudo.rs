//! The command line that runs this binary through sudo.

use std::path::Path;

/// The directories that sudo's `secure_path` has on every distribution. RHEL's lacks even /usr/local/bin.
const SECURE_PATH: [&str; 4] = ["/usr/bin", "/usr/sbin", "/bin", "/sbin"];

/// `sudo pintle ARGUMENTS`, with the binary's path where sudo might not find it.
pub(crate) fn hint(arguments: &str) -> String {
    let binary = std::env::current_exe().unwrap_or_else(|_| "pintle".into());
    format!("sudo {} {arguments}", word(&binary))
}

fn word(binary: &Path) -> String {
    let is_found = |dir| binary == Path::new(dir).join("pintle");
    if SECURE_PATH.into_iter().any(is_found) {
        return "pintle".to_owned();
    }
    let path = binary.display().to_string();
    if path
        .chars()
        .all(|character| character.is_alphanumeric() || "/._-".contains(character))
    {
        return path;
    }
    format!("'{}'", path.replace('\'', r"'\''"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_binary_outside_the_secure_path_is_named_in_full() {
        for (binary, expected) in [
            ("/usr/bin/pintle", "pintle"),
            ("/home/a/.cargo/bin/pintle", "/home/a/.cargo/bin/pintle"),
            ("/home/o'b c/pintle", r"'/home/o'\''b c/pintle'"),
        ] {
            assert_eq!(word(Path::new(binary)), expected);
        }
    }
}
