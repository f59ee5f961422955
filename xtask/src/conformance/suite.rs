//! Builds the conformance suite and its helper programs from Debian's source package of Kubernetes.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};

use crate::command::{quiet, run};
use crate::setup;

/// The last Debian release whose source package holds the whole tree; later ones hold only kubectl.
pub(super) const DEBIAN_SUITE: &str = "bookworm";
const GO: &str = "/usr/lib/go-1.19/bin/go";
/// No inlining and no debug information: the suite mostly waits, and compiles much faster.
const GO_FLAGS: [&str; 2] = ["-gcflags=all=-l -dwarf=false", "-ldflags=-s -w"];

/// All changes to the sources: the file, the text and its replacement. None touches what a test asserts
/// about the cluster.
const PATCHES: [(&str, &str, &str); 4] = [
    // Ginkgo records a stack trace for each of 5 667 specs at every start, and each test here is a
    // process of its own.
    (
        "vendor/github.com/onsi/ginkgo/internal/codelocation/code_location.go",
        "PruneStack(string(debug.Stack()), skip+1)",
        "\"\"; _ = debug.Stack",
    ),
    // Each Networking test first checks that the suite itself reaches the Internet.
    (
        "test/e2e/network/networking.go",
        r#"http.Get("http://google.com")"#,
        "&http.Response{StatusCode: http.StatusOK}, error(nil)",
    ),
    // These tests name cloud providers only because they need a load balancer, and Pintle has one.
    (
        "test/e2e/network/service.go",
        r#"e2eskipper.SkipUnlessProviderIs("gce", "gke")"#,
        "// Any load balancer will do.",
    ),
    (
        "test/e2e/network/service.go",
        r#"e2eskipper.SkipUnlessProviderIs("gce", "gke", "aws")"#,
        "// Any load balancer will do.",
    ),
];

/// The built suite.
pub(super) struct Suite {
    /// The Kubernetes source tree.
    pub(super) tree: PathBuf,
    /// Holds `e2e.test` and the programs for the images.
    pub(super) bin: PathBuf,
    /// The kubectl of the suite's own version, whose output some tests compare.
    pub(super) kubectl: PathBuf,
}

impl Suite {
    /// Builds the suite under `dir`, unless it is there.
    pub(super) fn build(workspace: &Path, dir: &Path) -> Result<Self> {
        let suite = Self {
            tree: dir.join("go/src/k8s.io/kubernetes"),
            bin: dir.join("bin"),
            kubectl: std::path::absolute(setup::debian_kubectl(workspace)?)?,
        };
        if suite.tree.exists() && patch(&suite.tree)? && suite.program().exists() {
            fs::remove_file(suite.program()).context("failed to remove the outdated suite")?;
        }
        if !suite.program().exists() {
            println!("conformance: building the suite, which takes several minutes");
            setup::require(&[("dpkg-source", "dpkg-dev"), (GO, "golang-1.19-go")])?;
            if !suite.tree.exists() {
                unpack_sources(workspace, dir, &suite.tree)?;
            }
            suite.compile(dir)?;
        }
        Ok(suite)
    }

    pub(super) fn program(&self) -> PathBuf {
        self.bin.join("e2e.test")
    }

    fn compile(&self, dir: &Path) -> Result<()> {
        let go = |verb: &[&str]| {
            let mut go = Command::new(GO);
            go.args(verb).args(GO_FLAGS).current_dir(&self.tree);
            go.env("GOPATH", dir.join("go")).env("GOBIN", &self.bin);
            go.env("GOCACHE", dir.join("cache"));
            go.envs([
                ("GO111MODULE", "off"),
                ("CGO_ENABLED", "0"),
                ("GOGC", "400"),
            ]);
            go
        };
        run(go(&["install"]).args([
            "./vendor/github.com/go-bindata/go-bindata/go-bindata",
            "./vendor/k8s.io/sample-apiserver",
            "./test/images/agnhost",
            "./test/images/nonewprivs",
        ]))?;
        // The embedded manifests are the only generated file that the suite needs.
        run(Command::new(self.bin.join("go-bindata"))
            .args(["-nometadata", "-pkg", "generated"])
            .args(["-o", "test/e2e/generated/bindata.go"])
            .args([
                "test/conformance/testdata/...",
                "test/e2e/testing-manifests/...",
                "test/fixtures/...",
            ])
            .current_dir(&self.tree))?;
        let partial = self.bin.join("e2e.partial");
        run(go(&["test", "-c", "-vet=off"])
            .arg("-o")
            .arg(&partial)
            .arg("./test/e2e"))?;
        fs::rename(partial, self.program())?;
        fs::remove_dir_all(dir.join("cache")).context("failed to remove Go's build cache")
    }
}

fn unpack_sources(workspace: &Path, dir: &Path, tree: &Path) -> Result<()> {
    fs::create_dir_all(tree.parent().unwrap_or(dir))?;
    let work = tempfile::tempdir_in(dir)?;
    quiet(
        Command::new("apt-get")
            .args(setup::suite_with(
                workspace,
                DEBIAN_SUITE,
                &["deb", "deb-src"],
            )?)
            .args(["source", "--download-only", "kubernetes"])
            .current_dir(&work),
    )?;
    let description = fs::read_dir(&work)?
        .filter_map(|entry| Some(entry.ok()?.path()))
        .find(|path| path.extension().is_some_and(|end| end == "dsc"))
        .context("apt-get downloaded no .dsc file for kubernetes")?;
    let unpacked = work.path().join("tree");
    quiet(
        Command::new("dpkg-source")
            .arg("-x")
            .arg(description)
            .arg(&unpacked),
    )?;
    patch(&unpacked)?;
    fs::rename(unpacked, tree).with_context(|| format!("failed to create {}", tree.display()))
}

/// Applies the patches that `tree` lacks, and returns whether there were any.
fn patch(tree: &Path) -> Result<bool> {
    let mut changed = false;
    for (file, old, new) in PATCHES {
        let path = tree.join(file);
        let source = fs::read_to_string(&path)
            .with_context(|| format!("failed to read {}", path.display()))?;
        if source.contains(old) {
            fs::write(&path, source.replace(old, new))?;
            changed = true;
        } else {
            ensure!(source.contains(new), "{} has changed", path.display());
        }
    }
    Ok(changed)
}
