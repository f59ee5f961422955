//! What an extension API server adds to the OpenAPI documents.

use pintle_api::aggregator::Extension;
use serde_json::{Map, Value};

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
