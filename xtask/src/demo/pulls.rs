//! Brings the demo's images to the node: from their registry, or else as stand-ins from Debian packages.

use std::fs::File;
use std::io::Read;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result};
use serde_json::Value;

use crate::command::{output, run};
use crate::images;

pub(super) const NGINX: &str = "nginx:1.27";
const BUSYBOX: &str = "busybox:1.36";

/// Where stand-ins are named. Under its real name, an imported image would serve later pods too, and never be collected.
const STAND_INS: &str = "stand-in.invalid";

/// The names that the demo's pods use.
pub(super) struct Images {
    pub(super) nginx: String,
    pub(super) busybox: String,
}

impl Images {
    pub(super) fn bring(workspace: &Path, pintle: &Path) -> Result<Self> {
        let present = output(Command::new(pintle).args(["image", "ls"]))?;
        let mut has_failed = false;
        let mut bring = |name: &str, build: fn(&Path) -> Result<PathBuf>| {
            let reference = format!("docker.io/library/{name}");
            if present.split_whitespace().any(|word| word == reference) {
                println!("demo: {name} is on the node already");
                return Ok(name.to_owned());
            }
            if !has_failed {
                // The node ends a pull that stalls, and the command shows its progress and its error.
                println!("demo: pintle image pull {name}");
                let pull = Command::new(pintle).args(["image", "pull", name]).status();
                if pull.context("failed to start the pull")?.success() {
                    return Ok(name.to_owned());
                }
                has_failed = true;
            }
            let stand_in = format!("{STAND_INS}/{name}");
            println!("demo: the pull failed, so {stand_in} from Debian packages replaces {name}");
            let imported = build(workspace).and_then(|archive| import(pintle, &archive, &stand_in));
            imported.with_context(|| {
                format!("failed to pull {name} (see above), and to build a stand-in for it")
            })?;
            anyhow::Ok(stand_in)
        };
        Ok(Self {
            nginx: bring(NGINX, images::nginx)?,
            busybox: bring(BUSYBOX, images::busybox)?,
        })
    }

    pub(super) fn stand_ins(&self) -> Vec<&str> {
        let names = [self.nginx.as_str(), &self.busybox].into_iter();
        names.filter(|name| name.starts_with(STAND_INS)).collect()
    }
}

fn import(pintle: &Path, archive: &Path, name: &str) -> Result<()> {
    // Not in /tmp, which a node under systemd may not share.
    let dir = archive.ancestors().nth(2).context("invalid archive path")?;
    let copy = tempfile::NamedTempFile::new_in(dir)?;
    rename(archive, name, copy.as_file())?;
    run(Command::new(pintle)
        .args(["image", "import"])
        .arg(copy.path()))
}

/// Copies an OCI archive, and gives its image another name.
fn rename(archive: &Path, name: &str, copy: &File) -> Result<()> {
    let mut builder = tar::Builder::new(copy);
    for entry in tar::Archive::new(File::open(archive)?).entries()? {
        let mut entry = entry?;
        let (mut header, mut bytes) = (entry.header().clone(), Vec::new());
        entry.read_to_end(&mut bytes)?;
        let path = entry.path()?;
        if path == Path::new("index.json") {
            let mut index: Value = serde_json::from_slice(&bytes)?;
            index["manifests"][0]["annotations"]["io.containerd.image.name"] = name.into();
            bytes = serde_json::to_vec(&index)?;
            header.set_size(bytes.len() as u64);
        }
        builder.append_data(&mut header, path, &bytes[..])?;
    }
    Ok(builder.finish()?)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::static_build::Arch;

    #[test]
    fn a_stand_in_loses_the_real_name() {
        let dir = tempfile::tempdir().unwrap();
        let [archive, copy] = ["real.tar", "copy.tar"].map(|name| dir.path().join(name));
        let real = "docker.io/library/nginx:1.27";
        images::archive::write(&archive, Arch::HOST, real, &Value::Null, &[]).unwrap();
        let name = "stand-in.invalid/nginx:1.27";
        rename(&archive, name, &File::create(&copy).unwrap()).unwrap();
        let unpacked = dir.path().join("unpacked");
        let mut copy = tar::Archive::new(File::open(copy).unwrap());
        copy.unpack(&unpacked).unwrap();
        let index = std::fs::read_to_string(unpacked.join("index.json")).unwrap();
        assert!(index.contains(name) && !index.contains(real), "{index}");
        assert_eq!(unpacked.join("blobs/sha256").read_dir().unwrap().count(), 2);
    }
}
