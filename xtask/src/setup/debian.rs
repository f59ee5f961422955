//! Debian's releases, and package lists of them that do not depend on the machine's own.
//!
//! Every machine unpacks the same packages, so that the tests meet the same programs everywhere.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::{Mutex, PoisonError};

use anyhow::{Result, ensure};

use crate::command::{find, is_root, output};

/// Where other distributions' package of that name has Debian's keys.
const KEYRING: &str = "/usr/share/keyrings/debian-archive-keyring.gpg";

/// A release on which xtask can install all that it needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, clap::ValueEnum)]
pub(crate) enum Release {
    #[value(name = "12")]
    Bookworm,
    #[value(name = "13")]
    Trixie,
}

impl Release {
    pub(crate) const fn suite(self) -> &'static str {
        match self {
            Self::Bookworm => "bookworm",
            Self::Trixie => "trixie",
        }
    }

    /// The machine's release, if it is one of these.
    pub(crate) fn of_host() -> Option<Self> {
        Self::parse(&fs::read_to_string("/etc/os-release").ok()?)
    }

    fn parse(os_release: &str) -> Option<Self> {
        let field = |prefix| {
            let mut lines = os_release.lines();
            lines.find_map(|line| Some(line.strip_prefix(prefix)?.trim_matches('"')))
        };
        match (field("ID=")?, field("VERSION_ID=")?) {
            ("debian", "12") => Some(Self::Bookworm),
            ("debian", "13") => Some(Self::Trixie),
            _ => None,
        }
    }
}

/// Where Debian's packages come from.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Mirror {
    pub(super) url: String,
    security_url: Option<String>,
    /// The options of a line in sources.list.
    options: String,
}

impl Mirror {
    /// The mirror that the machine uses, or Debian's own on another distribution.
    pub(super) fn find() -> Result<Self> {
        let hint = "hint: install apt, dpkg and Debian's keys (debian-archive-keyring)";
        ensure!(
            find("apt-get").is_some() && find("dpkg-deb").is_some(),
            "failed to download Debian's packages; {hint}"
        );
        if is_root() && Release::of_host().is_some() {
            super::refresh_package_lists()?;
        }
        let targets = output(Command::new("apt-get").args([
            "indextargets",
            "--format",
            "$(REPO_URI) $(LABEL)",
            "Created-By: Packages",
            "Origin: Debian",
        ]))?;
        if let Some(mirror) = Self::parse(&targets) {
            return Ok(mirror);
        }
        ensure!(
            Path::new(KEYRING).exists(),
            "failed to download Debian's packages; {hint}"
        );
        Ok(Self {
            url: "http://deb.debian.org/debian".to_owned(),
            security_url: Some("http://deb.debian.org/debian-security".to_owned()),
            options: format!("[signed-by={KEYRING}] "),
        })
    }

    /// Reads lines of a URL and a label. An installation medium has only its own release.
    fn parse(targets: &str) -> Option<Self> {
        let url = |label| {
            let lines = targets.lines().filter(|line| !line.starts_with("cdrom:"));
            let mut urls = lines.filter_map(|line| line.strip_suffix(label));
            urls.next().map(str::to_owned)
        };
        Some(Self {
            url: url(" Debian")?,
            security_url: url(" Debian-Security"),
            options: String::new(),
        })
    }

    fn sources(&self, suite: &str, types: &[&str]) -> String {
        let security = self.security_url.iter();
        let security = security.map(|url| format!("{url} {suite}-security"));
        let archives = security.chain([format!("{} {suite}", self.url)]);
        let lines = archives.flat_map(|archive| {
            let line = move |kind| format!("{kind} {}{archive} main\n", self.options);
            types.iter().map(line)
        });
        lines.collect()
    }
}

/// Reads these archive types (`deb`, `deb-src`) of a suite into package lists under target/, once in each process.
/// Returns the options that make apt use them, as on an empty machine. The machine's own sources stay as they are.
pub(super) fn lists(
    workspace: &Path,
    suite: &str,
    architecture: &str,
    types: &[&str],
) -> Result<Vec<String>> {
    static UPDATED: Mutex<BTreeSet<PathBuf>> = Mutex::new(BTreeSet::new());
    let name = format!("apt/{suite}-{architecture}-{}", types.join("+"));
    let dir = std::path::absolute(crate::target_dir(workspace).join(name))?;
    let path = dir.display();
    let options = [
        format!("APT::Architecture={architecture}"),
        format!("APT::Architectures={architecture}"),
        format!("Dir::Etc::sourcelist={path}/sources.list"),
        "Dir::Etc::sourceparts=/dev/null".to_owned(),
        format!("Dir::State::lists={path}/lists"),
        format!("Dir::Cache={path}"),
        // The machine's packages, pins and default release would make apt choose other versions, or none.
        "Dir::State::status=/dev/null".to_owned(),
        "Dir::Etc::preferences=/dev/null".to_owned(),
        "Dir::Etc::preferencesparts=/dev/null".to_owned(),
        "APT::Default-Release=".to_owned(),
    ];
    let options = options.map(|option| format!("-o{option}"));
    let mut updated = UPDATED.lock().unwrap_or_else(PoisonError::into_inner);
    if !updated.contains(&dir) {
        let sources = Mirror::find()?.sources(suite, types);
        for sub in ["lists/partial", "archives/partial"] {
            fs::create_dir_all(dir.join(sub))?;
        }
        fs::write(dir.join("sources.list"), sources)?;
        super::update(&options)?;
        updated.insert(dir);
    }
    Ok(options.to_vec())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_debian_12_and_13_are_recognised() {
        for (os_release, release) in [
            ("VERSION_ID=\"12\"\nID=debian\n", Some(Release::Bookworm)),
            ("VERSION_ID=\"13\"\nID=debian\n", Some(Release::Trixie)),
            ("ID=debian\nVERSION_CODENAME=forky\n", None),
            ("ID=other\nID_LIKE=debian\nVERSION_ID=13\n", None),
        ] {
            assert_eq!(Release::parse(os_release), release, "{os_release}");
        }
    }

    #[test]
    fn any_release_comes_from_the_machines_mirrors() {
        let targets = "cdrom://[Debian GNU/Linux 13.0.0 _Trixie_]/ Debian\n\
            http://backports.example/ Debian Backports\n\
            http://security.example/ Debian-Security\n\
            http://mirror.example/ Debian\n";
        assert_eq!(
            Mirror::parse(targets)
                .unwrap()
                .sources("bookworm", &["deb"]),
            "deb http://security.example/ bookworm-security main\n\
            deb http://mirror.example/ bookworm main\n"
        );
        assert_eq!(Mirror::parse("http://a.example/ Debian-Security\n"), None);
    }
}
