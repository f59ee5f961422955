//! Validation of a `WebhookClientConfig` and a `ServiceReference`, in Kubernetes' words.

use pintle_kube_types::lookup::text;
use pintle_kube_types::{ErrorList, FieldError, Path, names};
use pintle_util::percent::{percent_decode, percent_encode};
use serde_json::Value;

const FORM: &str = "; desired format: https://host[/path]";

/// Validates a `WebhookClientConfig` in JSON, of an admission or a conversion webhook.
pub fn client_config(config: &Value, path: &Path, errors: &mut ErrorList) {
    match (config["url"].as_str(), &config["service"]) {
        (Some(text), Value::Null) => url(text, &path.child("url"), errors),
        (None, reference @ Value::Object(_)) => service(reference, &path.child("service"), errors),
        _ => errors.push(FieldError::required(
            path,
            "exactly one of url or service is required",
        )),
    }
}

/// Validates the `ServiceReference` of a webhook in JSON.
pub fn service(reference: &Value, path: &Path, errors: &mut ErrorList) {
    for field in ["name", "namespace"] {
        if text(&reference[field]).is_empty() {
            errors.push(FieldError::required(&path.child(field), ""));
        }
    }
    let port = reference["port"].as_i64().unwrap_or(443);
    for fault in names::port_number(port) {
        let detail = format!("port is not valid: {fault}");
        errors.push(FieldError::invalid(&path.child("port"), port, detail));
    }
    let value = text(&reference["path"]);
    let mut refuse =
        |detail: String| errors.push(FieldError::invalid(&path.child("path"), value, detail));
    if matches!(value, "" | "/") {
        return;
    }
    if !value.starts_with('/') {
        refuse("must start with a '/'".to_owned());
    }
    let rest = value.get(1..).unwrap_or_default();
    let segments = rest.strip_suffix('/').unwrap_or(rest).split('/');
    for (i, segment) in segments.enumerate() {
        if segment.is_empty() {
            refuse(format!("segment[{i}] may not be empty"));
            continue;
        }
        for fault in names::dns1123_subdomain(segment) {
            refuse(format!("segment[{i}]: {fault}"));
        }
    }
}

/// Whether a PEM bundle is empty or has a certificate; the error is Kubernetes' message.
pub fn ca_bundle(pem: &[u8]) -> Result<(), String> {
    if pem.is_empty() {
        return Ok(());
    }
    super::tls::bundle(pem).map(drop)
}

fn url(text: &str, path: &Path, errors: &mut ErrorList) {
    let url = Url::split(text);
    if let Some(fault) = url.syntax_error(text) {
        let detail = format!("url must be a valid URL: parse {text:?}: {fault}{FORM}");
        return errors.push(FieldError::required(path, detail));
    }
    let mut refuse = |value: &str, detail: &str| {
        errors.push(FieldError::invalid(path, value, detail));
    };
    if !url.scheme.eq_ignore_ascii_case("https") {
        let detail = format!("'https' is the only allowed URL scheme{FORM}");
        refuse(&url.scheme.to_ascii_lowercase(), &detail);
    }
    if url.authority.is_empty() {
        refuse("", &format!("host must be specified{FORM}"));
    }
    if let Some(user) = url.user {
        refuse(user, "user information is not permitted in the URL");
    }
    if !url.fragment.is_empty() {
        refuse(url.fragment, "fragments are not permitted in the URL");
    }
    if !url.query.is_empty() {
        refuse(url.query, "query parameters are not permitted in the URL");
    }
}

/// The parts of a URL as Go's `net/url` finds them; a WHATWG parser would repair what Kubernetes refuses.
pub(super) struct Url<'a> {
    pub(super) scheme: &'a str,
    user: Option<&'a str>,
    /// Host and port.
    pub(super) authority: &'a str,
    path: &'a str,
    pub(super) query: &'a str,
    fragment: &'a str,
}

impl<'a> Url<'a> {
    pub(super) fn split(text: &'a str) -> Self {
        let (rest, fragment) = text.split_once('#').unwrap_or((text, ""));
        let (rest, query) = rest.split_once('?').unwrap_or((rest, ""));
        let is_scheme = |scheme: &str| {
            scheme.starts_with(|c: char| c.is_ascii_alphabetic())
                && scheme
                    .chars()
                    .all(|c| c.is_ascii_alphanumeric() || "+-.".contains(c))
        };
        let (scheme, rest) = rest
            .split_once(':')
            .filter(|(scheme, _)| is_scheme(scheme))
            .unwrap_or(("", rest));
        let (authority, path) = match rest.strip_prefix("//") {
            Some(rest) => rest.split_at(rest.find('/').unwrap_or(rest.len())),
            None => ("", rest),
        };
        let (user, authority) = match authority.rsplit_once('@') {
            Some((user, authority)) => (Some(user), authority),
            None => (None, authority),
        };
        Self {
            scheme,
            user,
            authority,
            path,
            query,
            fragment,
        }
    }

    /// The host without brackets, and the port, which may be empty.
    pub(super) fn host_and_port(&self) -> (&'a str, &'a str) {
        let bracketed = self.authority.strip_prefix('[');
        match bracketed.and_then(|rest| rest.split_once(']')) {
            Some((host, port)) => (host, port.strip_prefix(':').unwrap_or(port)),
            None => (self.authority.rsplit_once(':')).unwrap_or((self.authority, "")),
        }
    }

    /// The path for a request line.
    pub(super) fn escaped_path(&self) -> String {
        match self.path {
            "" => "/".to_owned(),
            path => percent_encode(path, b"/%:@!$&'()*+,;="),
        }
    }

    fn syntax_error(&self, text: &str) -> Option<String> {
        let (host, port) = self.host_and_port();
        let first_segment = self.path.split('/').next().unwrap_or_default();
        let bad_escape = self.path.match_indices('%').find_map(|(at, _)| {
            let escape: String = self.path[at..].chars().take(3).collect();
            (percent_decode(&escape) == escape).then_some(escape)
        });
        Some(if text.chars().any(|c| c.is_ascii_control()) {
            "net/url: invalid control character in URL".to_owned()
        } else if text.starts_with(':') {
            "missing protocol scheme".to_owned()
        } else if self.scheme.is_empty() && first_segment.contains(':') {
            "first path segment in URL cannot contain colon".to_owned()
        } else if self.authority.starts_with('[') && !self.authority.contains(']') {
            "missing ']' in host".to_owned()
        } else if !port.bytes().all(|byte| byte.is_ascii_digit()) {
            format!("invalid port \":{port}\" after host")
        } else if let Some(bad) = host.matches([' ', '\\', '^', '`', '{', '|', '}']).next() {
            format!("invalid character {bad:?} in host name")
        } else {
            format!("invalid URL escape {:?}", bad_escape?)
        })
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn faults(config: &Value) -> String {
        let mut errors = ErrorList::new();
        client_config(config, &Path::new("c"), &mut errors);
        let faults: Vec<_> = errors.iter().map(FieldError::body).collect();
        faults.join("\n")
    }

    #[test]
    fn urls_are_checked_as_go_parses_them() {
        for url in ["https://a", "HTTPS://[::1]:8443/a b/%2f", "https://a:/?"] {
            assert_eq!(faults(&json!({"url": url})), "", "{url}");
        }
        for (url, fault) in [
            ("http://a", "'https' is the only allowed URL scheme"),
            ("https:a", "host must be specified"),
            ("https://u:p@a", "\"u:p\": user information"),
            ("https://a#f", "\"f\": fragments"),
            ("https://a?q", "\"q\": query parameters"),
            ("https://a:x", "invalid port \":x\" after host"),
            ("https://a b", "invalid character \" \" in host name"),
            ("https://[::1", "missing ']' in host"),
            ("https://a/%zz", "invalid URL escape \"%zz\""),
            ("https://a/\r\n", "invalid control character"),
            ("10.0.0.1:443", "first path segment"),
        ] {
            let found = faults(&json!({"url": url}));
            assert!(found.contains(fault), "{url}: {found}");
        }
    }

    #[test]
    fn a_service_path_is_made_of_subdomains() {
        let of =
            |path: &str| faults(&json!({"service": {"namespace": "a", "name": "b", "path": path}}));
        assert_eq!([of(""), of("/"), of("/a.b/c-d/")], ["", "", ""]);
        assert!(of("//").ends_with("segment[0] may not be empty"));
        assert!(of("/a/B").contains("segment[1]: a lowercase RFC 1123 subdomain"));
        assert!(of("é").contains("must start with a '/'"));
        assert!(faults(&json!({})).contains("exactly one of url or service"));
    }
}
