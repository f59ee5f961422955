//! Network configurations as administrators write them: which plugins connect a container.
//!
//! Reads the folder of networks anew each time it is asked, so a change holds from the next container
//! on. Of several networks the first by name counts, as with other Kubernetes nodes.

use std::io;
use std::path::{Path, PathBuf};

use pintle_util::sort::Order as _;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use super::{Version, is_identifier};

/// Endings of the files that are networks.
const LIST: &str = "conflist";
const SINGLE: [&str; 2] = ["conf", "json"];

/// A network: plugins that are called one after the other.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct NetworkList {
    /// Its name.
    pub name: String,
    /// The version that its plugins are spoken to in.
    pub version: Version,
    /// CHECK may be called.
    pub can_check: bool,
    /// GC may be called.
    pub can_collect: bool,
    /// Configurations of the plugins; each has a `type`.
    pub plugins: Vec<Map<String, Value>>,
}

/// Why there is no network.
#[derive(Debug, thiserror::Error)]
pub enum ListError {
    /// The folder cannot be read.
    #[error("failed to read the CNI configuration directory {path}")]
    Folder {
        /// The folder.
        path: PathBuf,
        /// What the system said.
        source: io::Error,
    },
    /// No file is a network.
    #[error(
        "no CNI network configuration in {0}; hint: add a .conflist file, or unset `podNetwork: cni`"
    )]
    None(PathBuf),
    /// A file cannot be read.
    #[error("failed to read {path}")]
    Read {
        /// The file.
        path: PathBuf,
        /// What the system said.
        source: io::Error,
    },
    /// A file is not what it should be.
    #[error("invalid CNI network configuration {path}: {reason}")]
    Invalid {
        /// The file.
        path: PathBuf,
        /// Why.
        reason: String,
    },
}

impl NetworkList {
    /// The network of a folder, and its file.
    pub fn find(folder: &Path) -> Result<(PathBuf, Self), ListError> {
        let mut files = files(folder, &[&[LIST], &SINGLE[..]].concat())?;
        if files.is_empty() {
            return Err(ListError::None(folder.to_owned()));
        }
        let path = files.remove(0);
        let invalid = |path: &Path, reason| ListError::Invalid {
            path: path.to_owned(),
            reason,
        };
        let document = read(&path)?;
        let parsed = if path.extension().is_some_and(|ending| ending == LIST) {
            Self::parse(&document)
        } else {
            Self::parse_single(&document)
        };
        let mut list = parsed.map_err(|reason| invalid(&path, reason))?;
        // Plugins may have files of their own in a folder that is named like the network.
        let only_inline = document.get("loadOnlyInlinedPlugins") == Some(&Value::Bool(true));
        let more = folder.join(&list.name);
        if !only_inline && more.is_dir() {
            for file in files_named(&more)? {
                let plugin = plugin(&read(&file)?).map_err(|reason| invalid(&file, reason))?;
                list.plugins.push(plugin);
            }
        }
        if list.plugins.is_empty() {
            return Err(invalid(&path, "it has no plugins".to_owned()));
        }
        Ok((path, list))
    }

    /// The list in one file.
    pub(crate) fn read(path: &Path) -> Result<Self, ListError> {
        Self::parse(&read(path)?).map_err(|reason| ListError::Invalid {
            path: path.to_owned(),
            reason,
        })
    }

    /// The configuration in a folder that has this `name`.
    pub(crate) fn document_named(folder: &Path, name: &str) -> Result<Option<Value>, ListError> {
        for path in files(folder, &[&[LIST], &SINGLE[..]].concat())? {
            let document = read(&path)?;
            if document["name"] == name {
                return Ok(Some(document));
            }
        }
        Ok(None)
    }

    /// Reads a list of plugins.
    pub fn parse(document: &Value) -> Result<Self, String> {
        let flag = |key: &str| match document.get(key) {
            None => Ok(false),
            // Older runtimes took texts too.
            Some(Value::String(text)) => text.parse().map_err(|_error| not_a_flag(key)),
            Some(Value::Bool(flag)) => Ok(*flag),
            Some(_) => Err(not_a_flag(key)),
        };
        let plugins = match document.get("plugins") {
            None => Vec::new(),
            Some(Value::Array(plugins)) => plugins.iter().map(plugin).collect::<Result<_, _>>()?,
            Some(_) => return Err("plugins must be a list".to_owned()),
        };
        Ok(Self {
            name: name(document)?,
            version: version(document)?,
            can_check: !flag("disableCheck")?,
            can_collect: !flag("disableGC")?,
            plugins,
        })
    }

    /// Reads the configuration of the only plugin.
    pub fn parse_single(document: &Value) -> Result<Self, String> {
        Ok(Self {
            name: name(document)?,
            version: version(document)?,
            can_check: true,
            can_collect: true,
            plugins: vec![plugin(document)?],
        })
    }

    /// Whether a plugin wants to be told something by the runtime.
    pub fn has_capability(&self, capability: &str) -> bool {
        self.plugins.iter().any(|plugin| wants(plugin, capability))
    }
}

/// Whether a plugin wants to be told something by the runtime.
pub(super) fn wants(plugin: &Map<String, Value>, capability: &str) -> bool {
    let capabilities = plugin.get("capabilities");
    capabilities.and_then(|all| all.get(capability)) == Some(&Value::Bool(true))
}

fn not_a_flag(key: &str) -> String {
    format!("{key} must be true or false")
}

fn name(document: &Value) -> Result<String, String> {
    match document.get("name") {
        Some(Value::String(name)) if is_identifier(name) => Ok(name.clone()),
        Some(name) => Err(format!("invalid network name {name}")),
        None => Err("it has no name".to_owned()),
    }
}

/// The newest of those that the network is for and Pintle speaks.
fn version(document: &Value) -> Result<Version, String> {
    let more = document.get("cniVersions").and_then(Value::as_array);
    let given = document.get("cniVersion").into_iter();
    let given = given.chain(more.into_iter().flatten());
    let texts: Vec<&str> = given.filter_map(Value::as_str).collect();
    let known = texts.iter().filter_map(|text| text.parse().ok()).max();
    known.ok_or_else(|| match texts.first() {
        Some(text) => super::UnknownVersion((*text).to_owned()).to_string(),
        None => "it has no cniVersion".to_owned(),
    })
}

fn plugin(document: &Value) -> Result<Map<String, Value>, String> {
    let Value::Object(plugin) = document else {
        return Err("a plugin must be an object".to_owned());
    };
    match plugin.get("type") {
        Some(Value::String(kind)) if is_program(kind) => Ok(plugin.clone()),
        Some(kind) => Err(format!("invalid plugin type {kind}")),
        None => Err("a plugin has no type".to_owned()),
    }
}

/// Whether it names a file of one of the plugins' folders, and no other.
fn is_program(name: &str) -> bool {
    !["", ".", ".."].contains(&name) && !name.contains(['/', '\0'])
}

fn read(path: &Path) -> Result<Value, ListError> {
    let text = pintle_util::text::read(path).map_err(|source| ListError::Read {
        path: path.to_owned(),
        source,
    })?;
    serde_json::from_str(&text).map_err(|error| ListError::Invalid {
        path: path.to_owned(),
        reason: error.to_string(),
    })
}

fn files_named(folder: &Path) -> Result<Vec<PathBuf>, ListError> {
    files(folder, &SINGLE[..1])
}

/// Files with one of the endings, by name.
fn files(folder: &Path, endings: &[&str]) -> Result<Vec<PathBuf>, ListError> {
    let entries = match std::fs::read_dir(folder) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        entries => entries.map_err(|source| ListError::Folder {
            path: folder.to_owned(),
            source,
        })?,
    };
    let paths = entries.flatten().map(|entry| entry.path());
    let is_network = |path: &PathBuf| {
        let ending = path.extension().and_then(|ending| ending.to_str());
        ending.is_some_and(|ending| endings.contains(&ending)) && path.is_file()
    };
    let mut paths: Vec<PathBuf> = paths.filter(is_network).collect();
    paths.order();
    Ok(paths)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use serde_json::json;

    use super::*;

    fn find(files: &[(&str, Value)]) -> Result<NetworkList, String> {
        let folder = tempfile::tempdir().unwrap();
        for (name, document) in files {
            let path = folder.path().join(name);
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            std::fs::write(path, document.to_string()).unwrap();
        }
        let found = NetworkList::find(folder.path());
        found
            .map(|(_, list)| list)
            .map_err(|error| error.to_string())
    }

    fn list(name: &str) -> Value {
        json!({"cniVersion": "0.4.0", "name": name, "plugins": [{"type": "bridge"}]})
    }

    #[test]
    fn a_network_may_have_a_byte_order_mark() {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, format!("\u{feff}{}\r\n", list("a"))).unwrap();
        assert_eq!(read(file.path()).unwrap(), list("a"));
    }

    #[test]
    fn the_first_network_by_name_counts() {
        let single = json!({"cniVersion": "0.3.1", "name": "single", "type": "ptp"});
        let files = [
            ("20-b.conflist", list("b")),
            ("10-a.conflist", list("a")),
            ("05-notes.txt", json!("no network")),
            ("30.conf", single.clone()),
        ];
        assert_eq!(find(&files).unwrap().name, "a");
        let found = find(&[("x.conf", single)]).unwrap();
        assert_eq!((found.version, found.plugins.len()), (Version::V0_3_1, 1));
        assert!(
            find(&[])
                .unwrap_err()
                .contains("no CNI network configuration in")
        );
        let files = [
            ("1.conflist", json!({"name": "x"})),
            ("2.conflist", list("b")),
        ];
        let error = find(&files).unwrap_err();
        assert!(error.contains("1.conflist: it has no"), "{error}");
    }

    #[test]
    fn plugins_may_have_files_of_their_own() {
        let more = json!({"type": "portmap"});
        let files = |main: Value| [("a.conflist", main), ("net/1.conf", more.clone())];
        assert_eq!(find(&files(list("net"))).unwrap().plugins.len(), 2);
        let mut alone = list("net");
        alone["loadOnlyInlinedPlugins"] = true.into();
        assert_eq!(find(&files(alone)).unwrap().plugins.len(), 1);
    }

    #[test]
    fn what_is_said_counts() {
        let mut document = list("a");
        document["cniVersions"] = json!(["0.3.1", "1.1.0", "7.0.0"]);
        document["disableCheck"] = json!("true");
        document["plugins"][0]["capabilities"] = json!({"ips": true, "mac": false});
        let list = NetworkList::parse(&document).unwrap();
        assert_eq!(list.version, Version::V1_1_0);
        assert!(!list.can_check && list.can_collect);
        assert!(list.has_capability("ips") && !list.has_capability("mac"));
        for (key, value, words) in [
            ("cniVersion", json!("0.2.0"), "0.2.0"),
            ("name", json!("../x"), "name"),
            ("plugins", json!([{"type": "../sh"}]), "type"),
            ("plugins", json!([7]), "object"),
            ("disableGC", json!(1), "disableGC"),
        ] {
            let mut document = document.clone();
            document["cniVersions"] = Value::Null;
            document[key] = value;
            let error = NetworkList::parse(&document).unwrap_err();
            assert!(error.contains(words), "{error}");
        }
    }

    proptest! {
        /// Nothing that is read makes this program look for a plugin outside its folders.
        #[test]
        fn plugins_are_files_of_their_folders(kind in "[./a\\PC]{0,4}", name in "\\PC{0,5}") {
            let document = json!({
                "cniVersion": "1.0.0", "name": name, "plugins": [{"type": kind}],
            });
            if let Ok(list) = NetworkList::parse(&document) {
                let kind = list.plugins[0]["type"].as_str().unwrap();
                let path = Path::new("/bin").join(kind);
                prop_assert_eq!(path.parent(), Some(Path::new("/bin")));
                prop_assert!(is_identifier(&list.name));
            }
        }
    }
}
