//! Rewrites a backend's redirects and HTML links so that they lead through the proxy.

use std::io::Read as _;

use ::http::header::{CONTENT_ENCODING, CONTENT_LENGTH, CONTENT_TYPE, LOCATION};
use ::http::{HeaderValue, Response, StatusCode};
use axum::BoxError;
use axum::body::{Body, HttpBody as _};
use flate2::read::MultiGzDecoder;

/// The largest HTML page; it is rewritten in memory.
const MAX_PAGE: usize = 16 << 20;
const URL_ATTRIBUTES: &[&str] = &[
    "action",
    "background",
    "cite",
    "classid",
    "codebase",
    "data",
    "formaction",
    "href",
    "icon",
    "longdesc",
    "manifest",
    "poster",
    "profile",
    "src",
    "usemap",
];
/// Elements whose content is not markup.
const RAW_TEXT: &[&str] = &["script", "style", "textarea", "title"];

pub(super) struct Links<'a> {
    /// The path of the proxy subresource.
    pub(super) prefix: &'a str,
    /// The authorities by which the backend may name itself.
    pub(super) hosts: [&'a str; 2],
}

impl Links<'_> {
    pub(super) async fn response(
        &self,
        response: Response<Body>,
    ) -> Result<Response<Body>, BoxError> {
        let (mut parts, body) = response.into_parts();
        let headers = &mut parts.headers;
        if let Some(location) = headers.get_mut(LOCATION)
            && let Some(url) = self.url(location.as_bytes())
        {
            *location = HeaderValue::from_bytes(&url)?;
        }
        let is_html = headers
            .get(CONTENT_TYPE)
            .is_some_and(|value| value.as_bytes().starts_with(b"text/html"));
        let is_readable = headers
            .get(CONTENT_ENCODING)
            .is_none_or(|value| value == "gzip");
        if !is_html
            || !is_readable
            || body.is_end_stream()
            || parts.status == StatusCode::PARTIAL_CONTENT
        {
            return Ok(Response::from_parts(parts, body));
        }
        let mut page = axum::body::to_bytes(body, MAX_PAGE).await?;
        if headers.remove(CONTENT_ENCODING).is_some() {
            let mut plain = Vec::new();
            if MultiGzDecoder::new(&page[..])
                .take(MAX_PAGE as u64 + 1)
                .read_to_end(&mut plain)?
                > MAX_PAGE
            {
                return Err("length limit exceeded".into());
            }
            page = plain.into();
        }
        headers.remove(CONTENT_LENGTH);
        Ok(Response::from_parts(parts, self.html(&page).into()))
    }

    /// The proxied form of a URL, unless it is relative or names another host.
    fn url(&self, url: &[u8]) -> Option<Vec<u8>> {
        let authority = ["http://", "https://", "//"]
            .iter()
            .find_map(|scheme| url.strip_prefix(scheme.as_bytes()));
        let path = match authority {
            Some(rest) => self
                .hosts
                .iter()
                .find_map(|host| rest.strip_prefix(host.as_bytes()))?,
            None => url,
        };
        let prefix = self.prefix.as_bytes();
        let path = path.strip_prefix(prefix).unwrap_or(path);
        path.starts_with(b"/").then(|| [prefix, path].concat())
    }

    /// Rewrites URL attributes and leaves every other byte as it is.
    fn html(&self, page: &[u8]) -> Vec<u8> {
        let mut scanner = Scanner {
            rest: page,
            out: Vec::with_capacity(page.len()),
        };
        while scanner.copy_through(b"<") {
            if scanner.rest.starts_with(b"!--") {
                scanner.copy_through(b"-->");
            } else if scanner.rest.first().is_some_and(u8::is_ascii_alphabetic) {
                let tag = scanner.copy_until(|byte| ends_value(byte) || byte == b'/');
                self.attributes(&mut scanner);
                if is_one_of(tag, RAW_TEXT) {
                    scanner.copy_through(&[&b"</"[..], tag].concat());
                }
            }
        }
        scanner.out
    }

    fn attributes(&self, scanner: &mut Scanner<'_>) {
        while scanner.rest.first().is_some_and(|byte| *byte != b'>') {
            let name = scanner.copy_until(|byte| ends_value(byte) || byte == b'=');
            scanner.copy_until(|byte| !byte.is_ascii_whitespace());
            if scanner.copy_one_of(b"=").is_none() {
                continue;
            }
            scanner.copy_until(|byte| !byte.is_ascii_whitespace());
            let quote = scanner.copy_one_of(b"\"'");
            let value =
                scanner.copy_until(|byte| quote.map_or(ends_value(byte), |quote| byte == quote));
            if is_one_of(name, URL_ATTRIBUTES)
                && let Some(url) = self.url(value)
            {
                scanner.out.truncate(scanner.out.len() - value.len());
                scanner.out.extend(url);
            }
            scanner.copy_one_of(quote.as_slice());
        }
    }
}

fn ends_value(byte: u8) -> bool {
    byte.is_ascii_whitespace() || byte == b'>'
}

fn is_one_of(name: &[u8], names: &[&str]) -> bool {
    names
        .iter()
        .any(|known| name.eq_ignore_ascii_case(known.as_bytes()))
}

/// Copies input to output, token by token.
struct Scanner<'a> {
    rest: &'a [u8],
    out: Vec<u8>,
}

impl<'a> Scanner<'a> {
    /// Copies `length` bytes, or all that are left.
    fn copy(&mut self, length: Option<usize>) -> &'a [u8] {
        let (token, rest) = self.rest.split_at(length.unwrap_or(self.rest.len()));
        self.out.extend_from_slice(token);
        self.rest = rest;
        token
    }

    fn copy_until(&mut self, ends: impl Fn(u8) -> bool) -> &'a [u8] {
        self.copy(self.rest.iter().copied().position(ends))
    }

    fn copy_through(&mut self, end: &[u8]) -> bool {
        let found = self
            .rest
            .windows(end.len())
            .position(|window| window.eq_ignore_ascii_case(end));
        self.copy(found.map(|index| index + end.len()));
        found.is_some()
    }

    fn copy_one_of(&mut self, bytes: &[u8]) -> Option<u8> {
        bytes
            .contains(self.rest.first()?)
            .then(|| self.copy(Some(1))[0])
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn html(page: &str) -> String {
        let links = Links {
            prefix: "/P",
            hosts: ["api", "pod:80"],
        };
        String::from_utf8(links.html(page.as_bytes())).unwrap()
    }

    #[test]
    fn only_absolute_links_to_the_backend_change() {
        for expected in [
            r#"<a title="a > b" HREF = '/P/x?y'>href="/x"</a><img hidden src=/P/i>"#,
            r#"<script src="/P/s">"<a href='/x'>"</SCRIPT><!-- <a href="/x"> --><a href="/P/">"#,
            r#"<a href="x" id="/x"><a href="//other/x"><a href="http://pod:8080/x">"#,
        ] {
            assert_eq!(html(&expected.replace("/P", "")), expected);
            assert_eq!(html(expected), expected);
        }
        assert_eq!(html("<a href=http://pod:80/x>"), "<a href=/P/x>");
    }

    #[tokio::test]
    async fn every_member_of_a_gzip_page_is_kept() {
        let member = |text: &str| {
            let mut gzip = Vec::new();
            let mut encoder =
                flate2::read::GzEncoder::new(text.as_bytes(), flate2::Compression::fast());
            encoder.read_to_end(&mut gzip).unwrap();
            gzip
        };
        let response = Response::builder()
            .header(CONTENT_TYPE, "text/html")
            .header(CONTENT_ENCODING, "gzip")
            .body(Body::from([member("head "), member("tail")].concat()));
        let links = Links {
            prefix: "/P",
            hosts: ["api", "pod:80"],
        };
        let body = links.response(response.unwrap()).await.unwrap().into_body();
        assert_eq!(
            axum::body::to_bytes(body, MAX_PAGE).await.unwrap(),
            "head tail"
        );
    }

    proptest! {
        #[test]
        fn malformed_markup_only_gains_prefixes(page in "(<a |<script|<!--|href=|[<>/='\" x]){0,30}") {
            prop_assert_eq!(html(&page).replace("/P", ""), page);
        }
    }
}
