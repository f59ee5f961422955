//! Bodies: their size, their encoding, and what they decode to.

use std::time::Duration;

use axum::body::Body;
use bytes::{Bytes, BytesMut};
use http_body_util::BodyExt;
use pintle_kube_types::json;
use pintle_kube_types::status::Status;
use serde::de::{Deserialize, DeserializeOwned, Deserializer};
use serde_json::Value;

use super::options::PatchKind;
use super::protobuf;

/// Largest body (`MaxRequestBodyBytes` of Kubernetes).
pub const MAX_BYTES: usize = 3 * 1024 * 1024;

/// Bytes of a body that is too large which are read and thrown away, so that its sender comes
/// to read why it was refused.
pub(crate) const DISCARDED_BYTES: usize = 32 * 1024 * 1024;

/// Time for a whole body to arrive (`--request-timeout` of Kubernetes).
pub const TIMEOUT: Duration = Duration::from_mins(1);

/// Reads a whole body, or 413, or 504.
pub async fn read(body: Body) -> Result<Bytes, Status> {
    let read = tokio::time::timeout(TIMEOUT, read_frames(body)).await;
    read.unwrap_or_else(|_elapsed| Err(timed_out()))
}

pub(crate) fn timed_out() -> Status {
    Status::timeout("request did not complete within the allotted timeout", 0)
}

async fn read_frames(mut body: Body) -> Result<Bytes, Status> {
    let mut whole = BytesMut::new();
    let mut length = 0;
    while let Some(frame) = body.frame().await {
        let frame = frame.map_err(|error| {
            Status::bad_request(format!("failed to read the request body: {error}"))
        })?;
        let Ok(data) = frame.into_data() else {
            continue;
        };
        length += data.len();
        if length <= MAX_BYTES {
            whole.extend_from_slice(&data);
        } else if length > DISCARDED_BYTES {
            break;
        }
    }
    if length > MAX_BYTES {
        return Err(Status::request_entity_too_large(format!(
            "limit is {MAX_BYTES}"
        )));
    }
    Ok(whole.freeze())
}

/// How a body is written.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Encoding {
    /// JSON.
    Json,
    /// YAML.
    Yaml,
    /// Kubernetes' protobuf.
    Protobuf,
}

/// The encoding a content type names, or 415.
pub fn encoding(content_type: Option<&str>) -> Result<Encoding, Status> {
    match media_type(content_type).as_str() {
        "" | "application/json" => Ok(Encoding::Json),
        "application/yaml" | "application/x-yaml" | "text/yaml" => Ok(Encoding::Yaml),
        "application/vnd.kubernetes.protobuf" => Ok(Encoding::Protobuf),
        _ => Err(Status::unsupported_media_type(&[
            "application/json",
            "application/yaml",
            "application/vnd.kubernetes.protobuf",
        ])),
    }
}

/// The patch format a content type names, or 415.
pub fn patch_kind(content_type: Option<&str>) -> Result<PatchKind, Status> {
    match media_type(content_type).as_str() {
        "application/json-patch+json" => Ok(PatchKind::Json),
        "application/merge-patch+json" => Ok(PatchKind::Merge),
        "application/strategic-merge-patch+json" => Ok(PatchKind::Strategic),
        "application/apply-patch+yaml" => Ok(PatchKind::Apply),
        _ => Err(Status::unsupported_media_type(&[
            "application/json-patch+json",
            "application/merge-patch+json",
            "application/strategic-merge-patch+json",
            "application/apply-patch+yaml",
        ])),
    }
}

fn media_type(content_type: Option<&str>) -> String {
    content_type
        .unwrap_or_default()
        .split(';')
        .next()
        .unwrap_or_default()
        .trim()
        .to_ascii_lowercase()
}

/// Most bytes of a body that a message shows.
const SUMMARY: usize = 30;

/// The beginning of a body, for a message: as text when it looks like JSON, else as hex.
pub fn summary(bytes: &[u8]) -> String {
    if bytes.is_empty() {
        return "<empty>".to_owned();
    }
    let more = if bytes.len() > SUMMARY { " ..." } else { "" };
    let shown = &bytes[..bytes.len().min(SUMMARY)];
    if shown[0] == b'{' {
        format!("{}{more}", String::from_utf8_lossy(shown))
    } else {
        let digit = |nibble: u8| char::from_digit(nibble.into(), 16).unwrap_or_default();
        let hex: String = shown
            .iter()
            .flat_map(|byte| [digit(byte >> 4), digit(byte & 15)])
            .collect();
        format!("{hex}{more}")
    }
}

/// Decodes a body; the second answer names fields given twice.
pub fn decode(
    bytes: &[u8],
    encoding: Encoding,
    schemas: protobuf::Schemas<'_>,
) -> Result<(Value, Vec<String>), Status> {
    match encoding {
        Encoding::Json => json::parse(bytes).map_err(|error| {
            Status::bad_request(format!(
                "couldn't get version/kind; json parse error: {error}"
            ))
        }),
        Encoding::Protobuf => protobuf::decode(bytes, schemas)
            .map(|value| (value, Vec::new()))
            .map_err(|error| Status::bad_request(error.to_string())),
        Encoding::Yaml => {
            let Document(mut value, duplicates) = read_yaml(bytes).map_err(|error| {
                Status::bad_request(format!("error converting YAML to JSON: yaml: {error}"))
            })?;
            json::whole_floats_to_integers(&mut value);
            Ok((value, duplicates))
        }
    }
}

/// A value and its repeated fields. As in JSON, the last one counts, and `fieldValidation` says whether that is an error.
struct Document(Value, Vec<String>);

impl<'de> Deserialize<'de> for Document {
    fn deserialize<D: Deserializer<'de>>(yaml: D) -> Result<Self, D::Error> {
        json::read(yaml).map(|(value, duplicates)| Self(value, duplicates))
    }
}

pub(crate) fn read_yaml<T: DeserializeOwned + Send>(bytes: &[u8]) -> Result<T, String> {
    let text = pintle_util::text::decode(bytes).map_err(|error| error.to_string())?;
    pintle_yaml::document(&text, pintle_yaml::Dialect::Request).map_err(|error| error.to_string())
}

/// Decodes the body of a server-side apply, which is YAML. Most clients send JSON, which parses faster.
pub fn decode_configuration(bytes: &[u8]) -> Result<(Value, Vec<String>), Status> {
    let Ok((mut value, duplicates)) = json::parse(bytes) else {
        return decode(bytes, Encoding::Yaml, &|_| None);
    };
    json::whole_floats_to_integers(&mut value);
    Ok((value, duplicates))
}

#[cfg(test)]
mod tests {
    use pintle_kube_types::status::Reason;

    use super::*;

    #[test]
    fn encodings() {
        assert_eq!(encoding(None), Ok(Encoding::Json));
        assert_eq!(
            encoding(Some("application/yaml; charset=utf-8")),
            Ok(Encoding::Yaml)
        );
        let refused = encoding(Some("application/cbor")).expect_err("415");
        assert_eq!(refused.reason, Reason::UnsupportedMediaType);
    }

    #[test]
    fn malformed_bodies_are_bad_requests() {
        for (bytes, encoding) in [(&b"{"[..], Encoding::Json), (b"a: [", Encoding::Yaml)] {
            let refused = decode(bytes, encoding, &|_| None).expect_err("400");
            assert_eq!(refused.code, 400);
        }
        let (value, _) = decode(b"a: 1\n", Encoding::Yaml, &|_| None).expect("yaml");
        assert_eq!(value, serde_json::json!({"a": 1}));
    }

    #[test]
    fn yaml_may_end_with_a_separator_but_has_one_document() {
        let (value, _) = decode_configuration(b"---\na: 1\n---\n").expect("decodes");
        assert_eq!(value, serde_json::json!({"a": 1}));
        let refused = decode_configuration(b"a: 1\n---\nb: 2\n").expect_err("400");
        assert!(
            refused.message.ends_with("at line 3, column 1"),
            "{}",
            refused.message
        );
    }

    #[test]
    fn yaml_keys_are_resolved_like_values() {
        let yaml = b"{on: a, 'on': b, 010: c, 1.5: d, name: e}";
        let (value, _) = decode(yaml, Encoding::Yaml, &|_| None).expect("decodes");
        let expected =
            serde_json::json!({"true": "a", "on": "b", "8": "c", "1.5": "d", "name": "e"});
        assert_eq!(value, expected);
    }

    #[test]
    fn yaml_tells_of_fields_given_twice() {
        let yaml = b"metadata: {name: a}\ndata: {a: b, a: c, n: ~, i: 1, t: 'y', m: [{x: 1}]}\n";
        let (value, duplicates) = decode(yaml, Encoding::Yaml, &|_| None).expect("decodes");
        assert_eq!(
            value,
            serde_json::json!({
                "metadata": {"name": "a"},
                "data": {"a": "c", "false": null, "i": 1, "t": "y", "m": [{"x": 1}]},
            })
        );
        assert_eq!(duplicates, [r#"duplicate field "data.a""#]);
        let refused = decode(b"kind: [a\n b", Encoding::Yaml, &|_| None).expect_err("400");
        assert!(!refused.message.contains('\n'), "{}", refused.message);
    }

    #[test]
    fn yaml_may_have_long_comments_and_be_utf_16() {
        let comments = "  # a comment\n".repeat(40);
        let text = format!("\u{feff}a:\n{comments}  - [0644, 2.0, no]\n");
        let utf_16: Vec<u8> = text.encode_utf16().flat_map(u16::to_le_bytes).collect();
        for bytes in [text.as_bytes(), &utf_16] {
            let (value, _) = decode_configuration(bytes).expect("decodes");
            assert_eq!(value, serde_json::json!({"a": [[420, 2, false]]}));
        }
    }
}
