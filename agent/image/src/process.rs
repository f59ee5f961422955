//! What a container inherits from its image's configuration: arguments, environment and volumes. Pure.

use std::collections::HashMap;
use std::ffi::{OsStr, OsString};
use std::path::{Component, Path, PathBuf};

use oci_spec::image::Config;
use pintle_shim::spec::Mount;
use pintle_util::sort::Order as _;

/// Program and arguments: `command` replaces the image's entrypoint and command, `args` alone replaces the command.
pub fn arguments(
    image: Option<&Config>,
    command: Option<Vec<String>>,
    args: Option<Vec<String>>,
) -> Vec<String> {
    if let Some(command) = command {
        return [command, args.unwrap_or_default()].concat();
    }
    // `ENTRYPOINT [""]` resets the entrypoint of a base image.
    let entrypoint = image
        .and_then(|config| config.entrypoint().clone())
        .filter(|entrypoint| *entrypoint != [""]);
    let args = args.or_else(|| image?.cmd().clone());
    [entrypoint.unwrap_or_default(), args.unwrap_or_default()].concat()
}

/// Environment variables in the order of their first definition.
#[derive(Debug, Default)]
pub struct Variables {
    list: Vec<(String, OsString)>,
    positions: HashMap<String, usize>,
}

impl Variables {
    /// The value of a variable.
    pub fn get(&self, name: &str) -> Option<&OsStr> {
        Some(&self.list.get(*self.positions.get(name)?)?.1)
    }

    /// Adds a variable, or replaces its value.
    pub fn set(&mut self, name: String, value: impl Into<OsString>) {
        let value = value.into();
        let position = self
            .positions
            .entry(name.clone())
            .or_insert(self.list.len());
        match self.list.get_mut(*position) {
            Some((_, old)) => *old = value,
            None => self.list.push((name, value)),
        }
    }

    /// Names and values.
    pub fn into_list(self) -> Vec<(String, OsString)> {
        self.list
    }
}

/// The image's variables, overridden by the container's, as `NAME=value`.
///
/// An entry without `=` defines nothing (containerd's `replaceOrAppendEnvValues`), and an empty
/// `HOME` yields to the user's home directory (runc's `prepareEnv`).
pub fn environment(
    image: Option<&Vec<String>>,
    own: Vec<(String, OsString)>,
    hostname: &str,
) -> Vec<OsString> {
    let mut merged = Variables::default();
    merged.set(
        "PATH".to_owned(),
        "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin".to_owned(),
    );
    merged.set("HOSTNAME".to_owned(), hostname.to_owned());
    let inherited = image.into_iter().flatten();
    for (name, value) in inherited.filter_map(|it| it.split_once('=')) {
        merged.set(name.to_owned(), value.to_owned());
    }
    for (name, value) in own {
        merged.set(name, value);
    }
    let mut variables = merged.into_list();
    variables.retain(|(name, value)| name != "HOME" || !value.is_empty());
    let joined = variables.into_iter().map(|(name, value)| {
        let mut variable = OsString::from(name + "=");
        variable.push(value);
        variable
    });
    joined.collect()
}

/// The image's `VOLUME` paths that no other mount covers. Unlike containerd's, one below a
/// volume of the pod is skipped: it would divert data that the pod means to keep.
pub fn volumes(image: Option<&Config>, mounts: &[Mount]) -> Vec<PathBuf> {
    let declared = image.and_then(|config| config.volumes().as_ref());
    let mut paths: Vec<PathBuf> = declared
        .into_iter()
        .flatten()
        .map(|path| clean(Path::new(path)))
        .collect();
    paths.order();
    let covered: Vec<PathBuf> = mounts.iter().map(|mount| clean(&mount.target)).collect();
    paths.retain(|path| path.parent().is_some() && !covered.iter().any(|it| path.starts_with(it)));
    paths.dedup_by(|path, above| path.starts_with(above));
    paths
}

/// A path in a container as an absolute one without `.` and `..`.
pub fn clean(path: &Path) -> PathBuf {
    let mut result = PathBuf::from("/");
    for component in path.components() {
        match component {
            Component::Normal(name) => result.push(name),
            Component::ParentDir => {
                result.pop();
            }
            Component::RootDir | Component::CurDir | Component::Prefix(_) => {}
        }
    }
    result
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn containers_of_one_image_share_no_variable() {
        let image = vec!["A=image".to_owned(), "NO_VALUE=".to_owned()];
        let pair = |name: &str, value: &str| (name.to_owned(), value.into());
        let first = environment(Some(&image), vec![pair("B", "1"), pair("A", "1")], "h");
        assert_eq!(first[2..], ["A=1", "NO_VALUE=", "B=1"]);
        let second = environment(Some(&image), Vec::new(), "h");
        assert_eq!(second[2..], ["A=image", "NO_VALUE="]);
    }

    #[test]
    fn a_bare_name_and_an_empty_home_define_nothing() {
        let image = ["BARE", "HOME=/image"].map(str::to_owned).to_vec();
        let home = |value: &str| vec![("HOME".to_owned(), value.into())];
        assert_eq!(environment(Some(&image), vec![], "h")[2..], ["HOME=/image"]);
        assert_eq!(environment(Some(&image), home(""), "h").len(), 2);
    }
}
