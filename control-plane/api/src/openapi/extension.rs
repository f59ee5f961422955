//! What an extension API server adds to the OpenAPI documents.

use bytes::Bytes;
use serde_json::{Map, Value};

/// The documents of one aggregated group and version.
#[derive(Debug, Clone, Default)]
pub(crate) struct Extension {
    /// `/apis/GROUP/VERSION`.
    pub(crate) path: String,
    /// Set if the server has a v3 document, which the aggregator proxies.
    pub(crate) v3_hash: Option<String>,
    /// `paths` and `definitions` for the v2 document, as JSON; empty for none.
    pub(crate) v2: Bytes,
    /// Changes with `v2`.
    pub(crate) v2_hash: String,
}

/// The paths and hashes of the v3 documents.
pub(super) fn v3_entries(extensions: &[Extension]) -> impl Iterator<Item = (String, String)> {
    extensions.iter().filter_map(|extension| {
        let path = extension.path.trim_start_matches('/');
        Some((path.to_owned(), extension.v3_hash.clone()?))
    })
}

/// Changes whenever [`merge_v2`] may have another result.
pub(super) fn v2_hash(extensions: &[Extension]) -> String {
    let all = extensions.iter();
    all.flat_map(|it| [it.path.as_str(), &it.v2_hash]).collect()
}

/// Adds the paths and definitions that the document lacks.
pub(super) fn merge_v2(mut document: Value, extensions: &[Extension]) -> Value {
    for extension in extensions {
        let part: Map<String, Value> = serde_json::from_slice(&extension.v2).unwrap_or_default();
        for (field, entries) in part {
            if let (Value::Object(known), Value::Object(new)) = (&mut document[&field], entries) {
                for (name, entry) in new {
                    known.entry(name).or_insert(entry);
                }
            }
        }
    }
    document
}
