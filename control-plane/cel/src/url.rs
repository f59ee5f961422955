//! URLs as Go's `net/url` reads them. The `url` crate follows WHATWG: it normalizes hosts, ports and paths, and
//! refuses a bare path.

use std::fmt::Write;

/// An absolute URL or an absolute path.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Url {
    pub(crate) scheme: String,
    user: String,
    pub(crate) host: String,
    path: String,
    query: String,
    fragment: String,
}

/// Why a URL is invalid, in Go's words.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("parse {url:?}: {why}")]
pub(crate) struct UrlError {
    url: String,
    why: String,
}

fn decode(text: &str) -> Result<Vec<u8>, String> {
    let mut parts = text.split('%');
    let mut out = parts.next().unwrap_or_default().as_bytes().to_vec();
    for part in parts {
        let digits = &part[..part.floor_char_boundary(2)];
        let byte = hex::decode(digits).ok().filter(|byte| byte.len() == 1);
        out.extend(byte.ok_or_else(|| format!("invalid URL escape \"%{digits}\""))?);
        out.extend(part[2..].bytes());
    }
    Ok(out)
}

fn is_plain(c: u8, others: &str) -> bool {
    c.is_ascii_alphanumeric() || b"-_.~$&+,:;=".contains(&c) || others.as_bytes().contains(&c)
}

impl Url {
    /// Accepts what `ParseRequestURI` accepts, which is `format: uri`.
    pub(crate) fn parse(text: &str) -> Result<Self, UrlError> {
        let parsed = Self::split(text, "").and_then(|whole| {
            text.split_once('#')
                .map_or(Ok(whole), |(rest, fragment)| Self::split(rest, fragment))
        });
        parsed.map_err(|why| UrlError {
            url: text.to_owned(),
            why,
        })
    }

    fn split(text: &str, fragment: &str) -> Result<Self, String> {
        if text.bytes().any(|c| c.is_ascii_control()) {
            return Err("net/url: invalid control character in URL".to_owned());
        }
        let is_scheme = |scheme: &str| {
            scheme.starts_with(|c: char| c.is_ascii_alphabetic())
                && scheme
                    .bytes()
                    .all(|c| c.is_ascii_alphanumeric() || b"+-.".contains(&c))
        };
        let (scheme, rest) = match text.split_once(':') {
            _ if text.is_empty() => return Err("empty url".to_owned()),
            Some(("", _)) => return Err("missing protocol scheme".to_owned()),
            Some((scheme, rest)) if is_scheme(scheme) => (scheme, rest),
            _ => ("", text),
        };
        let (mut path, query) = rest.split_once('?').unwrap_or((rest, ""));
        let mut url = Self {
            scheme: scheme.to_ascii_lowercase(),
            query: query.into(),
            fragment: fragment.into(),
            ..Self::default()
        };
        if !path.starts_with('/') && text != "*" {
            return if scheme.is_empty() {
                Err("invalid URI for request".to_owned())
            } else {
                Ok(url)
            };
        }
        if let Some(rest) = path
            .strip_prefix("//")
            .filter(|rest| !scheme.is_empty() || !rest.starts_with('/'))
        {
            let authority;
            (authority, path) = rest.split_at(rest.find('/').unwrap_or(rest.len()));
            let (user, host) = authority.rsplit_once('@').unwrap_or(("", authority));
            url.host = parse_host(host)?;
            if !user.bytes().all(|c| is_plain(c, "!'()*%@")) {
                return Err("net/url: invalid userinfo".to_owned());
            }
            decode(user)?;
            user.clone_into(&mut url.user);
        }
        decode(path)?;
        path.clone_into(&mut url.path);
        Ok(url)
    }

    pub(crate) fn byte_length(&self) -> usize {
        [
            &self.scheme,
            &self.user,
            &self.host,
            &self.path,
            &self.query,
            &self.fragment,
        ]
        .map(String::len)
        .iter()
        .sum()
    }

    /// The host without brackets, and the port.
    pub(crate) fn host_and_port(&self) -> (&str, &str) {
        let split = self
            .host
            .rsplit_once(':')
            .filter(|(_, port)| port.bytes().all(|c| c.is_ascii_digit()));
        let (host, port) = split.unwrap_or((&self.host, ""));
        (
            host.strip_prefix('[')
                .and_then(|host| host.strip_suffix(']'))
                .unwrap_or(host),
            port,
        )
    }

    pub(crate) fn escaped_path(&self) -> String {
        if self.path.bytes().all(|c| is_plain(c, "/@!'()*[]%")) {
            return self.path.clone();
        }
        decode(&self.path)
            .unwrap_or_default()
            .into_iter()
            .fold(String::new(), |mut out, c| {
                if is_plain(c, "/@") {
                    out.push(c.into());
                } else {
                    write!(out, "%{c:02X}").unwrap_or_default();
                }
                out
            })
    }

    /// The valid pairs of the query.
    pub(crate) fn query(&self) -> impl Iterator<Item = (String, String)> {
        let text = |part: &str| {
            decode(&part.replace('+', " "))
                .ok()
                .map(|bytes| String::from_utf8_lossy(&bytes).into_owned())
        };
        self.query
            .split('&')
            .filter(|pair| !pair.is_empty() && !pair.contains(';'))
            .filter_map(move |pair| {
                let (key, value) = pair.split_once('=').unwrap_or((pair, ""));
                text(key).zip(text(value))
            })
    }
}

fn parse_host(host: &str) -> Result<String, String> {
    let port = if host.starts_with('[') {
        host.rsplit_once(']').ok_or("missing ']' in host")?.1
    } else {
        host.rfind(':').map_or("", |at| &host[at..])
    };
    if !port.is_empty()
        && !port
            .strip_prefix(':')
            .is_some_and(|digits| digits.bytes().all(|c| c.is_ascii_digit()))
    {
        return Err(format!("invalid port {port:?} after host"));
    }
    if let Some(c) = host
        .bytes()
        .find(|c| c.is_ascii() && !is_plain(*c, "!'()*[]<>\"%"))
    {
        return Err(format!(
            "invalid character \"{}\" in host name",
            char::from(c)
        ));
    }
    if let Some(escape) = host
        .split('%')
        .skip(1)
        .find(|escape| !escape.starts_with("25") && *escape < "8")
    {
        return Err(format!(
            "invalid URL escape \"%{}\"",
            &escape[..escape.floor_char_boundary(2)]
        ));
    }
    Ok(String::from_utf8_lossy(&decode(host)?).into_owned())
}
