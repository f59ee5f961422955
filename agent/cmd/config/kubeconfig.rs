//! `kubeconfigMode` and `kubeconfigGroup`: who may read the admin kubeconfig.

use pintle_control_plane::config::Access;

use super::ConfigError;
use super::server::ServerFile;

/// The static binary cannot load the host's NSS modules, so a directory service's group needs its number.
const GROUPS: &str = "/etc/group";

impl ServerFile {
    /// `None` if neither setting is given.
    pub(super) fn kubeconfig_access(&self) -> Result<Option<Access>, ConfigError> {
        let group = self.kubeconfig_group.as_deref().map(group_id).transpose()?;
        let mode = match (&self.kubeconfig_mode, group) {
            (None, None) => return Ok(None),
            (None, Some(_)) => 0o640,
            (Some(text), _) => mode(text, group.is_some())?,
        };
        Ok(Some(Access { mode, group }))
    }
}

fn mode(text: &str, has_group: bool) -> Result<u32, ConfigError> {
    let digits = text.strip_prefix("0o").unwrap_or(text);
    let expected = match u32::from_str_radix(digits, 8) {
        Ok(mode) if mode > 0o777 || mode & 0o400 == 0 => "an octal mode such as 0640",
        // A kubeconfig can name a program, which root's kubectl would run.
        Ok(mode) if mode & 0o022 != 0 => "one that lets only the owner write",
        Ok(mode) if has_group && mode & 0o040 == 0 => "one that lets kubeconfigGroup read",
        Ok(mode) => return Ok(mode),
        Err(_) => "an octal mode such as 0640",
    };
    Err(ConfigError::Field {
        field: "kubeconfigMode",
        reason: format!("invalid mode {text:?}: expected {expected}"),
    })
}

fn group_id(name: &str) -> Result<u32, ConfigError> {
    let listed = || {
        let groups = std::fs::read(GROUPS).ok()?;
        String::from_utf8_lossy(&groups).lines().find_map(|line| {
            let mut fields = line.split(':');
            fields.next().filter(|it| *it == name)?;
            fields.nth(1)?.parse().ok()
        })
    };
    // To chown(2), the largest ID means no change.
    let id = name.parse().ok().or_else(listed);
    id.filter(|it| *it != u32::MAX)
        .ok_or_else(|| ConfigError::Field {
            field: "kubeconfigGroup",
            reason: format!("invalid group {name:?}: expected a number, or a name in {GROUPS}"),
        })
}

#[cfg(test)]
mod tests {
    use crate::config::tests::resolve;

    #[test]
    fn the_mode_is_octal_however_it_is_written() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let access = |text: &str| {
            std::fs::write(&file, text).unwrap();
            let settings = resolve(&["--config", file.path().to_str().unwrap()]);
            settings.map(|it| it.server.kubeconfig_access.map(|it| (it.mode, it.group)))
        };
        assert_eq!(access("").unwrap(), None);
        for (text, expected) in [
            ("kubeconfigMode: '0644'", (0o644, None)),
            ("kubeconfigMode: 0644", (0o644, None)),
            ("kubeconfigMode: 644", (0o644, None)),
            ("kubeconfigMode: 0o400", (0o400, None)),
            ("kubeconfigGroup: 27", (0o640, Some(27))),
            ("kubeconfigGroup: root", (0o640, Some(0))),
        ] {
            assert_eq!(access(text).unwrap(), Some(expected), "{text}");
        }
        for (text, expected) in [
            ("kubeconfigMode: 0666", "only the owner write"),
            ("kubeconfigMode: 0660", "only the owner write"),
            ("kubeconfigMode: 0648", "octal"),
            ("kubeconfigMode: 4644", "octal"),
            ("kubeconfigMode: 44", "octal"),
            ("kubeconfigMode: ''", "octal"),
            ("{kubeconfigMode: 600, kubeconfigGroup: 1}", "Group read"),
            ("kubeconfigGroup: no-such-group", "invalid group"),
            ("kubeconfigGroup: 4294967295", "invalid group"),
        ] {
            let error = access(text).unwrap_err().to_string();
            assert!(error.contains(expected), "{text}: {error}");
        }
    }
}
