//! The images that the conformance suite runs, built from Debian's packages and the suite's own
//! programs, under the names that the suite asks for.

use std::collections::HashMap;
use std::fs;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};

use super::suite::{DEBIAN_SUITE, Suite};
use crate::command::{output, quiet};
use crate::images::archive::{self, Layer};
use crate::images::link_applets;
use crate::setup;
use crate::static_build::Arch;

/// Each image's last path segment, configuration and layers.
fn recipes() -> [(&'static str, Value, &'static [&'static str]); 12] {
    let agnhost = |command| json!({"Entrypoint": ["/agnhost"], "Cmd": [command]});
    let command = |command| json!({"Cmd": [command]});
    let server = json!({"Entrypoint": ["/sample-apiserver"]});
    [
        ("pause", json!({"Entrypoint": ["/pause"]}), &["pause"]),
        ("busybox", command("sh"), &["busybox"]),
        (
            "nonroot",
            json!({"Cmd": ["sh"], "User": "1234"}),
            &["busybox"],
        ),
        (
            "agnhost",
            agnhost("pause"),
            &["busybox", "tools", "agnhost"],
        ),
        ("jessie-dnsutils", command("bash"), &["busybox", "tools"]),
        ("nginx", command("nginx"), &["busybox", "nginx"]),
        // The tests need only a page on port 80, from httpd's directory.
        ("httpd", command("nginx"), &["busybox", "nginx"]),
        (
            "nautilus",
            agnhost("test-webserver"),
            &["agnhost", "nautilus"],
        ),
        ("kitten", agnhost("test-webserver"), &["agnhost", "kitten"]),
        ("etcd", command("etcd"), &["busybox", "etcd"]),
        ("nonewprivs", command("nnp"), &["busybox", "nonewprivs"]),
        ("sample-apiserver", server, &["busybox", "sample-apiserver"]),
    ]
}

/// Builds the archives that are missing in `dir` or older than the suite, and returns the paths of all.
pub(super) fn build(workspace: &Path, suite: &Suite, dir: &Path) -> Result<Vec<PathBuf>> {
    fs::create_dir_all(dir)?;
    let listed = output(Command::new(suite.program()).arg("--list-images"))?;
    let modified = |path: &Path| fs::metadata(path).and_then(|it| it.modified()).ok();
    let mut layers = HashMap::new();
    let mut apt = Vec::new();
    let mut archives = Vec::new();
    for (name, mut config, parts) in recipes() {
        // The tests of private registries are not conformance tests.
        let references = listed
            .lines()
            .filter(|it| it.contains(&format!("/{name}:")) && !it.contains("authenticated"));
        let before = archives.len();
        for reference in references {
            let tag = reference.rsplit(':').next().unwrap_or_default();
            let archive = dir.join(format!("{name}-{tag}.tar"));
            if modified(&archive) < modified(&suite.program()) {
                println!("conformance: building {reference}");
                if apt.is_empty() {
                    apt = setup::suite_with(workspace, DEBIAN_SUITE, &["deb", "deb-src"])?;
                }
                for part in parts {
                    if !layers.contains_key(part) {
                        let root = tempfile::tempdir_in(dir)?;
                        fill(part, root.path(), suite, &apt)
                            .with_context(|| format!("failed to build the layer {part}"))?;
                        layers.insert(part, Layer::of(root.path())?);
                    }
                }
                config["Env"] = json!(["PATH=/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"]);
                // Gives each tag an image ID of its own, as the real images have.
                config["Labels"] = json!({"name": reference});
                let parts: Vec<_> = parts.iter().map(|part| &layers[part]).collect();
                archive::write(&archive, Arch::HOST, reference, &config, &parts)?;
            }
            archives.push(archive);
        }
        ensure!(archives.len() > before, "the suite lists no image {name}");
    }
    Ok(archives)
}

/// Creates the files of one layer in `root`.
fn fill(layer: &str, root: &Path, suite: &Suite, apt: &[String]) -> Result<()> {
    let dirs = |names: &[&str]| {
        names
            .iter()
            .try_for_each(|it| fs::create_dir_all(root.join(it)))
    };
    let write = |name: &str, text: &str| fs::write(root.join(name), text);
    let mode =
        |name: &str, mode| fs::set_permissions(root.join(name), fs::Permissions::from_mode(mode));
    let program = |from: &str, to: &str| fs::copy(suite.bin.join(from), root.join(to)).map(drop);
    match layer {
        "pause" => quiet(
            Command::new("cc")
                .args(["-Os", "-static", "-s", "-o"])
                .arg(root.join("pause"))
                .arg(suite.tree.join("build/pause/linux/pause.c")),
        )?,
        "busybox" => {
            unpack(apt, &["busybox"], root)?;
            link_applets(root, &root.join("bin/busybox"))?;
            dirs(&["etc", "home", "root", "tmp", "var/log", "var/run"])?;
            mode("tmp", 0o1777)?;
            write(
                "etc/passwd",
                "root:x:0:0::/root:/bin/sh\nnobody:x:65534:65534::/home:/bin/false\n",
            )?;
            write("etc/group", "root:x:0:\nnogroup:x:65534:\n")?;
        }
        "tools" => {
            let packages =
                "bash bind9-dnsutils bind9-libs curl dash iproute2 libc-bin netcat-openbsd wget";
            unpack(apt, &packages.split(' ').collect::<Vec<_>>(), root)?;
            symlink("nc.openbsd", root.join("bin/nc"))?;
            // Debian's BusyBox crashes on `wget -T`. GNU wget replaces it, and must not retry either.
            write("etc/wgetrc", "tries = 1\n")?;
        }
        "nginx" => {
            const PAGES: &str = "usr/local/apache2/htdocs";
            unpack(apt, &["nginx"], root)?;
            dirs(&["etc/nginx", "var/lib/nginx", "var/log/nginx", PAGES])?;
            write(
                &format!("{PAGES}/index.html"),
                "<html><body><h1>It works!</h1></body></html>\n",
            )?;
            let server = format!("server {{ listen 80; root /{PAGES}; }}");
            write(
                "etc/nginx/nginx.conf",
                &format!(
                    "daemon off; pid /tmp/pid; events {{}} http {{ access_log off; {server} }}\n"
                ),
            )?;
        }
        "etcd" => {
            unpack(apt, &["etcd-server"], root)?;
            dirs(&["usr/local/bin"])?;
            fs::rename(root.join("usr/bin/etcd"), root.join("usr/local/bin/etcd"))?;
        }
        "agnhost" => {
            program("agnhost", "agnhost")?;
            symlink("agnhost", root.join("agnhost-2"))?;
            dirs(&["uploads"])?;
            let porter = suite.tree.join("test/images/agnhost/porter");
            for name in ["localhost.crt", "localhost.key"] {
                fs::copy(porter.join(name), root.join(name))?;
            }
        }
        "nonewprivs" => {
            dirs(&["usr/local/bin"])?;
            program("nonewprivs", "usr/local/bin/nnp")?;
            mode("usr/local/bin/nnp", 0o6755)?;
        }
        "sample-apiserver" => program(layer, layer)?,
        pages => {
            for entry in fs::read_dir(suite.tree.join("test/images").join(pages).join("html"))? {
                let entry = entry?;
                fs::copy(entry.path(), root.join(entry.file_name()))?;
            }
        }
    }
    Ok(())
}

/// Unpacks `packages` and the shared libraries that they depend on.
fn unpack(apt: &[String], packages: &[&str], root: &Path) -> Result<()> {
    let debs = tempfile::tempdir()?;
    fs::create_dir(debs.path().join("partial"))?;
    // With an empty dpkg status, apt downloads every dependency.
    let status = tempfile::NamedTempFile::new()?;
    quiet(
        Command::new("apt-get")
            .args(apt)
            .arg(format!("-oDir::State::status={}", status.path().display()))
            .arg(format!("-oDir::Cache::Archives={}", debs.path().display()))
            .args([
                "install",
                "--yes",
                "--download-only",
                "--no-install-recommends",
            ])
            .args(packages),
    )?;
    for entry in fs::read_dir(&debs)? {
        let entry = entry?;
        let file = entry.file_name();
        let Some((name, _)) = file.to_str().and_then(|file| file.split_once('_')) else {
            continue;
        };
        if name.starts_with("lib") || name.starts_with("zlib") || packages.contains(&name) {
            setup::unpack(&entry.path(), root)?;
        }
    }
    for unused in ["usr/share", "usr/lib/x86_64-linux-gnu/gconv"].map(|it| root.join(it)) {
        if unused.exists() {
            fs::remove_dir_all(unused)?;
        }
    }
    Ok(())
}
