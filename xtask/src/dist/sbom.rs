//! What a binary contains: its crates and its runtime libraries, as a CycloneDX 1.5 document.
//!
//! The crates come from `cargo tree`. `cargo metadata` and Cargo.lock also have those of other targets, of tests, of
//! build scripts and of procedural macros, and they resolve features for the whole workspace.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result};
use cargo_metadata::{MetadataCommand, Package};
use object::{Object, ObjectSection};
use serde_json::{Value, json};
use sha2::{Digest, Sha256};

use crate::command::output;
use crate::static_build::{self, Arch, Elf};

/// A crate that is compiled into the binary.
pub(super) struct Crate {
    pub(super) package: Package,
    /// The SHA-256 of its archive in the registry. Pintle's own crates have none.
    checksum: Option<String>,
    dependencies: BTreeSet<String>,
}

/// The crates by `NAME@VERSION`.
pub(super) type Crates = BTreeMap<String, Crate>;

const ROOT: &str = concat!("pintle@", env!("CARGO_PKG_VERSION"));

/// The crates of the binary for `arch`, and those of the BPF programs that it embeds.
pub(super) fn crates(workspace: &Path, arch: Arch) -> Result<Crates> {
    let mut crates = linked(workspace, "pintle", &arch.triple())?;
    let bpf = workspace.join("agent-ebpf");
    for (id, mut found) in linked(&bpf, "pintle-ebpf", "bpfel-unknown-none")? {
        if found.package.name.as_str() == "pintle-ebpf" {
            let root = crates.get_mut(ROOT).context("failed to find pintle")?;
            root.dependencies.insert(id.clone());
        }
        if let Some(both) = crates.remove(&id) {
            found.dependencies.extend(both.dependencies);
        }
        crates.insert(id, found);
    }
    Ok(crates)
}

fn linked(dir: &Path, package: &str, target: &str) -> Result<Crates> {
    let tree = output(
        Command::new("cargo")
            .args(["tree", "--locked", "--edges=normal,no-proc-macro"])
            .args(["--package", package, "--target", target])
            .args(["--prefix=depth", "--format= {p}", "--color=never"])
            .current_dir(dir),
    )?;
    let metadata = MetadataCommand::new()
        .current_dir(dir)
        .other_options(["--locked", "--filter-platform", target].map(str::to_owned))
        .exec()
        .context("failed to read Cargo's metadata")?;
    let packages = metadata.packages.into_iter();
    let packages = packages.map(|it| (format!("{}@{}", it.name, it.version), it));
    let mut packages: BTreeMap<_, _> = packages.collect();
    let lock = fs::read_to_string(dir.join("Cargo.lock")).context("failed to read Cargo.lock")?;
    let mut checksums: BTreeMap<_, _> = lock.split("[[package]]").filter_map(checksum).collect();
    let mut crates = Crates::new();
    for (id, dependencies) in parse_tree(&tree)? {
        let package = packages.remove(&id);
        let found = Crate {
            package: package.with_context(|| format!("failed to find the manifest of {id}"))?,
            checksum: checksums.remove(&id),
            dependencies,
        };
        crates.insert(id, found);
    }
    Ok(crates)
}

/// The direct dependencies of each crate, from lines of `DEPTH NAME vVERSION`.
fn parse_tree(tree: &str) -> Result<BTreeMap<String, BTreeSet<String>>> {
    let mut graph = BTreeMap::<String, BTreeSet<String>>::new();
    let mut ancestors = Vec::<String>::new();
    for line in tree.lines() {
        let parse = || {
            let mut words = line.split(' ');
            let depth: usize = words.next()?.parse().ok()?;
            let (name, version) = (words.next()?, words.next()?.strip_prefix('v')?);
            Some((depth, format!("{name}@{version}")))
        };
        let (depth, id) = parse().with_context(|| format!("invalid line of cargo tree: {line}"))?;
        ancestors.truncate(depth);
        if let Some(parent) = ancestors.last() {
            graph.entry(parent.clone()).or_default().insert(id.clone());
        }
        graph.entry(id.clone()).or_default();
        ancestors.push(id);
    }
    Ok(graph)
}

/// The crate and the checksum of one entry of Cargo.lock.
fn checksum(entry: &str) -> Option<(String, String)> {
    let field = |name: &str| {
        let mut pairs = entry.lines().filter_map(|it| it.split_once(" = "));
        Some(pairs.find(|it| it.0 == name)?.1.trim_matches('"'))
    };
    let id = format!("{}@{}", field("name")?, field("version")?);
    Some((id, field("checksum")?.to_owned()))
}

/// A crate's licence as an SPDX expression. Older manifests write `/` for `OR`.
pub(super) fn licence(package: &Package) -> Result<String> {
    let licence = package.license.as_deref();
    let licence = licence.with_context(|| format!("{} declares no licence", package.name))?;
    let choices: Vec<_> = licence.split('/').map(str::trim).collect();
    Ok(choices.join(" OR "))
}

/// The SBOM of `binary`, which was built from `crates`.
pub(super) fn document(
    workspace: &Path,
    crates: &Crates,
    binary: &Path,
    elf: Elf,
) -> Result<Value> {
    let bytes = fs::read(binary).with_context(|| format!("failed to read {}", binary.display()))?;
    let mut libraries = vec![("rust-std", "MIT OR Apache-2.0", rustc_version(&bytes))];
    if elf.is_static {
        let glibc = static_build::glibc_version(workspace, elf.arch);
        libraries.push(("glibc", "LGPL-2.1-or-later", glibc));
        libraries.push(("libgcc", "GPL-3.0-or-later WITH GCC-exception-3.1", None));
    }
    let (mut root, mut components, mut dependencies) = (Value::Null, Vec::new(), Vec::new());
    for (id, found) in crates {
        let package = &found.package;
        let version = Some(package.version.to_string());
        let mut value = component(id, package.name.as_str(), &licence(package)?, version);
        if let Some(checksum) = &found.checksum {
            value["hashes"] = json!([{"alg": "SHA-256", "content": checksum}]);
            value["purl"] = json!(format!("pkg:cargo/{}", id.replace('+', "%2B")));
        }
        let mut used: Vec<_> = found.dependencies.iter().map(String::as_str).collect();
        if id == ROOT {
            let digest = hex::encode(Sha256::digest(&bytes));
            value["type"] = json!("application");
            value["hashes"] = json!([{"alg": "SHA-256", "content": digest}]);
            used.extend(libraries.iter().map(|it| it.0));
            root = value;
        } else {
            components.push(value);
        }
        dependencies.push(json!({"ref": id, "dependsOn": used}));
    }
    for (name, licence, version) in libraries {
        components.push(component(name, name, licence, version));
    }
    Ok(json!({
        "bomFormat": "CycloneDX",
        "specVersion": "1.5",
        "version": 1,
        "metadata": {"component": root},
        "components": components,
        "dependencies": dependencies,
    }))
}

fn component(id: &str, name: &str, licence: &str, version: Option<String>) -> Value {
    let licenses = json!([{"expression": licence}]);
    let mut value = json!({"type": "library", "bom-ref": id, "name": name, "licenses": licenses});
    if let Some(version) = version {
        value["version"] = Value::String(version);
    }
    value
}

/// The version that the compiler recorded in a binary. A given binary can be from another compiler than the machine's.
fn rustc_version(binary: &[u8]) -> Option<String> {
    let file = object::File::parse(binary).ok()?;
    let comment = String::from_utf8_lossy(file.section_by_name(".comment")?.data().ok()?);
    let (_, rest) = comment.split_once("rustc version ")?;
    rest.split([' ', '\0']).next().map(str::to_owned)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_what_is_linked_is_listed() {
        let workspace = crate::workspace();
        let crates = crates(&workspace, Arch::HOST).unwrap();
        let binary = std::env::current_exe().unwrap();
        let elf = Elf {
            arch: Arch::HOST,
            is_static: true,
        };
        let sbom = document(&workspace, &crates, &binary, elf).unwrap();
        let components = sbom["components"].as_array().unwrap();
        let find = |name: &str| components.iter().find(|it| it["name"] == name);
        for name in ["pintle-store", "tokio", "aya-ebpf", "glibc", "rust-std"] {
            assert!(find(name).unwrap()["version"].is_string(), "{name}");
        }
        // Of tests, of build scripts, a macro, its dependency, and of another system.
        for name in ["pintle-lab", "cc", "serde_derive", "syn", "windows-sys"] {
            assert_eq!(find(name), None);
        }
        let purl = find("tokio").unwrap()["purl"].as_str().unwrap();
        assert!(purl.starts_with("pkg:cargo/tokio@1."), "{purl}");
        assert_eq!(sbom["metadata"]["component"]["bom-ref"], ROOT);

        let notices = super::super::licences::text(&workspace, &crates, true).unwrap();
        for part in ["--- jemalloc/COPYING", "--- NOTICE.txt", "LESSER GENERAL"] {
            assert!(notices.contains(part), "{part}");
        }
    }

    #[test]
    fn a_repeated_crate_keeps_its_dependencies() {
        let tree = "0 a v1 (/src)\n1 b v2\n2 c v3\n1 d v4\n2 b v2 (*)\n";
        let graph = serde_json::to_value(parse_tree(tree).unwrap()).unwrap();
        let expected = json!({"a@1": ["b@2", "d@4"], "b@2": ["c@3"], "c@3": [], "d@4": ["b@2"]});
        assert_eq!(graph, expected);
    }
}
