//! `cargo xtask images`: the demo's images as OCI archives, made from packages of Debian 12.
//!
//! They stand in for the images of the same names where no registry can be reached: the
//! programs are Debian's real nginx and busybox. Two tags of nginx differ in the page they
//! serve, so that a rolling update can be seen.

pub(crate) mod archive;
pub(crate) mod ceph;
pub(crate) mod postgres;

use std::fs;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result};
use serde_json::{Value, json};

use crate::command::output;
use crate::static_build::Arch;
use crate::{peers, setup};
use archive::Layer;

/// One image to build.
pub(crate) struct Recipe {
    /// Name of the archive, without `.tar`.
    pub(crate) file: &'static str,
    pub(crate) reference: &'static str,
    pub(crate) packages: &'static [&'static str],
    /// What to write besides the packages' files.
    pub(crate) prepare: Option<fn(&Path, tag: &str) -> Result<()>>,
    pub(crate) config: fn() -> Value,
}

const NGINX_PACKAGES: &[&str] = &[
    "base-files",
    "base-passwd",
    "busybox-static",
    "libc6",
    "libcrypt1",
    "libpcre2-8-0",
    "libssl3",
    "media-types",
    "netbase",
    "nginx",
    "nginx-common",
    "nginx-light",
    "zlib1g",
];

const RECIPES: [Recipe; 3] = [
    Recipe {
        file: "nginx-1.27",
        reference: "docker.io/library/nginx:1.27",
        packages: NGINX_PACKAGES,
        prepare: Some(prepare_nginx),
        config: nginx_config,
    },
    Recipe {
        file: "nginx-1.28",
        reference: "docker.io/library/nginx:1.28",
        packages: NGINX_PACKAGES,
        prepare: Some(prepare_nginx),
        config: nginx_config,
    },
    Recipe {
        file: "busybox-1.36",
        reference: "docker.io/library/busybox:1.36",
        packages: &["base-files", "base-passwd", "busybox-static", "netbase"],
        prepare: None,
        config: busybox_config,
    },
];

/// Builds the archives that are missing and returns the paths of all.
pub(crate) fn run(workspace: &Path) -> Result<Vec<PathBuf>> {
    let build = |recipe| build_if_missing(workspace, recipe);
    RECIPES.iter().map(build).collect()
}

/// The same for arm64, without the second nginx.
pub(crate) fn for_arm64(workspace: &Path) -> Result<Vec<PathBuf>> {
    let [nginx, _, busybox] = &RECIPES;
    let build = |recipe| cached(workspace, recipe, Arch::Arm64);
    [nginx, busybox].into_iter().map(build).collect()
}

/// The path of the archive of web.yaml's image.
pub(crate) fn nginx(workspace: &Path) -> Result<PathBuf> {
    build_if_missing(workspace, &RECIPES[0])
}

/// The path of the smallest archive.
pub(crate) fn busybox(workspace: &Path) -> Result<PathBuf> {
    let [.., busybox] = &RECIPES;
    build_if_missing(workspace, busybox)
}

/// The path of an image's archive, which is built on first use.
pub(crate) fn build_if_missing(workspace: &Path, recipe: &Recipe) -> Result<PathBuf> {
    cached(workspace, recipe, Arch::HOST)
}

/// The same for an image that is too large for target/images, all of which the demo and the tests import.
pub(crate) fn build_into(workspace: &Path, recipe: &Recipe, dir: &Path) -> Result<PathBuf> {
    let debs = crate::target_dir(workspace).join("debs");
    cached_in(workspace, recipe, Arch::HOST, dir, &debs)
}

/// The path of the archive of `NAME:1`, an image of one static program in its root directory. It is built on first use.
pub(crate) fn of_program(
    workspace: &Path,
    name: &str,
    program: &Path,
    config: &Value,
) -> Result<PathBuf> {
    // Not in target/images, all of which the demo and the tests import.
    let dir = std::path::absolute(crate::target_dir(workspace).join("stock"))?;
    let path = dir.join(format!("{name}.tar"));
    if !path.exists() {
        println!("images: building {name}");
        fs::create_dir_all(&dir)?;
        let root = tempfile::tempdir_in(dir)?;
        fs::copy(
            program,
            root.path().join(program.file_name().unwrap_or_default()),
        )?;
        let reference = format!("docker.io/library/{name}:1");
        archive::write(
            &path,
            Arch::HOST,
            &reference,
            config,
            &[&Layer::of(root.path())?],
        )?;
    }
    Ok(path)
}

fn cached(workspace: &Path, recipe: &Recipe, arch: Arch) -> Result<PathBuf> {
    let target = crate::target_dir(workspace);
    let (mut out, mut debs) = (target.join("images"), target.join("debs"));
    if arch != Arch::HOST {
        out.set_file_name(format!("images-{}", arch.debian()));
        debs.push(arch.debian());
    }
    cached_in(workspace, recipe, arch, &out, &debs)
}

fn cached_in(
    workspace: &Path,
    recipe: &Recipe,
    arch: Arch,
    out: &Path,
    debs: &Path,
) -> Result<PathBuf> {
    fs::create_dir_all(out).with_context(|| format!("creating {}", out.display()))?;
    let archive = out.join(format!("{}.tar", recipe.file));
    if !archive.exists() {
        println!("images: building {} from Debian packages", recipe.reference);
        let download = |package: &&str| setup::download_for(arch, debs, package);
        let debs = recipe
            .packages
            .iter()
            .map(download)
            .collect::<Result<Vec<_>>>()?;
        build(workspace, recipe, arch, &debs, &archive)
            .with_context(|| format!("building {}", recipe.reference))?;
    }
    Ok(archive)
}

fn build(
    workspace: &Path,
    recipe: &Recipe,
    arch: Arch,
    debs: &[PathBuf],
    archive: &Path,
) -> Result<()> {
    let work = tempfile::tempdir_in(archive.parent().context("an archive path has a folder")?)?;
    let root = work.path().join("root");
    for deb in debs {
        setup::unpack(deb, &root)?;
    }
    for unneeded in [
        "usr/share/doc",
        "usr/share/man",
        "usr/share/locale",
        "usr/share/lintian",
        "usr/share/bug",
    ] {
        let path = root.join(unneeded);
        if path.exists() {
            fs::remove_dir_all(path)?;
        }
    }
    link_applets(&root, &host_busybox(workspace)?)?;
    users(&root)?;
    let tag = recipe.reference.rsplit(':').next().unwrap_or_default();
    if let Some(prepare) = recipe.prepare {
        prepare(&root, tag)?;
    }

    let layer = Layer::of(&root)?;
    archive::write(
        archive,
        arch,
        recipe.reference,
        &(recipe.config)(),
        &[&layer],
    )
}

/// Debian's busybox for this machine, which has the same applets on every architecture.
pub(crate) fn host_busybox(workspace: &Path) -> Result<PathBuf> {
    peers::unpacked(workspace, "busybox-static", "bin/busybox")
}

/// Gives every applet of `busybox` a link, where no real program has the name.
pub(crate) fn link_applets(root: &Path, busybox: &Path) -> Result<()> {
    let applets = output(Command::new(busybox).arg("--list"))?;
    for applet in applets.lines() {
        let taken = ["bin", "sbin", "usr/bin", "usr/sbin"]
            .iter()
            .any(|dir| fs::symlink_metadata(root.join(dir).join(applet)).is_ok());
        if !taken {
            symlink("/bin/busybox", root.join("bin").join(applet))?;
        }
    }
    Ok(())
}

/// `/etc/passwd` and `/etc/group`, which base-passwd installs from its masters.
fn users(root: &Path) -> Result<()> {
    for name in ["passwd", "group"] {
        fs::copy(
            root.join(format!("usr/share/base-passwd/{name}.master")),
            root.join("etc").join(name),
        )?;
    }
    for dir in ["tmp", "var/tmp"] {
        fs::create_dir_all(root.join(dir))?;
        fs::set_permissions(root.join(dir), fs::Permissions::from_mode(0o1777))?;
    }
    for dir in ["run", "proc", "sys", "dev", "root"] {
        fs::create_dir_all(root.join(dir))?;
    }
    Ok(())
}

fn prepare_nginx(root: &Path, tag: &str) -> Result<()> {
    let html = root.join("usr/share/nginx/html");
    fs::create_dir_all(&html)?;
    fs::write(
        html.join("index.html"),
        format!(
            "<!DOCTYPE html>\n<html><head><title>Welcome to nginx!</title></head>\n\
             <body><h1>Welcome to nginx!</h1><p>nginx:{tag}</p></body></html>\n"
        ),
    )?;
    fs::create_dir_all(root.join("var/log/nginx"))?;
    fs::create_dir_all(root.join("var/lib/nginx"))?;
    symlink("/dev/stdout", root.join("var/log/nginx/access.log"))?;
    symlink("/dev/stderr", root.join("var/log/nginx/error.log"))?;
    fs::write(root.join("etc/nginx/nginx.conf"), NGINX_CONF)?;
    Ok(())
}

const NGINX_CONF: &str = "\
user www-data;
worker_processes 1;
error_log /var/log/nginx/error.log notice;
pid /run/nginx.pid;
events { worker_connections 1024; }
http {
    include /etc/nginx/mime.types;
    default_type application/octet-stream;
    access_log /var/log/nginx/access.log combined;
    sendfile on;
    keepalive_timeout 65;
    server {
        listen 80;
        server_name localhost;
        location / { root /usr/share/nginx/html; index index.html; }
    }
}
";

fn nginx_config() -> Value {
    json!({
        "Env": ["PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"],
        "Cmd": ["nginx", "-g", "daemon off;"],
        "ExposedPorts": {"80/tcp": {}},
        "StopSignal": "SIGQUIT",
    })
}

fn busybox_config() -> Value {
    json!({
        "Env": ["PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"],
        "Cmd": ["sh"],
    })
}
