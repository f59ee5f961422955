//! Registry logins out of imagePullSecrets, matched as the kubelet's keyring does
//! (`pkg/credentialprovider/keyring.go`). Pure.

use std::collections::BTreeMap;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD_NO_PAD;
use k8s_openapi::api::core::v1::Secret;
use pintle_util::sort::Order as _;
use serde::Deserialize;

use super::reference::canonical_registry;
use super::types::{LoginKind, RegistryLogin};

#[derive(Deserialize)]
struct DockerConfig {
    auths: BTreeMap<String, Entry>,
}

#[derive(Deserialize)]
struct Entry {
    username: Option<String>,
    password: Option<String>,
    auth: Option<String>,
}

impl Entry {
    /// `auth` takes precedence, and may lack its padding.
    fn credentials(self) -> Option<(String, String)> {
        let decoded = self.auth.as_deref().and_then(RegistryLogin::decode_auth);
        decoded.or(self.username.zip(self.password))
    }
}

impl RegistryLogin {
    /// The username and password in an `auth` field.
    pub fn decode_auth(auth: &str) -> Option<(String, String)> {
        let encoded: String = auth.split_whitespace().collect();
        let bytes = STANDARD_NO_PAD.decode(encoded.trim_end_matches('=')).ok()?;
        let text = String::from_utf8(bytes).ok()?;
        let (username, password) = text.split_once(':')?;
        Some((username.to_owned(), password.to_owned()))
    }

    /// The logins in a Secret's `.dockerconfigjson` or `.dockercfg`; none if it is malformed.
    pub fn of_secret(secret: &Secret) -> Vec<Self> {
        let content = |key: &str| Some(secret.data.as_ref()?.get(key)?.0.as_slice());
        let current = content(".dockerconfigjson")
            .and_then(|json| serde_json::from_slice::<DockerConfig>(json).ok());
        let entries = current
            .map(|config| config.auths)
            .or_else(|| serde_json::from_slice(content(".dockercfg")?).ok());
        let entries = entries.into_iter().flatten();
        entries
            .filter_map(|(registry, entry)| {
                let (username, password) = entry.credentials()?;
                Some(Self {
                    registry,
                    username,
                    password,
                    kind: LoginKind::Password,
                    secret_uid: Some(secret.metadata.uid.clone().unwrap_or_default()),
                })
            })
            .collect()
    }

    /// The host pattern and the repository prefix that the login is for.
    fn key(&self) -> (&str, &str) {
        let bare = self.registry.trim_start_matches("https://");
        let bare = bare.trim_start_matches("http://");
        let (host, path) = bare.split_once('/').unwrap_or((bare, ""));
        let path = match path.split_once('/').unwrap_or((path, "")) {
            ("v1" | "v2", rest) => rest,
            _ => path,
        };
        (canonical_registry(host), path)
    }
}

/// The logins to try for `host/repository`: the most specific first, equal ones in their order.
pub(super) fn matching<'a>(logins: &'a [RegistryLogin], name: &str) -> Vec<&'a RegistryLogin> {
    let (host, repository) = name.split_once('/').unwrap_or((name, ""));
    let mut found: Vec<_> = logins
        .iter()
        .filter(|login| {
            let (pattern, prefix) = login.key();
            host_matches(pattern, canonical_registry(host)) && repository.starts_with(prefix)
        })
        .collect();
    found.order_by_key(|&login| std::cmp::Reverse(login.key()));
    found
}

/// Ports must be equal, and a `*` stands for any text within one label.
fn host_matches(pattern: &str, host: &str) -> bool {
    let (pattern, pattern_port) = pattern.rsplit_once(':').unwrap_or((pattern, ""));
    let (host, port) = host.rsplit_once(':').unwrap_or((host, ""));
    let (patterns, labels) = (pattern.split('.'), host.split('.'));
    pattern_port == port
        && patterns.clone().count() == labels.clone().count()
        && patterns.zip(labels).all(|(it, label)| glob(it, label))
}

fn glob(pattern: &str, text: &str) -> bool {
    let Some((first, rest)) = pattern.split_once('*') else {
        return pattern == text;
    };
    let (middle, last) = rest.rsplit_once('*').unwrap_or(("", rest));
    let inner = text
        .strip_prefix(first)
        .and_then(|it| it.strip_suffix(last));
    inner.is_some_and(|inner| {
        let mut parts = middle.split('*');
        let rest = parts.try_fold(inner, |rest, part| Some(rest.split_once(part)?.1));
        rest.is_some()
    })
}

#[cfg(test)]
mod tests {
    use k8s_openapi::ByteString;
    use proptest::prelude::*;

    use super::*;

    fn logins(key: &str, json: &str) -> Vec<RegistryLogin> {
        RegistryLogin::of_secret(&Secret {
            data: Some([(key.to_owned(), ByteString(json.into()))].into()),
            ..Secret::default()
        })
    }

    #[test]
    fn all_matching_logins_are_tried_most_specific_first() {
        let mut all = logins(
            ".dockerconfigjson",
            r#"{"auths":{
            "https://index.docker.io/v1/":{"auth":"aHViOnNlY3JldA","username":"x","password":"x"},
            "*.example":{"username":"glob","password":"p","auth":""},
            "https://reg.example/v2/":{"username":"all","password":"p"},
            "reg.example:5000":{"username":"port","password":"p"},
            "reg.example/team":{"username":"team","password":"p"}}}"#,
        );
        all.extend(logins(
            ".dockercfg",
            r#"{"reg.example":{"auth":"b2xkOnA="}}"#,
        ));
        all.extend(logins(".dockerconfigjson", "{"));
        let users = |name| {
            let found = matching(&all, name).into_iter();
            found
                .map(|it| it.username.as_str())
                .collect::<Vec<_>>()
                .join(" ")
        };
        assert_eq!(users("docker.io/library/nginx"), "hub");
        assert_eq!(users("reg.example/x"), "all old glob");
        assert_eq!(users("reg.example/team/x"), "team all old glob");
        assert_eq!(users("reg.example:5000/x"), "port");
        assert_eq!(users("other.example/x"), "glob");
        assert_eq!(users("a.reg.example/x"), "");
        assert_eq!(users("example/x"), "");
    }

    fn backtracking(pattern: &[u8], text: &[u8]) -> bool {
        match pattern.split_first() {
            None => text.is_empty(),
            Some((b'*', rest)) => (0..=text.len()).any(|n| backtracking(rest, &text[n..])),
            Some((byte, rest)) => text.first() == Some(byte) && backtracking(rest, &text[1..]),
        }
    }

    proptest! {
        #[test]
        fn globs_match_as_by_backtracking(pattern in "[ab*]{0,6}", text in "[ab]{0,6}") {
            prop_assert_eq!(glob(&pattern, &text), backtracking(pattern.as_bytes(), text.as_bytes()));
        }
    }
}
