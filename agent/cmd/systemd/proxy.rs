//! Passes the proxy variables of `--systemd` to the unit.
//!
//! A proxy's URL may hold a password. Every user can read a unit's `Environment=` with `systemctl show`, so the values
//! are stored in a file that only root can read. A drop-in names it, which also works with the unit of an earlier release.

use std::path::Path;

use anyhow::{Result, ensure};

use super::create;

const NAMES: [&str; 4] = ["HTTP_PROXY", "HTTPS_PROXY", "ALL_PROXY", "NO_PROXY"];

/// Writes the files below `etc`. Without any variable, as after `sudo`, an earlier file stays in force.
pub(super) fn install(
    etc: &Path,
    unit: &str,
    variable: impl Fn(&str) -> Option<String>,
) -> Result<()> {
    let mut lines = Vec::new();
    for name in NAMES
        .into_iter()
        .flat_map(|it| [it.to_owned(), it.to_lowercase()])
    {
        let Some(mut value) = variable(&name) else {
            continue;
        };
        ensure!(
            !value.contains(char::is_control),
            "invalid {name}: expected no control characters"
        );
        // See `EnvironmentFile=` in systemd.exec(5).
        for special in ['\\', '"', '$', '`'] {
            value = value.replace(special, &format!("\\{special}"));
        }
        lines.push(format!("{name}=\"{value}\"\n"));
    }
    let file = etc.join("pintle/proxy.env");
    if !lines.is_empty() {
        create(&file, &lines.concat(), 0o600)?;
    }
    if file.exists() {
        let drop_in = etc.join(format!("systemd/system/{unit}.d/10-pintle-proxy.conf"));
        create(
            &drop_in,
            &format!("[Service]\nEnvironmentFile=-{}\n", file.display()),
            0o644,
        )?;
        eprintln!("{unit} uses the proxy variables in {}", file.display());
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::MetadataExt;

    use super::*;

    #[test]
    fn a_password_is_quoted_private_and_kept_for_the_next_role() {
        let dir = tempfile::tempdir().unwrap();
        let (etc, file) = (dir.path(), dir.path().join("pintle/proxy.env"));
        install(etc, "a", |_| None).unwrap();
        install(etc, "a", |_| Some("x\nPATH=y".to_owned())).unwrap_err();
        assert_eq!(etc.read_dir().unwrap().count(), 0);

        let url = r#"http://me:$a"\%40@proxy"#;
        install(etc, "a", |it| (it == "https_proxy").then(|| url.to_owned())).unwrap();
        install(etc, "b", |_| None).unwrap();
        let stored = fs::read_to_string(&file).unwrap();
        assert_eq!(stored.trim(), r#"https_proxy="http://me:\$a\"\\%40@proxy""#);
        assert_eq!(file.metadata().unwrap().mode() & 0o777, 0o600);
        let drop_in = fs::read_to_string(etc.join("systemd/system/b.d/10-pintle-proxy.conf"));
        assert!(drop_in.unwrap().ends_with("/pintle/proxy.env\n"));
    }
}
