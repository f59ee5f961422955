//! What a container inherits from its image's configuration: arguments, environment and volumes. Pure.

use std::path::{Component, Path, PathBuf};

use oci_spec::image::Config;
use pintle_shim::spec::Mount;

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

/// The image's variables, overridden by the container's.
pub fn environment(
    image: Option<&Vec<String>>,
    own: Vec<(String, String)>,
    hostname: &str,
) -> Vec<(String, String)> {
    let mut merged: Vec<(String, String)> = Vec::new();
    let mut set =
        |name: String, value: String| match merged.iter_mut().find(|(known, _)| *known == name) {
            Some((_, old)) => *old = value,
            None => merged.push((name, value)),
        };
    set(
        "PATH".to_owned(),
        "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin".to_owned(),
    );
    set("HOSTNAME".to_owned(), hostname.to_owned());
    for variable in image.into_iter().flatten() {
        let (name, value) = variable.split_once('=').unwrap_or((variable, ""));
        set(name.to_owned(), value.to_owned());
    }
    for (name, value) in own {
        set(name, value);
    }
    merged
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
    paths.sort();
    let mut covered: Vec<PathBuf> = mounts.iter().map(|mount| clean(&mount.target)).collect();
    paths.retain(|path| {
        let wanted = path.parent().is_some() && !covered.iter().any(|it| path.starts_with(it));
        covered.extend(wanted.then(|| path.clone()));
        wanted
    });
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
