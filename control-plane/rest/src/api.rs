//! The read-only view of a Kubernetes API: its two requests, their paths and their errors.

use std::fmt;

use async_trait::async_trait;
use bytes::Bytes;
use futures_util::stream::BoxStream;
use serde::de::DeserializeOwned;

use crate::Object;
use crate::error::ApiError;

/// The body of a streaming response, in chunks of any size.
pub type ByteStream = BoxStream<'static, Result<Bytes, ApiError>>;

/// A Kubernetes API that can only be read.
#[async_trait]
pub trait Api: Send + Sync {
    /// Gets the whole body of a response.
    async fn get(&self, path: &ApiPath) -> Result<Bytes, ApiError>;

    /// Gets the body of a response as it arrives: a watch or a log.
    async fn stream(&self, path: &ApiPath) -> Result<ByteStream, ApiError>;
}

impl dyn Api + '_ {
    /// Gets and decodes JSON. For Kubernetes types use [`Object::decode`], whose code is compiled once.
    pub async fn json<T: DeserializeOwned>(&self, path: &ApiPath) -> Result<T, ApiError> {
        let body = self.get(path).await?;
        serde_json::from_slice(&body).map_err(|error| ApiError::decode(&path.path, &error))
    }

    /// Gets one object.
    pub async fn object(&self, path: &ApiPath) -> Result<Object, ApiError> {
        Object::new(self.get(path).await?)
    }
}

/// The path and query of a request. Whatever is added to it is escaped.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ApiPath {
    /// The escaped path.
    pub path: String,
    /// The parameters, which are not escaped yet.
    pub query: Vec<(String, String)>,
    /// The first segment that escaping cannot make safe.
    invalid: Option<String>,
}

impl ApiPath {
    /// A fixed path, such as `/version`.
    pub fn new(fixed: &'static str) -> Self {
        Self {
            path: fixed.to_owned(),
            query: Vec::new(),
            invalid: None,
        }
    }

    /// Appends one segment. If that is empty, `.` or `..`, or contains `/`, the request fails: servers
    /// and proxies normalise paths, some of them after unescaping.
    #[must_use]
    pub fn join(mut self, segment: &str) -> Self {
        if matches!(segment, "" | "." | "..") || segment.contains('/') {
            self.invalid.get_or_insert_with(|| segment.to_owned());
        }
        self.path.push('/');
        self.path += &pintle_util::percent::percent_encode(segment, b":");
        self
    }

    /// Appends a query parameter.
    #[must_use]
    pub fn query(mut self, key: &str, value: &str) -> Self {
        self.query.push((key.to_owned(), value.to_owned()));
        self
    }

    /// The value of a query parameter; empty if it is absent.
    pub fn parameter(&self, name: &str) -> &str {
        let pair = self.query.iter().find(|(key, _)| key == name);
        pair.map_or("", |(_, value)| value)
    }

    /// Asks for the row of `kubectl get` in place of the object. Even the metadata of a Secret can hold its data.
    #[must_use]
    pub fn row_only(self) -> Self {
        self.query("includeObject", "None")
    }

    /// The request's `Accept` header.
    pub(crate) fn accept(&self) -> &'static str {
        match self.parameter("includeObject") {
            "" => "application/json, */*",
            _ => "application/json;as=Table;v=v1;g=meta.k8s.io",
        }
    }

    /// Adds to the label selector.
    #[must_use]
    pub fn labels(self, selector: &str) -> Self {
        self.select("labelSelector", selector)
    }

    /// Adds to the field selector.
    #[must_use]
    pub fn fields(self, selector: &str) -> Self {
        self.select("fieldSelector", selector)
    }

    /// Requires a field to have exactly this value.
    #[must_use]
    pub fn field(self, key: &str, value: &str) -> Self {
        let value = value
            .replace('\\', r"\\")
            .replace(',', r"\,")
            .replace('=', r"\=");
        self.fields(&format!("{key}={value}"))
    }

    fn select(mut self, parameter: &str, selector: &str) -> Self {
        if selector.is_empty() {
            return self;
        }
        match self.query.iter_mut().find(|(key, _)| key == parameter) {
            Some((_, terms)) => {
                terms.push(',');
                terms.push_str(selector);
                self
            }
            None => self.query(parameter, selector),
        }
    }

    /// The request target, unless a segment is invalid.
    pub fn to_uri(&self) -> Result<String, ApiError> {
        match &self.invalid {
            Some(name) => Err(ApiError::InvalidName { name: name.clone() }),
            None => Ok(self.to_string()),
        }
    }
}

impl fmt::Display for ApiPath {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.path)?;
        if self.query.is_empty() {
            return Ok(());
        }
        let mut query = url::form_urlencoded::Serializer::new(String::new());
        write!(f, "?{}", query.extend_pairs(&self.query).finish())
    }
}

#[cfg(test)]
mod tests {
    use pintle_kube_types::FieldSelector;
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn names_that_would_change_the_path_are_refused() {
        for name in ["", ".", "..", "a/b", "../secrets/x"] {
            let uri = ApiPath::new("/api").join(name).join("log").to_uri();
            assert!(matches!(uri, Err(ApiError::InvalidName { .. })), "{name}");
        }
        let path = ApiPath::new("/api").join("a?b#%2F é").query("k", "a&b=c");
        assert_eq!(
            path.to_uri().unwrap(),
            "/api/a%3Fb%23%252F%20%C3%A9?k=a%26b%3Dc"
        );
    }

    #[test]
    fn an_error_response_keeps_its_message() {
        let status = ApiError::from_response(403, br#"{"message":"pods is\nforbidden"}"#);
        assert!(status.is_forbidden());
        assert_eq!(status.to_string(), "pods is forbidden");
        let proxy = ApiError::from_response(502, b" Bad Gateway\n");
        assert_eq!(
            proxy.to_string(),
            "the server responded with status 502: Bad Gateway"
        );
    }

    proptest! {
        #[test]
        fn a_value_stays_one_segment_and_one_selector_term(name in r"[a-c.%?#&=,\\ é]{3,12}") {
            let path = ApiPath::new("/api").join(&name).field("a", &name).field("b", "1");
            let url = url::Url::parse(&format!("https://localhost{}", path.to_uri().unwrap())).unwrap();
            prop_assert_eq!(url.path_segments().unwrap().count(), 2);
            let pairs: Vec<_> = url.query_pairs().collect();
            prop_assert_eq!(pairs.len(), 1);
            let selector = FieldSelector::parse(&pairs[0].1).unwrap();
            prop_assert_eq!(selector.terms.len(), 2);
            prop_assert_eq!(selector.required("a"), Some(name.as_str()));
        }
    }
}
