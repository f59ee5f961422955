//! `cargo xtask dist`: per architecture a binary, a tarball, a .deb, an RPM, an SBOM and the licences of the
//! dependencies; the manual, the install script and checksums.
//!
//! The archives are made from one staged tree, laid out like /usr/local. The static files are in
//! agent/packaging/; the version, completions and man pages come from the binary being packaged.

mod licences;
mod sbom;

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};
use clap::ValueEnum;

use crate::command::{self, output, quiet};
use crate::static_build::{self, Arch, Elf};
use crate::{build, manual, peers, setup};

const VERSION: &str = env!("CARGO_PKG_VERSION");
const KEY_VARIABLE: &str = "MINISIGN_SECRET_KEY";
/// The licences of the dependencies, in the staged tree.
const LICENCES: &str = "share/doc/pintle/LICENSES-third-party";
const CARGO_DEB_VERSION: &str = "3.8.0";
const PACKAGING: &str = "agent/packaging";
const SUMS: &str = "SHA256SUMS";
const SIGNATURE: &str = "SHA256SUMS.minisig";
/// The licence of glibc, which a static binary contains.
const LGPL: &str = "/usr/share/common-licenses/LGPL-2.1";
const UNITS: [&str; 2] = ["pintle.service", "pintle-agent.service"];
const COMPLETIONS: [(&str, &str); 3] = [
    ("bash", "share/bash-completion/completions/pintle"),
    ("fish", "share/fish/vendor_completions.d/pintle.fish"),
    ("zsh", "share/zsh/site-functions/_pintle"),
];
const DOCUMENTS: [&str; 5] = [
    "README.md",
    "CHANGELOG.md",
    "LICENSE-APACHE",
    "LICENSE-MIT",
    "docs",
];

/// What the archives are compressed for.
#[derive(Clone, Copy)]
pub(crate) enum Compression {
    /// A release.
    Small,
    /// A test, which unpacks them under emulation.
    Fast,
}

#[derive(clap::Args)]
pub(crate) struct Options {
    /// Build only for this architecture
    #[arg(long, conflicts_with = "pintle")]
    arch: Option<Arch>,
    /// A binary built before, instead of fresh release builds; once per architecture
    #[arg(long, value_name = "FILE")]
    pintle: Vec<PathBuf>,
    /// Sign SHA256SUMS with this minisign secret key
    #[arg(long, value_name = "FILE")]
    sign: Option<PathBuf>,
    /// Fail unless this Git tag is "v" followed by the workspace's version
    #[arg(long, conflicts_with = "pintle")]
    tag: Option<String>,
}

/// Writes a release into target/dist/.
pub(crate) fn run(workspace: &Path, options: Options) -> Result<()> {
    options.tag.as_deref().map_or(Ok(()), check_tag)?;
    if let Some(key) = &options.sign {
        fs::metadata(key).with_context(|| format!("failed to read {}", key.display()))?;
        setup::require(&[("minisign", "minisign")])?;
    }
    // Before the builds, so that a broken link fails early.
    let book = tempfile::tempdir()?;
    let manual = pack_manual(workspace, book.path())?;
    let mut binaries = options.pintle;
    if binaries.is_empty() {
        let all = Arch::value_variants().iter().copied();
        let wanted = all.filter(|it| options.arch.is_none_or(|only| only == *it));
        // A missing cross toolchain fails before the first build, too.
        for arch in wanted.clone() {
            static_build::prepare(workspace, arch)?;
        }
        for arch in wanted {
            let binary = static_build::build(workspace, arch, "release")?;
            build::check_size(&binary)?;
            binaries.push(binary);
        }
    }
    let out = crate::target_dir(workspace).join("dist");
    release(workspace, &binaries, &[manual], &out, Compression::Small)?;
    options.sign.map_or(Ok(()), |key| sign(&out, &key))
}

fn check_tag(tag: &str) -> Result<()> {
    ensure!(
        tag.strip_prefix('v') == Some(VERSION),
        "invalid tag {tag}: expected v{VERSION}, the workspace's version"
    );
    Ok(())
}

/// Builds the manual in `dir`, and returns the path of its archive there.
fn pack_manual(workspace: &Path, dir: &Path) -> Result<PathBuf> {
    let top = format!("pintle-{VERSION}-manual");
    let archive = dir.join(format!("{top}.tar.gz"));
    manual::build(workspace, &dir.join(&top))?;
    quiet(tar(dir, "gzip").arg("--file").arg(&archive).arg(top))?;
    Ok(archive)
}

/// Signs the release in target/dist/ with a key that has no password, which is how CI stores one.
pub(crate) fn sign_from_environment(workspace: &Path) -> Result<()> {
    let secret = std::env::var(KEY_VARIABLE).unwrap_or_default();
    ensure!(
        !secret.trim().is_empty(),
        "invalid {KEY_VARIABLE}: expected the contents of a secret key from `minisign -GW`"
    );
    setup::require(&[("minisign", "minisign")])?;
    // Only its owner can read a temporary file.
    let key = tempfile::NamedTempFile::new()?;
    write(key.path(), &format!("{}\n", secret.trim()))?;
    sign(&crate::target_dir(workspace).join("dist"), key.path())
}

/// Signs the checksums in `out`, if the files match them.
fn sign(out: &Path, key: &Path) -> Result<()> {
    let mut sha256sum = Command::new("sha256sum");
    quiet(
        sha256sum
            .args(["--check", "--quiet", SUMS])
            .current_dir(out),
    )?;
    let mut minisign = Command::new("minisign");
    command::run(minisign.arg("-Sm").arg(out.join(SUMS)).arg("-s").arg(key))?;
    println!("dist: {}", out.join(SIGNATURE).display());
    Ok(())
}

/// Creates an archive in `dir` whose owners, modes and order do not depend on the machine.
fn tar(dir: &Path, gzip: &str) -> Command {
    let mut tar = Command::new("tar");
    tar.args(["--create", "--use-compress-program", gzip, "--sort=name"])
        .args(["--owner=0", "--group=0", "--mode=u=rwX,go=rX"])
        .current_dir(dir);
    tar
}

/// Writes an unsigned release of one binary into `out`.
pub(crate) fn package(
    workspace: &Path,
    pintle: &Path,
    out: &Path,
    compression: Compression,
) -> Result<()> {
    release(workspace, &[pintle.to_owned()], &[], out, compression)
}

/// Writes only the .deb into `out`, for a test. It lacks the licences of the dependencies.
pub(crate) fn deb(workspace: &Path, pintle: &Path, out: &Path) -> Result<()> {
    setup::require(&[("dpkg-shlibdeps", "dpkg-dev")])?;
    fs::create_dir_all(out).with_context(|| format!("failed to create {}", out.display()))?;
    let staging = tempfile::tempdir_in(out)?;
    let tree = Tree::stage(workspace, pintle, staging.path())?;
    let name = tree.deb(workspace, Compression::Fast)?;
    Ok(fs::rename(tree.dir.join(&name), out.join(name))?)
}

/// Writes only the install script and what it and `pintle upgrade` take into `out`, for a test.
pub(crate) fn for_script(workspace: &Path, pintle: &Path, out: &Path) -> Result<()> {
    copy(&workspace.join(PACKAGING), &["install.sh"], out)?;
    let staging = tempfile::tempdir_in(out)?;
    let tree = Tree::stage(workspace, pintle, staging.path())?;
    let names = [tree.binary()?, tree.tarball(Compression::Fast)?];
    for name in &names {
        fs::rename(tree.dir.join(name), out.join(name))?;
    }
    let sums = output(Command::new("sha256sum").args(&names).current_dir(out))?;
    write(&out.join(SUMS), &sums)
}

/// Packages `binaries` into `out`, and adds the files `extras` as they are.
fn release(
    workspace: &Path,
    binaries: &[PathBuf],
    extras: &[PathBuf],
    out: &Path,
    compression: Compression,
) -> Result<()> {
    setup::require(&[
        ("dpkg-shlibdeps", "dpkg-dev"),
        ("xz", "xz-utils"),
        ("rpmbuild", "rpm"),
    ])?;
    fs::create_dir_all(out).with_context(|| format!("failed to create {}", out.display()))?;
    let staging = tempfile::tempdir_in(out)?;
    let staging = staging.path();
    let trees = binaries
        .iter()
        .map(|it| Tree::stage(workspace, it, staging));
    let trees = trees.collect::<Result<Vec<_>>>()?;
    ensure!(
        trees.windows(2).all(|it| it[0].version == it[1].version),
        "invalid binaries: expected the same version for each architecture"
    );

    copy(&workspace.join(PACKAGING), &["install.sh"], staging)?;
    let mut names = vec!["install.sh".to_owned()];
    for tree in trees {
        // First, because the packages include the licences.
        let contents = tree.describe(workspace)?;
        let packages = [
            tree.binary()?,
            tree.tarball(compression)?,
            tree.deb(workspace, compression)?,
            tree.rpm(compression)?,
        ];
        for name in packages.into_iter().chain(contents) {
            fs::rename(tree.dir.join(&name), staging.join(&name))?;
            names.push(name);
        }
    }
    for extra in extras {
        let name = extra.file_name().context("invalid file name")?;
        fs::copy(extra, staging.join(name))?;
        names.push(name.to_string_lossy().into_owned());
    }
    let sums = output(Command::new("sha256sum").args(&names).current_dir(staging))?;
    write(&staging.join(SUMS), &sums)?;
    if out.join(SIGNATURE).exists() {
        fs::remove_file(out.join(SIGNATURE))?;
    }
    for name in names.iter().map(String::as_str).chain([SUMS]) {
        fs::rename(staging.join(name), out.join(name))?;
        println!("dist: {}", out.join(name).display());
    }
    Ok(())
}

/// Copies a program without its symbols.
pub(crate) fn strip(program: &Path, to: &Path) -> Result<()> {
    setup::require(&[("strip", "binutils")])?;
    quiet(Command::new("strip").arg("-o").arg(to).arg(program))
}

/// The staged files of one architecture. Each method builds a file in `dir` and returns its name.
struct Tree {
    dir: PathBuf,
    version: String,
    elf: Elf,
}

impl Tree {
    fn stage(workspace: &Path, pintle: &Path, staging: &Path) -> Result<Self> {
        let elf = static_build::inspect(pintle)?;
        let dir = staging.join(elf.arch.debian());
        ensure!(
            !dir.exists(),
            "more than one binary for {}",
            elf.arch.debian()
        );
        let files = dir.join("files");
        let binary = files.join("bin/pintle");
        fs::create_dir_all(files.join("bin"))?;
        let mut words = vec![binary.clone()];
        if elf.arch == Arch::HOST {
            strip(pintle, &binary)?;
        } else {
            fs::copy(pintle, &binary)?;
            let qemu = format!("usr/bin/qemu-{}-static", elf.arch.gnu());
            words.insert(0, peers::unpacked(workspace, "qemu-user-static", &qemu)?);
        }
        fs::set_permissions(&binary, fs::Permissions::from_mode(0o755))?;
        let run = |args: &[&str]| output(Command::new(&words[0]).args(&words[1..]).args(args));
        let version = run(&["--version"])?;
        let version = version.trim().strip_prefix("pintle ").map(str::to_owned);
        let version = version
            .with_context(|| format!("invalid binary {}: expected pintle", pintle.display()))?;
        for (shell, path) in COMPLETIONS {
            write(&files.join(path), &run(&["completion", shell])?)?;
        }
        let pages = files.join("share/man/man1");
        run(&["man", &pages.to_string_lossy()])?;
        quiet(
            Command::new("gzip")
                .args(["--best", "--no-name", "--recursive"])
                .arg(&pages),
        )?;

        let packaging = workspace.join(PACKAGING);
        copy(&packaging, &UNITS, &files.join("lib/systemd/system"))?;
        copy(&packaging, &["config.yaml"], &files.join("etc/pintle"))?;
        copy(workspace, &DOCUMENTS, &files.join("share/doc/pintle"))?;
        if elf.is_static {
            fs::copy(LGPL, files.join("share/doc/pintle/LICENSE-glibc"))
                .with_context(|| format!("failed to copy {LGPL}"))?;
        } else {
            println!(
                "dist: {} is dynamically linked and needs the host's glibc",
                pintle.display()
            );
        }
        copy(&packaging, &["debian", "exclusions", "pintle.spec"], &dir)?;
        for unit in UNITS {
            let text = fs::read_to_string(packaging.join(unit))?;
            let text = text.replace("/usr/local/bin/", "/usr/bin/");
            write(&dir.join("debian").join(unit), &text)?;
        }
        Ok(Self { dir, version, elf })
    }

    fn stem(&self) -> String {
        format!("pintle-{}-linux-{}", self.version, self.elf.arch.debian())
    }

    /// For dpkg and rpm, `~` puts a pre-release before its release.
    fn package_version(&self) -> String {
        self.version.replace('-', "~")
    }

    /// Writes the SBOM and the licences. They come from the checkout, so a binary of another version gets neither.
    fn describe(&self, workspace: &Path) -> Result<Vec<String>> {
        let stem = self.stem();
        if self.version != VERSION {
            println!("dist: {stem} gets no SBOM or licences, because the checkout is {VERSION}");
            return Ok(Vec::new());
        }
        let (json, text) = (format!("{stem}.cdx.json"), format!("{stem}.licenses.txt"));
        let files = self.dir.join("files");
        let crates = sbom::crates(workspace, self.elf.arch)?;
        let document = sbom::document(workspace, &crates, &files.join("bin/pintle"), self.elf)?;
        write(&self.dir.join(&json), &format!("{document:#}\n"))?;
        let notices = licences::text(workspace, &crates, self.elf.is_static)?;
        write(&self.dir.join(&text), &notices)?;
        write(&files.join(LICENCES), &notices)?;
        Ok(vec![json, text])
    }

    fn binary(&self) -> Result<String> {
        fs::hard_link(
            self.dir.join("files/bin/pintle"),
            self.dir.join(self.stem()),
        )?;
        Ok(self.stem())
    }

    fn tarball(&self, compression: Compression) -> Result<String> {
        let top = self.stem();
        let name = format!("{top}.tar.gz");
        let gzip = match compression {
            Compression::Small => "gzip",
            Compression::Fast => "gzip --fast",
        };
        quiet(tar(&self.dir, gzip).args(["--file", &name]).args([
            "--transform",
            &format!("s/^files/{top}/"),
            "files",
        ]))?;
        Ok(name)
    }

    fn deb(&self, workspace: &Path, compression: Compression) -> Result<String> {
        let mut manifest = fs::read_to_string(self.dir.join("debian/manifest.toml"))?;
        if self.elf.is_static {
            manifest = manifest.replace("$auto", "");
        }
        write(&self.dir.join("Cargo.toml"), &manifest)?;
        let version = format!("{}-1", self.package_version());
        let name = format!("pintle_{version}_{}.deb", self.elf.arch.debian());
        let mut command = Command::new(cargo_deb(workspace)?);
        command
            .args(["--no-build", "--no-strip", "--compress-system"])
            .args(["--target", &self.elf.arch.triple()])
            .args(["--deb-version", &version, "--output"])
            .arg(self.dir.join(&name))
            .env("CARGO_TARGET_DIR", self.dir.join("target"))
            .current_dir(&self.dir);
        if matches!(compression, Compression::Fast) {
            command.args(["--fast", "--compress-type", "gz"]);
        }
        quiet(&mut command)?;
        Ok(name)
    }

    fn rpm(&self, compression: Compression) -> Result<String> {
        let (version, arch) = (self.package_version(), self.elf.arch.gnu());
        let name = format!("pintle-{version}-1.{arch}.rpm");
        let dir = self.dir.to_string_lossy();
        let payload = match compression {
            Compression::Small => "w12.zstdio",
            Compression::Fast => "w1.zstdio",
        };
        let macros = [
            ("version", version.as_str()),
            ("staging", &dir),
            ("_topdir", &dir),
            ("_dbpath", &dir),
            ("_rpmdir", &dir),
            ("_rpmfilename", &name),
            ("_binary_payload", payload),
            ("_buildhost", "localhost"),
        ];
        quiet(
            Command::new("rpmbuild")
                .args(["-bb", "--target", &format!("{arch}-linux")])
                .args(macros.map(|(name, value)| format!("--define={name} {value}")))
                .arg(self.dir.join("pintle.spec")),
        )?;
        Ok(name)
    }
}

/// cargo-deb, installed under target/tools on first use. It is built unoptimized and without its
/// compressors, because the system's xz and gzip do the heavy work.
fn cargo_deb(workspace: &Path) -> Result<PathBuf> {
    let root = crate::target_dir(workspace).join(format!("tools/cargo-deb-{CARGO_DEB_VERSION}"));
    let program = std::path::absolute(root.join("bin/cargo-deb"))?;
    if !program.exists() {
        println!("dist: installing cargo-deb {CARGO_DEB_VERSION}");
        quiet(
            Command::new("cargo")
                .args(["install", "cargo-deb", "--version", CARGO_DEB_VERSION])
                .args(["--locked", "--debug", "--no-default-features", "--root"])
                .arg(&root)
                .env("CARGO_PROFILE_DEV_DEBUG", "false")
                .env_remove("CARGO_TARGET_DIR"),
        )?;
    }
    Ok(program)
}

/// Copies the named files and directories of `from` into `to`, which is created if missing.
pub(crate) fn copy(from: &Path, names: &[&str], to: &Path) -> Result<()> {
    fs::create_dir_all(to)?;
    let sources = names.iter().map(|name| from.join(name));
    quiet(Command::new("cp").arg("-R").args(sources).arg(to))
}

/// Writes a file, and creates its directory if that is missing.
pub(crate) fn write(path: &Path, text: &str) -> Result<()> {
    path.parent()
        .map_or(Ok(()), fs::create_dir_all)
        .and_then(|()| fs::write(path, text))
        .with_context(|| format!("failed to write {}", path.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_tag_must_be_the_version() {
        check_tag(&format!("v{VERSION}")).unwrap();
        for tag in [VERSION, "v0.3.0", &format!("v{VERSION}-rc.1"), ""] {
            assert!(check_tag(tag).is_err(), "{tag}");
        }
    }
}
