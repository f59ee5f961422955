//! The images of `bench runtime`, as OCI layouts.

use std::fs::File;
use std::path::Path;

use anyhow::{Context, Result};
use serde_json::json;

use crate::images::archive::{self, Layer};
use crate::{images, setup, target_dir};

/// One layer each, about 500 MB unpacked: a few large binaries, 10 000 small files, and many archives.
const LARGE: [&str; 3] = ["gcc-12", "golang-1.19-src", "golang-1.19-go"];

/// Writes the layouts `busybox`, `pause` and `large` into `out`.
pub(super) fn write(workspace: &Path, out: &Path) -> Result<()> {
    let is_busybox = |path: &std::path::PathBuf| path.ends_with("busybox-1.36.tar");
    let busybox = images::run(workspace)?.into_iter().find(is_busybox);
    unpack(&busybox.context("no busybox image")?, &out.join("busybox"))?;
    for (name, packages) in [("pause", &["busybox-static"][..]), ("large", &LARGE)] {
        // Not in target/images, all of which the demo and the tests import.
        let path = target_dir(workspace).join(format!("bench/runtime-{name}.tar"));
        if !path.exists() {
            println!("images: building {name} from Debian packages");
            let layer = |package: &&str| layer(workspace, package);
            let layers = packages.iter().map(layer).collect::<Result<Vec<_>>>()?;
            let config = json!({"Entrypoint": ["/bin/busybox", "sleep", "infinity"]});
            let reference = format!("docker.io/library/{name}:1");
            archive::write(
                &path,
                crate::static_build::Arch::HOST,
                &reference,
                &config,
                &layers.iter().collect::<Vec<_>>(),
            )?;
        }
        unpack(&path, &out.join(name))?;
    }
    Ok(())
}

fn layer(workspace: &Path, package: &str) -> Result<Layer> {
    let target = target_dir(workspace);
    let root = tempfile::tempdir_in(&target)?;
    setup::unpack(
        &setup::download(&target.join("debs"), package)?,
        root.path(),
    )?;
    Layer::of(root.path())
}

fn unpack(archive: &Path, layout: &Path) -> Result<()> {
    let unpacked = tar::Archive::new(File::open(archive)?).unpack(layout);
    unpacked.with_context(|| format!("unpacking {}", archive.display()))
}
