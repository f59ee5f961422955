//! The form of an answer, from the `Accept` header.

use ::http::header::ACCEPT;
use ::http::{HeaderMap, HeaderValue};
use pintle_kube_types::status::Status;

/// A form the API can answer in.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Form {
    /// The object or list itself, as JSON.
    #[default]
    Object,
    /// `as=Table;g=meta.k8s.io;v=v1`.
    Table,
    /// `as=PartialObjectMetadata` or `as=PartialObjectMetadataList`.
    PartialMetadata,
    /// The object or list, as YAML.
    Yaml,
    /// The object or list, as protobuf.
    Protobuf,
    /// [`PartialMetadata`](Self::PartialMetadata), as protobuf.
    PartialProtobuf,
}

/// The media type of Kubernetes' protobuf encoding.
pub const PROTOBUF: &str = "application/vnd.kubernetes.protobuf";

/// Media types of plain answers, for the message of a 406.
const MEDIA_TYPES: [&str; 3] = ["application/json", "application/yaml", PROTOBUF];

/// The first acceptable form, in the order of preference. Every kind has protobuf metadata, but only some
/// have a protobuf encoding of their own. Reviews and other objects that are not stored have no table.
pub fn negotiate(headers: &HeaderMap, has_protobuf: bool, has_table: bool) -> Result<Form, Status> {
    if headers.get_all(ACCEPT).iter().all(HeaderValue::is_empty) {
        return Ok(Form::Object);
    }
    forms(headers)
        .find(|form| match form {
            Form::Protobuf => has_protobuf,
            Form::Table => has_table,
            _ => true,
        })
        .ok_or_else(|| Status::not_acceptable(&MEDIA_TYPES[..2 + usize::from(has_protobuf)]))
}

/// Whether a failure is sent as protobuf: the clauses for tables and metadata do not apply to it.
pub fn failures_in_protobuf(headers: &HeaderMap) -> bool {
    forms(headers).find(|form| matches!(form, Form::Object | Form::Yaml | Form::Protobuf))
        == Some(Form::Protobuf)
}

/// The forms that the client accepts, in the order of preference.
fn forms(headers: &HeaderMap) -> impl Iterator<Item = Form> {
    let mut wanted = headers
        .get_all(ACCEPT)
        .iter()
        .filter_map(|value| value.to_str().ok())
        .flat_map(|value| value.split(','))
        .map(Clause::parse)
        .collect::<Vec<_>>();
    // Stable: equal preference keeps the client's order.
    wanted.sort_by(|a, b| b.quality.total_cmp(&a.quality));
    wanted.into_iter().filter_map(|clause| clause.form())
}

struct Clause {
    media_type: String,
    parameters: Vec<(String, String)>,
    quality: f32,
}

impl Clause {
    fn parse(text: &str) -> Self {
        let mut parts = text.split(';').map(str::trim);
        let media_type = parts.next().unwrap_or_default().to_ascii_lowercase();
        let mut quality = 1.0;
        let mut parameters = Vec::new();
        for part in parts {
            let (name, value) = part.split_once('=').unwrap_or((part, ""));
            if name == "q" {
                quality = value.parse().unwrap_or(1.0);
            } else {
                parameters.push((name.to_owned(), value.to_owned()));
            }
        }
        Self {
            media_type,
            parameters,
            quality,
        }
    }

    fn parameter(&self, name: &str) -> Option<&str> {
        self.parameters
            .iter()
            .find(|(known, _)| known == name)
            .map(|(_, value)| value.as_str())
    }

    fn form(&self) -> Option<Form> {
        let plain = match self.media_type.as_str() {
            "application/json" | "*/*" | "application/*" => Form::Object,
            "application/yaml" => Form::Yaml,
            PROTOBUF => Form::Protobuf,
            _ => return None,
        };
        let Some(kind) = self.parameter("as") else {
            return Some(plain);
        };
        if self.parameter("g") != Some("meta.k8s.io") || self.parameter("v") != Some("v1") {
            return None;
        }
        let partial = matches!(kind, "PartialObjectMetadata" | "PartialObjectMetadataList");
        match plain {
            Form::Object if kind == "Table" => Some(Form::Table),
            Form::Object if partial => Some(Form::PartialMetadata),
            Form::Protobuf if partial => Some(Form::PartialProtobuf),
            _ => None,
        }
    }
}

/// Whether the response may be compressed with gzip.
pub fn accepts_gzip(request: &HeaderMap) -> bool {
    request
        .get_all(::http::header::ACCEPT_ENCODING)
        .iter()
        .filter_map(|value| value.to_str().ok())
        .flat_map(|value| value.split(','))
        .any(|coding| {
            let mut parts = coding.split(';').map(str::trim);
            parts.next() == Some("gzip") && parts.next() != Some("q=0")
        })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn form(accept: &str) -> Option<Form> {
        let mut headers = HeaderMap::new();
        headers.insert(ACCEPT, accept.parse().expect("a header value"));
        negotiate(&headers, true, true).ok()
    }

    #[test]
    fn forms() {
        for (accept, expected) in [
            ("application/json", Some(Form::Object)),
            ("*/*", Some(Form::Object)),
            (
                "application/json;as=Table;v=v1;g=meta.k8s.io,application/json;as=Table;v=v1beta1;g=meta.k8s.io,application/json",
                Some(Form::Table),
            ),
            (
                "application/vnd.kubernetes.protobuf;as=PartialObjectMetadata;g=meta.k8s.io;v=v1,application/json;as=PartialObjectMetadata;g=meta.k8s.io;v=v1,application/json",
                Some(Form::PartialProtobuf),
            ),
            (
                "application/vnd.kubernetes.protobuf,application/json",
                Some(Form::Protobuf),
            ),
            ("application/json;q=0.5,application/yaml", Some(Form::Yaml)),
            (
                "application/vnd.kubernetes.protobuf;as=Table;g=meta.k8s.io;v=v1",
                None,
            ),
            ("application/cbor", None),
        ] {
            assert_eq!(form(accept), expected, "{accept}");
        }
    }
}
