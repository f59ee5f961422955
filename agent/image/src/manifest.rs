//! The documents of an image: index, manifest, layout and docker manifest.
//!
//! Pure. Only the fields that are used; OCI and Docker names alike.

use std::collections::BTreeMap;

use serde::Deserialize;
use serde_json::{Value, json};

use super::digest::Digest;
use super::error::ImageError;

/// Media types a registry may answer with.
pub(super) const ACCEPTED: &str = "application/vnd.oci.image.index.v1+json, \
    application/vnd.oci.image.manifest.v1+json, \
    application/vnd.docker.distribution.manifest.list.v2+json, \
    application/vnd.docker.distribution.manifest.v2+json, */*";

/// Documents from a name to a manifest, nested indexes included.
pub(super) const MAX_DEPTH: usize = 4;
/// Values in a document. Three bytes of JSON can take a hundred times as much memory.
const MAX_VALUES: usize = 100_000;

/// A pointer to content.
#[derive(Debug, Clone, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Descriptor {
    #[serde(default)]
    pub(super) media_type: String,
    pub(super) digest: Digest,
    #[serde(default)]
    pub(super) size: u64,
    #[serde(default)]
    pub(super) platform: Option<Platform>,
    #[serde(default)]
    pub(super) annotations: BTreeMap<String, String>,
}

/// What an image runs on.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub(super) struct Platform {
    pub(super) os: String,
    pub(super) architecture: String,
    pub(super) variant: Option<String>,
}

/// An index or an image manifest; which it is shows in its fields.
#[derive(Debug, Clone)]
pub(super) enum Document {
    Image(Manifest),
    Index(Index),
}

/// An image manifest.
#[derive(Debug, Clone, Deserialize)]
pub(super) struct Manifest {
    pub(super) config: Descriptor,
    #[serde(default)]
    pub(super) layers: Vec<Descriptor>,
}

/// An image index or manifest list.
#[derive(Debug, Clone, Deserialize)]
pub(super) struct Index {
    #[serde(deserialize_with = "entries")]
    pub(super) manifests: Vec<Descriptor>,
}

/// The entries of an index. One for another platform need not be readable.
fn entries<'de, D: serde::Deserializer<'de>>(from: D) -> Result<Vec<Descriptor>, D::Error> {
    let mut entries = Vec::new();
    for entry in Vec::<Value>::deserialize(from)? {
        match Descriptor::deserialize(&entry) {
            Ok(descriptor) => entries.push(descriptor),
            Err(_) if Platform::deserialize(&entry["platform"]).is_ok_and(|it| !it.is_native()) => {
            }
            Err(error) => return Err(serde::de::Error::custom(error)),
        }
    }
    Ok(entries)
}

/// Replaces each null as Go's decoder does: a field is absent, and an element is its type's zero value.
fn replace_nulls(field: &str, value: &mut Value) {
    let zero = match field {
        "Volumes" | "ExposedPorts" | "history" => Some(json!({})),
        "Labels" | "annotations" | "Env" | "Cmd" | "Entrypoint" => Some(json!("")),
        _ => None,
    };
    let keep = |name: &str, child: &mut Value| {
        match &zero {
            Some(zero) if child.is_null() => child.clone_from(zero),
            None if child.is_null() && name == "diff_ids" => *child = json!([]),
            _ => replace_nulls(name, child),
        }
        !child.is_null()
    };
    match value {
        Value::Object(map) => map.retain(|name, child| keep(name, child)),
        Value::Array(list) => list.retain_mut(|child| keep("", child)),
        _ => {}
    }
}

/// One image of a docker archive's manifest.json.
#[derive(Debug, Clone, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct DockerImage {
    pub(super) config: String,
    #[serde(default)]
    pub(super) repo_tags: Option<Vec<String>>,
    #[serde(default)]
    pub(super) layers: Vec<String>,
}

/// An upper bound of the values in a JSON text.
fn count_values(json: &[u8]) -> usize {
    let (mut count, mut in_string, mut is_escaped) = (1, false, false);
    for byte in json {
        match byte {
            _ if is_escaped => is_escaped = false,
            b'\\' => is_escaped = true,
            b'"' => in_string = !in_string,
            b',' | b'[' | b'{' if !in_string => count += 1,
            _ => {}
        }
    }
    count
}

/// Parses a document, naming it when that fails.
pub(super) fn parse<T: serde::de::DeserializeOwned>(
    what: &str,
    bytes: &[u8],
) -> Result<T, ImageError> {
    if count_values(bytes) > MAX_VALUES {
        return Err(ImageError::TooMany {
            what: what.to_owned(),
            parts: "JSON values",
            limit: MAX_VALUES,
        });
    }
    let parsed = serde_json::from_slice(bytes).and_then(|mut value| {
        replace_nulls("", &mut value);
        serde_json::from_value(value)
    });
    parsed.map_err(|source| ImageError::Malformed {
        what: what.to_owned(),
        source,
    })
}

/// Parses an index or a manifest.
pub(super) fn document(bytes: &[u8]) -> Result<Document, ImageError> {
    let value: Value = parse("image manifest", bytes)?;
    let has = |key: &str| !value[key].is_null();
    let is = |kind: &str| {
        value["mediaType"]
            .as_str()
            .is_some_and(|it| it.contains(kind))
    };
    let is_index = has("manifests") || is(".index.") || is(".manifest.list.");
    if value.get("fsLayers").is_some() {
        Err(ImageError::Schema1)
    } else if is_index && (has("config") || has("layers") || is(".manifest.v")) {
        Err(ImageError::Ambiguous)
    } else if is_index {
        parse("image index", bytes).map(Document::Index)
    } else {
        parse("image manifest", bytes).map(Document::Image)
    }
}

/// Bytes that the descriptors claim in all.
pub(super) fn size<'a>(blobs: impl Iterator<Item = &'a Descriptor>) -> u64 {
    blobs.fold(0, |sum, blob| sum.saturating_add(blob.size))
}

/// This machine's architecture in Go's words.
pub(super) fn architecture() -> &'static str {
    match std::env::consts::ARCH {
        "x86_64" => "amd64",
        "aarch64" => "arm64",
        "powerpc64" => "ppc64le",
        "x86" => "386",
        other => other,
    }
}

impl Platform {
    /// Whether this machine runs it.
    pub(super) fn is_native(&self) -> bool {
        self.os == "linux" && self.architecture == architecture()
    }
}

impl Index {
    /// The manifest for this machine, of the lowest variant. Without one, as with containerd, the highest variant of
    /// its 32-bit architecture, and then the first that names no platform.
    pub(super) fn select(&self) -> Option<&Descriptor> {
        self.select_for(architecture())
    }

    fn select_for(&self, architecture: &'static str) -> Option<&Descriptor> {
        let variants = |architecture: &'static str| {
            self.manifests.iter().filter_map(move |descriptor| {
                let platform = descriptor.platform.as_ref()?;
                let default = if architecture == "arm" { "v7" } else { "" };
                let variant = platform.variant.as_deref().unwrap_or(default);
                (platform.os == "linux" && platform.architecture == architecture)
                    .then_some((descriptor, variant))
            })
        };
        let compat = match architecture {
            "amd64" => Some("386"),
            "arm64" => Some("arm"),
            _ => None,
        };
        variants(architecture)
            .min_by_key(|it| it.1)
            .or_else(|| variants(compat?).max_by_key(|it| it.1))
            .map(|(descriptor, _)| descriptor)
            .or_else(|| self.manifests.iter().find(|it| it.platform.is_none()))
    }
}

/// Refuses layers whose content is elsewhere or encrypted.
pub(super) fn check_layer(descriptor: &Descriptor) -> Result<(), ImageError> {
    let media_type = &descriptor.media_type;
    let layer = media_type.is_empty()
        || media_type.contains("image.layer.")
        || media_type.contains("image.rootfs.diff.");
    if !layer || media_type.contains("encrypted") || media_type.contains("foreign") {
        return Err(ImageError::UnsupportedMediaType {
            media_type: media_type.clone(),
        });
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn index(platforms: &[(&str, &str, Option<&str>)]) -> Index {
        let manifests = platforms
            .iter()
            .enumerate()
            .map(|(n, (os, architecture, variant))| {
                serde_json::json!({
                    "digest": Digest::of(&[u8::try_from(n).unwrap()]),
                    "platform": { "os": os, "architecture": architecture, "variant": variant },
                })
            });
        let value = serde_json::json!({ "manifests": manifests.collect::<Vec<_>>() });
        serde_json::from_value(value).unwrap()
    }

    #[test]
    fn the_manifest_of_this_machine_is_selected() {
        let own = architecture();
        let list = index(&[
            ("unknown", "unknown", None),
            ("linux", "other", None),
            ("linux", own, Some("v3")),
            ("linux", own, None),
        ]);
        assert_eq!(list.select().unwrap().digest, Digest::of(&[3]));
        assert!(index(&[("windows", own, None)]).select().is_none());
    }

    #[test]
    fn documents_are_told_apart() {
        let digest = Digest::of(b"x");
        let image =
            format!(r#"{{"schemaVersion":2,"config":{{"digest":"{digest}"}},"layers":[]}}"#);
        assert!(matches!(document(image.as_bytes()), Ok(Document::Image(_))));
        assert!(matches!(
            document(br#"{"manifests":[]}"#),
            Ok(Document::Index(_))
        ));
        assert!(document(b"{}").is_err());
        assert!(matches!(
            document(br#"{"fsLayers":[]}"#),
            Err(ImageError::Schema1)
        ));
    }

    #[test]
    fn only_entries_that_could_be_selected_must_be_readable() {
        let (own, other) = (Digest::of(b"own"), Digest::of(b"other"));
        let select = |entries: Value| {
            let index: Index = parse(
                "index",
                json!({"manifests": entries}).to_string().as_bytes(),
            )?;
            Ok::<_, ImageError>(index.select().unwrap().digest.clone())
        };
        let native = json!({"os": "linux", "architecture": architecture()});
        let sha512 = format!("sha512:{}", "a".repeat(128));
        for sibling in [
            json!({"digest": other, "platform": {}}),
            json!({"digest": other, "platform": {"os": "unknown", "architecture": "unknown"}}),
            json!({"digest": sha512, "platform": {"os": "linux", "architecture": "mips"}}),
        ] {
            for platform in [&native, &Value::Null] {
                let entry = json!({"digest": own, "platform": platform, "annotations": null});
                assert_eq!(select(json!([sibling, entry])).unwrap(), own);
            }
        }
        assert!(
            select(json!([{"digest": sha512, "platform": native}, {"digest": other}])).is_err()
        );
    }

    #[test]
    fn arm64_prefers_its_baseline_and_falls_back_to_32_bits() {
        let preferred = [
            "arm64/v8",
            "arm64/v8.2",
            "arm64/v9",
            "arm/v8",
            "arm",
            "arm/v6",
        ];
        let entry = |name: &&str| {
            let mut parts = name.split('/');
            let platform =
                json!({"os": "linux", "architecture": parts.next(), "variant": parts.next()});
            json!({"digest": Digest::of(name.as_bytes()), "platform": platform})
        };
        for best in 0..=preferred.len() {
            let entries: Vec<_> = preferred[best..]
                .iter()
                .chain(&["386", "amd64"])
                .rev()
                .map(entry)
                .collect();
            let index = Index::deserialize(json!({"manifests": entries})).unwrap();
            assert_eq!(
                index.select_for("arm64").map(|it| it.digest.clone()),
                preferred.get(best).map(|it| Digest::of(it.as_bytes()))
            );
        }
    }

    #[test]
    fn a_null_in_a_config_is_the_zero_value() {
        let text = br#"{"os":"linux","architecture":"amd64","history":[null],"rootfs":{"type":"layers","diff_ids":null},
        "config":{"Labels":{"a":null},"Volumes":{"/d":null},"ExposedPorts":{"80/tcp":null},"Cmd":["a",null],"Env":null}}"#;
        let image: oci_spec::image::ImageConfiguration = parse("config", text).unwrap();
        let config = image.config().as_ref().unwrap();
        assert_eq!(config.labels().as_ref().unwrap()["a"], "");
        assert_eq!(config.volumes().as_deref().unwrap(), ["/d"]);
        assert_eq!(config.cmd().as_deref().unwrap(), ["a", ""]);
    }
}
