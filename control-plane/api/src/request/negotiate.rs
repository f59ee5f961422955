//! The form of an answer, from the `Accept` header.

use ::http::header::{ACCEPT, USER_AGENT};
use ::http::{HeaderMap, HeaderValue, Uri};
use pintle_kube_types::status::Status;
use pintle_util::sort::Order as _;

use super::path::Query;

/// A form the API can answer in.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Form {
    /// The object or list itself.
    #[default]
    Object,
    /// `as=Table`.
    Table,
    /// `as=PartialObjectMetadata` or `as=PartialObjectMetadataList`.
    PartialMetadata,
    /// The object or list, as protobuf.
    Protobuf,
    /// [`PartialMetadata`](Self::PartialMetadata), as protobuf.
    PartialProtobuf,
}

/// The media type of Kubernetes' protobuf encoding.
pub const PROTOBUF: &str = "application/vnd.kubernetes.protobuf";

/// The version of tables and metadata that current clients accept.
pub const META_V1: &str = "meta.k8s.io/v1";
/// The version that older ones do.
pub const META_V1BETA1: &str = "meta.k8s.io/v1beta1";

/// How a form other than protobuf is written.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Style {
    /// One line of JSON.
    Compact,
    /// Indented JSON.
    Pretty,
    /// YAML.
    Yaml,
}

/// A clause of `Accept` that the API understands.
#[derive(Debug, Clone, Copy)]
pub struct Format {
    /// What is sent.
    pub form: Form,
    /// How it is written.
    pub style: Style,
    /// The `apiVersion` of a table or of metadata.
    pub meta_version: &'static str,
}

impl Default for Format {
    fn default() -> Self {
        Self {
            form: Form::Object,
            style: Style::Compact,
            meta_version: META_V1,
        }
    }
}

/// The offered format that the client prefers, or 406.
pub fn negotiate(
    headers: &HeaderMap,
    uri: &Uri,
    is_offered: &dyn Fn(&Format) -> bool,
) -> Result<Format, Status> {
    let format = if headers.get_all(ACCEPT).iter().all(HeaderValue::is_empty) {
        Some(Format::default())
    } else {
        accepted(headers)
            .iter()
            .filter_map(Clause::format)
            .find(is_offered)
    };
    let mut format = format.ok_or_else(|| {
        let mut offered = vec!["application/json", "application/yaml", PROTOBUF];
        offered.retain(|it| Clause::parse(it).format().as_ref().is_some_and(is_offered));
        Status::not_acceptable(&offered)
    })?;
    if format.style == Style::Compact && wants_pretty(headers, uri) {
        format.style = Style::Pretty;
    }
    Ok(format)
}

/// The format of a failure: the clauses for tables and metadata do not apply to it.
pub fn of_failures(headers: &HeaderMap, uri: &Uri) -> Format {
    let is_plain = |it: &Format| matches!(it.form, Form::Object | Form::Protobuf);
    negotiate(headers, uri, &is_plain).unwrap_or(Format {
        style: Style::Pretty,
        ..Format::default()
    })
}

/// As in Kubernetes, the default depends on whether a person is likely to read the response.
fn wants_pretty(headers: &HeaderMap, uri: &Uri) -> bool {
    let query = uri.query().filter(|it| it.contains("pretty"));
    let query = Query::parse(query.unwrap_or_default());
    if let Some(value) = query.get("pretty").filter(|it| !it.is_empty()) {
        return matches!(value, "1" | "t" | "T" | "true" | "True" | "TRUE");
    }
    let agent = headers.get(USER_AGENT).and_then(|it| it.to_str().ok());
    let programs = ["curl", "Wget", "Mozilla/5.0"];
    agent.is_some_and(|agent| programs.iter().any(|it| agent.starts_with(it)))
}

/// The clauses of `Accept`, in the order of preference.
pub fn accepted(headers: &HeaderMap) -> Vec<Clause> {
    let mut wanted = headers
        .get_all(ACCEPT)
        .iter()
        .filter_map(|value| value.to_str().ok())
        .flat_map(|value| value.split(','))
        .map(Clause::parse)
        .filter(|clause| !clause.media_type.is_empty())
        .collect::<Vec<_>>();
    // Stable: equal preference keeps the client's order, with wildcards last.
    wanted.order_by_key(|clause| clause.media_type.ends_with('*'));
    wanted.order_by(|a, b| b.quality.total_cmp(&a.quality));
    wanted
}

/// One media range of `Accept`.
#[derive(Debug)]
pub struct Clause {
    /// In lower case, without parameters.
    pub media_type: String,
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

    pub(crate) fn parameter(&self, name: &str) -> Option<&str> {
        self.parameters
            .iter()
            .find(|(known, _)| known == name)
            .map(|(_, value)| value.as_str())
    }

    fn format(&self) -> Option<Format> {
        let (plain, style) = match self.media_type.as_str() {
            "application/json" if self.parameter("pretty") == Some("1") => {
                (Form::Object, Style::Pretty)
            }
            "application/json" | "*/*" | "application/*" => (Form::Object, Style::Compact),
            "application/yaml" => (Form::Object, Style::Yaml),
            PROTOBUF => (Form::Protobuf, Style::Compact),
            _ => return None,
        };
        let kind = self.parameter("as");
        let meta_version = match (kind, self.parameter("g"), self.parameter("v")) {
            (None, ..) | (_, Some("meta.k8s.io"), Some("v1")) => META_V1,
            (_, Some("meta.k8s.io"), Some("v1beta1")) => META_V1BETA1,
            _ => return None,
        };
        let partial = matches!(
            kind,
            Some("PartialObjectMetadata" | "PartialObjectMetadataList")
        );
        let form = match plain {
            _ if kind.is_none() => plain,
            Form::Object if kind == Some("Table") => Form::Table,
            Form::Object if partial => Form::PartialMetadata,
            Form::Protobuf if partial => Form::PartialProtobuf,
            _ => return None,
        };
        Some(Format {
            form,
            style,
            meta_version,
        })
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
        Some(negotiate(&headers, &Uri::default(), &|_| true).ok()?.form)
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
            (
                "application/json;q=0.5,application/yaml;as=Table;g=meta.k8s.io;v=v1beta1",
                Some(Form::Table),
            ),
            (
                "*/*,application/vnd.kubernetes.protobuf",
                Some(Form::Protobuf),
            ),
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
