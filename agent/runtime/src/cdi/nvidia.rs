//! Turns `NVIDIA_VISIBLE_DEVICES` into CDI names, by the rules of NVIDIA's container runtime in CDI mode. Pure.

use super::{CdiError, spec};

const KIND: &str = "nvidia.com/gpu";
/// The driver's files without a GPU. Generated specs have no such device, so it stands for their common edits.
pub(super) const NONE: &str = "nvidia.com/gpu=none";

/// `environment` has `NAME=value`, of which the last counts.
pub(super) fn visible_devices(environment: &[String]) -> Result<Vec<String>, CdiError> {
    let value = |name: &str| {
        let mut variables = environment.iter().rev();
        variables.find_map(|it| it.strip_prefix(name)?.strip_prefix('='))
    };
    let is_set = |name| value(name).is_some_and(|it| !it.is_empty());
    // CUDA images from before the variable get all GPUs.
    let is_legacy = is_set("CUDA_VERSION") && !is_set("NVIDIA_REQUIRE_CUDA");
    let list = value("NVIDIA_VISIBLE_DEVICES").unwrap_or(if is_legacy { "all" } else { "" });
    let mut items: Vec<&str> = list.split(',').map(str::trim).collect();
    items.retain(|it| !it.is_empty());
    if items.contains(&"void") {
        return Ok(Vec::new());
    }
    if let Some(only) = items
        .iter()
        .copied()
        .find(|it| ["all", "none"].contains(it))
    {
        items = vec![only];
    }
    items.into_iter().map(qualify).collect()
}

/// Other vendors' devices stay behind allocation.
fn qualify(item: &str) -> Result<String, CdiError> {
    let name = match item.strip_prefix("runtime.nvidia.com/gpu=") {
        Some(device) => format!("{KIND}={device}"),
        None if item.contains('=') => item.to_owned(),
        None => format!("{KIND}={item}"),
    };
    let vendor = spec::split_name(&name).and_then(|(kind, _)| kind.split('/').next());
    if vendor.is_some_and(|it| it == "nvidia.com" || it.ends_with(".nvidia.com")) {
        Ok(name)
    } else {
        Err(CdiError::Gpu(item.to_owned()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn devices(environment: &[&str]) -> Option<String> {
        let long = environment
            .iter()
            .map(|it| it.replace("V=", "NVIDIA_VISIBLE_DEVICES="));
        let names = visible_devices(&long.collect::<Vec<_>>()).ok()?;
        Some(names.join(" ").replace("nvidia.com/gpu=", "@"))
    }

    #[test]
    fn the_variable_is_read_as_nvidias_runtime_reads_it() {
        for (environment, expected) in [
            (&[][..], Some("")),
            (&["V="], Some("")),
            (&["V=all"], Some("@all")),
            (&["V=all", "V=void"], Some("")),
            (&["V=0,void"], Some("")),
            (&["V=0,none,all"], Some("@none")),
            (&["V= 0, GPU-1f,,0:1"], Some("@0 @GPU-1f @0:1")),
            (&["V=runtime.nvidia.com/gpu=1"], Some("@1")),
            (
                &["V=management.nvidia.com/gpu=all"],
                Some("management.@all"),
            ),
            (&["CUDA_VERSION=7.5"], Some("@all")),
            (&["CUDA_VERSION=7.5", "V="], Some("")),
            (
                &["CUDA_VERSION=12", "NVIDIA_REQUIRE_CUDA=cuda>=12"],
                Some(""),
            ),
            (&["V=example.com/disk=0"], None),
            (&["V=notnvidia.com/gpu=0"], None),
            (&["V=/var/run/nvidia-container-devices"], None),
        ] {
            assert_eq!(devices(environment).as_deref(), expected, "{environment:?}");
        }
    }
}
