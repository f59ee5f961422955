//! Reads manifests from a directory or a stream, and k3s's files. It renders nothing, and names what it therefore cannot judge.

use std::fs;
use std::path::{Path, PathBuf};

use pintle_kube_types::Object;
use pintle_kube_types::lookup::{entries, items, text};
use pintle_util::sort::Order as _;
use serde_json::Value;

use crate::error::{ImportError, Result};
use crate::inventory::Item;
use crate::k3s::Files;
use crate::object::{kind, name};
use crate::scope::{charts, runs};

const MAX_FILE_BYTES: u64 = 32 << 20;
const TEMPLATES: [&str; 9] = [
    "j2",
    "jinja",
    "tpl",
    "tmpl",
    "gotmpl",
    "jsonnet",
    "libsonnet",
    "cue",
    "tf",
];
/// The fields of a kustomization that only list what is read anyway, or change nothing that is judged.
const PLAIN: [&str; 11] = [
    "apiVersion",
    "kind",
    "metadata",
    "resources",
    "bases",
    "namespace",
    "labels",
    "commonLabels",
    "commonAnnotations",
    "generatorOptions",
    "configMapGenerator",
];

#[derive(Default)]
pub(crate) struct Manifests {
    pub(crate) objects: Vec<Object>,
    /// Each file that was not judged, or not fully, and why.
    pub(crate) open: Vec<(String, String)>,
    /// Whether they come from one stream, in which `${` is part of a script.
    is_rendered: bool,
}

/// An error has only the position, because the parser's messages quote the text, which can be a secret.
pub(crate) fn yaml(text: &str) -> Result<Vec<Value>, String> {
    pintle_yaml::manifests(text).map_err(|error| error.redacted())
}

/// Whether a file is a kubeconfig and not manifests. kubectl requires no `kind` of one.
pub fn is_kubeconfig(bytes: &[u8]) -> bool {
    let has_marker = |source: &String| source.contains("contexts") || source.contains("clusters");
    let documents = pintle_util::text::decode(bytes)
        .ok()
        .filter(has_marker)
        .and_then(|source| yaml(&source).ok());
    let first = documents
        .into_iter()
        .flatten()
        .find(|document| !document.is_null());
    first.is_some_and(|first| {
        first["kind"] == "Config" && !first["metadata"].is_object()
            || first["kind"].is_null() && first["clusters"].is_array()
    })
}

fn sorted(directory: &Path) -> std::io::Result<Vec<PathBuf>> {
    let mut paths = fs::read_dir(directory)?
        .map(|it| Ok(it?.path()))
        .collect::<std::io::Result<Vec<_>>>()?;
    paths.order();
    Ok(paths)
}

/// In lower case, because k3s ignores the case, in `config.yaml.d` and in its directory of manifests.
fn extension(path: &Path) -> String {
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    let parts = name.rsplit_once('.').unwrap_or_default();
    parts.1.to_ascii_lowercase()
}

fn mapping(path: &Path) -> Result<Value> {
    let text = match pintle_util::text::read(path) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(Value::Null),
        read => read.map_err(ImportError::file(path))?,
    };
    let first = yaml(&text).map(|it| it.into_iter().next().unwrap_or_default());
    let reason = match first {
        Ok(value) if value.is_object() || value.is_null() => return Ok(value),
        Ok(_) => "expected a YAML mapping".to_owned(),
        Err(reason) => reason,
    };
    Err(ImportError::Yaml {
        path: path.to_owned(),
        reason,
    })
}

/// Reads `config.yaml`, `config.yaml.d` and `registries.yaml`, any of which may be missing.
pub(crate) fn k3s(directory: &Path) -> Result<Files> {
    if directory.is_file() || matches!(directory.try_exists(), Ok(false)) {
        return Err(ImportError::NotDirectory(directory.to_owned()));
    }
    sorted(directory).map_err(ImportError::file(directory))?;
    let mut files = Files {
        registries: mapping(&directory.join("registries.yaml"))?,
        ..Files::default()
    };
    files.merge(&mapping(&directory.join("config.yaml"))?);
    let more = directory.join("config.yaml.d");
    if more.is_dir() {
        for path in sorted(&more).map_err(ImportError::file(&more))? {
            if matches!(&*extension(&path), "yaml" | "yml") && !path.is_dir() {
                files.merge(&mapping(&path)?);
            }
        }
    }
    Ok(files)
}

/// Whether a manifest's kind has no namespace. Without discovery, only these matter to a translation.
fn is_clusterwide(object: &Object) -> bool {
    let kind = object.kind();
    [
        "Cluster",
        "Global",
        "CiliumBGP",
        "CiliumL2",
        "CiliumLoadBalancer",
        "CiliumClusterwide",
    ]
    .iter()
    .any(|it| kind.starts_with(it) && kind != *it)
        || kind.ends_with("Class")
        || kind.ends_with("WebhookConfiguration")
        || matches!(
            kind,
            "Namespace"
                | "Node"
                | "PersistentVolume"
                | "CustomResourceDefinition"
                | "APIService"
                | "CSIDriver"
        )
}

impl Manifests {
    pub(crate) fn read(root: &Path) -> Result<Self> {
        let mut this = Self::default();
        sorted(root).map_err(ImportError::file(root))?;
        this.directory(root, root, "");
        if this.objects.is_empty() && this.open.is_empty() {
            return Err(ImportError::NoManifests(root.to_owned()));
        }
        Ok(this)
    }

    fn leave(&mut self, root: &Path, path: &Path, reason: impl Into<String>) {
        let relative = path.strip_prefix(root).unwrap_or(path);
        self.open
            .push((relative.display().to_string(), reason.into()));
    }

    /// `namespace` is that of the nearest kustomization.
    fn directory(&mut self, root: &Path, directory: &Path, namespace: &str) {
        let paths = match sorted(directory) {
            Ok(paths) => paths,
            Err(error) => return self.leave(root, directory, error.to_string()),
        };
        let own = ["kustomization.yaml", "kustomization.yml"].map(|it| directory.join(it));
        let own = own
            .iter()
            .find(|it| it.is_file() && !it.is_symlink())
            .and_then(|it| mapping(it).ok())
            .unwrap_or_default();
        let namespace = own["namespace"].as_str().unwrap_or(namespace);
        for path in paths {
            let extension = &*extension(&path);
            let is_manifest = matches!(extension, "yaml" | "yml" | "json");
            if path
                .file_name()
                .is_some_and(|it| it.as_encoded_bytes().starts_with(b"."))
            {
                continue;
            }
            if path.is_symlink() {
                if is_manifest || path.is_dir() {
                    self.leave(root, &path, "a symbolic link, which is not followed");
                }
            } else if path.is_dir() {
                self.directory(root, &path, namespace);
            } else if TEMPLATES.contains(&extension) {
                self.leave(root, &path, "a template");
            } else if is_manifest && let Some(reason) = self.file(&path, namespace) {
                self.leave(root, &path, reason);
            }
        }
    }

    /// Adds the objects of a file, and says why it cannot be fully judged.
    fn file(&mut self, path: &Path, namespace: &str) -> Option<String> {
        if !fs::metadata(path).is_ok_and(|it| it.is_file() && it.len() <= MAX_FILE_BYTES) {
            return Some("not a regular file of at most 32 MiB".to_owned());
        }
        let source = match pintle_util::text::read(path) {
            Ok(source) => source,
            Err(error) => return Some(error.to_string()),
        };
        let in_chart = path
            .ancestors()
            .any(|it| it.ends_with("templates") && it.with_file_name("Chart.yaml").exists());
        let is_template = source.contains("{{") || source.contains("{%");
        match yaml(&source) {
            Ok(documents) if !(in_chart && is_template) => {
                self.documents(documents, path, namespace)
            }
            Err(reason) if !is_template => Some(reason),
            _ => Some("a template".to_owned()),
        }
    }

    /// The output of Helm, Kustomize or `kubectl get`. `namespace` is that of an object without one.
    pub(crate) fn rendered(path: &Path, bytes: &[u8], namespace: &str) -> Result<Self> {
        let invalid = |reason| ImportError::Yaml {
            path: path.to_owned(),
            reason,
        };
        let source =
            pintle_util::text::decode(bytes).map_err(|error| invalid(error.to_string()))?;
        let mut this = Self {
            is_rendered: true,
            ..Self::default()
        };
        for (number, document) in (1..).zip(yaml(&source).map_err(invalid)?) {
            if let Some(reason) = this.documents(vec![document], path, namespace) {
                this.open.push((format!("document {number}"), reason));
            }
        }
        if this.objects.is_empty() {
            let name = if path == "-" {
                Path::new("standard input")
            } else {
                path
            };
            return Err(ImportError::NoManifests(name.to_owned()));
        }
        Ok(this)
    }

    fn documents(
        &mut self,
        mut documents: Vec<Value>,
        path: &Path,
        namespace: &str,
    ) -> Option<String> {
        let lists = documents.extract_if(.., |it| {
            text(&it["kind"]).ends_with("List") && it["items"].is_array()
        });
        let listed: Vec<_> = lists.flat_map(|it| items(&it["items"]).to_vec()).collect();
        let mut reasons = Vec::new();
        for document in documents
            .into_iter()
            .chain(listed)
            .filter(|it| !it.is_null())
        {
            reasons.extend(self.document(document, path, namespace));
        }
        reasons.dedup();
        (!reasons.is_empty()).then(|| reasons.join("; "))
    }

    fn document(&mut self, document: Value, path: &Path, namespace: &str) -> Option<String> {
        if document["sops"].is_object() {
            return Some("encrypted with SOPS".to_owned());
        }
        let is_kustomization = text(&document["apiVersion"])
            .starts_with("kustomize.config.k8s.io/")
            || path.file_stem().is_some_and(|it| it == "kustomization")
                && document["apiVersion"].is_null();
        if is_kustomization {
            let is_remote = items(&document["resources"])
                .iter()
                .any(|it| text(it).contains("://") || text(it).starts_with("github.com/"));
            let field = entries(&document)
                .map(|it| it.0)
                .find(|it| !PLAIN.contains(it));
            return field
                .or(is_remote.then_some("resources"))
                .map(|it| format!("Kustomize is not run, so its `{it}` are not applied"));
        }
        // A shell script or a dashboard has its own variables.
        let has_variables = !self.is_rendered
            && document["kind"] != "ConfigMap"
            && document.to_string().contains("${");
        let object = Object::from_value(document).filter(|it| {
            !it.api_version().is_empty() && !it.kind().is_empty() && !name(it).is_empty()
        });
        let Some(mut object) = object else {
            return Some(
                "not a Kubernetes object: perhaps a chart's values, or a patch".to_owned(),
            );
        };
        if object.namespace().is_none() && !namespace.is_empty() && !is_clusterwide(&object) {
            object.set_namespace(Some(namespace));
        }
        let reason = match charts(&object).first() {
            Some(chart) if runs(&Item::from(object.clone())).is_none() => {
                Some(format!("the chart {chart} is not rendered"))
            }
            _ if kind(&object) == ("argoproj.io", "ApplicationSet") => {
                Some("a template of Applications".to_owned())
            }
            _ => has_variables.then(|| "its variables are not substituted".to_owned()),
        };
        self.objects.push(object);
        reason
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn modes_are_octal_and_an_error_quotes_nothing() {
        let comments = "  # a comment\n".repeat(40);
        let values = yaml(&format!("a:\n{comments}  - [0644, no]\n---\n")).unwrap();
        assert_eq!(values, [serde_json::json!({"a": [[420, false]]})]);
        assert_eq!(
            yaml("a: 1\na: 2").unwrap_err(),
            "invalid YAML at line 2, column 1: duplicate mapping key"
        );
        let deep = yaml(&"- ".repeat(200)).unwrap_err();
        assert_eq!(
            deep,
            "nesting exceeds the limit of 127 levels at line 1, column 255"
        );
    }

    #[test]
    fn the_case_of_an_extension_does_not_matter() {
        let directory = tempfile::tempdir().unwrap();
        let more = directory.path().join("config.yaml.d");
        fs::create_dir(&more).unwrap();
        let map = "{apiVersion: v1, kind: ConfigMap, metadata: {name: a}}";
        fs::write(more.join("a.YAML"), map).unwrap();
        assert_eq!(k3s(directory.path()).unwrap().config["kind"], "ConfigMap");
        assert_eq!(Manifests::read(&more).unwrap().objects.len(), 1);
    }

    #[test]
    fn a_file_that_powershell_wrote_is_read() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("config.yaml");
        let units = "\u{feff}a: b\r\n".encode_utf16().flat_map(u16::to_le_bytes);
        fs::write(&path, units.collect::<Vec<_>>()).unwrap();
        assert_eq!(mapping(&path).unwrap()["a"], "b");
    }
}
