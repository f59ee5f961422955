//! Per-registry settings, and the endpoints to try for an image: its mirrors, then its registry.

pub(crate) mod tls;

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::{fmt, fs, io};

use reqwest::Url;
use serde::Deserialize;

use super::digest::Digest;
use super::reference::{self, DEFAULT_REGISTRY, Reference};
use super::types::{LoginKind, RegistryLogin};

/// In place of a host: every registry without mirrors of its own.
const ANY: &str = "*";

/// Settings of one host, whether it serves as a registry or as a mirror. Files are read at each
/// pull, so they can be rotated.
#[derive(Clone, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase", deny_unknown_fields)]
pub struct Registry {
    /// Tried in order before the registry; `None`: those of the host `*`.
    pub mirrors: Option<Vec<Mirror>>,
    /// Certificates (PEM) trusted in addition to the system's.
    pub ca_file: Option<PathBuf>,
    /// Client certificate chain (PEM).
    pub cert_file: Option<PathBuf>,
    /// Its private key (PEM).
    pub key_file: Option<PathBuf>,
    /// Accept any server certificate.
    pub insecure_skip_verify: bool,
    /// Use HTTP. By default only a loopback registry without TLS settings does.
    pub plain_http: Option<bool>,
    /// The node's login, for all pods.
    pub username: Option<String>,
    /// Its password.
    pub password: Option<String>,
    /// Its password, in a file.
    pub password_file: Option<PathBuf>,
}

impl fmt::Debug for Registry {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter
            .debug_struct("Registry")
            .field("mirrors", &self.mirrors)
            .field("username", &self.username)
            .finish_non_exhaustive()
    }
}

/// Why a registry's settings cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum RegistryError {
    /// The name is not a host.
    #[error("invalid registry name: expected HOST, HOST:PORT or *")]
    Host,
    /// A mirror is not a URL.
    #[error("invalid mirror: expected [http[s]://]HOST[:PORT][/PATH]")]
    Mirror,
    /// Settings contradict each other, or one lacks its counterpart.
    #[error("invalid settings: expected {0}")]
    Combination(&'static str),
    /// A file is missing or has the wrong content.
    #[error("failed to read {setting} {path}")]
    File {
        /// The setting that names it.
        setting: &'static str,
        /// The file.
        path: PathBuf,
        /// The cause.
        source: io::Error,
    },
    /// The client certificate does not fit its key.
    #[error("failed to set up TLS")]
    Tls(#[from] rustls::Error),
}

impl RegistryError {
    fn file(setting: &'static str, path: &Path, source: io::Error) -> Self {
        Self::File {
            setting,
            path: path.to_owned(),
            source,
        }
    }
}

/// Reads and parses the text file of a setting.
pub(super) fn read<T>(
    setting: &'static str,
    path: &Path,
    parse: impl FnOnce(&str) -> io::Result<T>,
) -> Result<T, RegistryError> {
    let content = pintle_util::text::read(path).and_then(|text| parse(&text));
    content.map_err(|source| RegistryError::file(setting, path, source))
}

impl Registry {
    /// Checks the settings of `host` and reads their files.
    pub fn validate(&self, host: &str) -> Result<(), RegistryError> {
        if host == ANY {
            // A login here would be sent to any registry that a pod names.
            let has_more = self.has_tls_settings()
                || self.plain_http.is_some()
                || self.username.is_some()
                || self.password.is_some()
                || self.password_file.is_some()
                || self.key_file.is_some();
            let expected = "only mirrors; put the other settings under the mirror's own host";
            return if has_more {
                Err(RegistryError::Combination(expected))
            } else {
                Ok(())
            };
        }
        let is_host = !host.contains(['/', '@', '*']) && host.parse::<Mirror>().is_ok();
        if !is_host {
            return Err(RegistryError::Host);
        }
        let passwords =
            usize::from(self.password.is_some()) + usize::from(self.password_file.is_some());
        let files = [
            &self.ca_file,
            &self.cert_file,
            &self.key_file,
            &self.password_file,
        ];
        for (holds, expected) in [
            (
                passwords == usize::from(self.username.is_some()),
                "username with either password or passwordFile",
            ),
            (
                self.cert_file.is_some() == self.key_file.is_some(),
                "both certFile and keyFile",
            ),
            (
                self.plain_http != Some(true) || !self.has_tls_settings(),
                "no TLS settings with plainHttp",
            ),
            (
                self.ca_file.is_none() || !self.insecure_skip_verify,
                "either caFile or insecureSkipVerify",
            ),
            (
                files.into_iter().flatten().all(|file| file.is_absolute()),
                "absolute paths",
            ),
        ] {
            if !holds {
                return Err(RegistryError::Combination(expected));
            }
        }
        tls::config(self, Vec::new())?;
        self.login(host).map(drop)
    }

    fn has_tls_settings(&self) -> bool {
        self.ca_file.is_some() || self.cert_file.is_some() || self.insecure_skip_verify
    }

    /// What the node shows a server to prove that it has the client certificate for this host.
    pub(super) fn certificate_token(&self) -> Result<Option<Digest>, RegistryError> {
        let Some(path) = &self.key_file else {
            return Ok(None);
        };
        // The file is not decoded: stored records and other nodes have the digest of its bytes.
        let key = fs::read(path).map_err(|source| RegistryError::file("keyFile", path, source))?;
        Ok(Some(Digest::of(&[b"node key ".as_slice(), &key].concat())))
    }

    /// The node's login for this host.
    pub(super) fn login(&self, host: &str) -> Result<Option<RegistryLogin>, RegistryError> {
        let password = match &self.password_file {
            Some(path) => Some(read("passwordFile", path, |text| {
                Ok(text.trim_end_matches(['\r', '\n']).to_owned())
            })?),
            None => self.password.clone(),
        };
        let both = self.username.clone().zip(password);
        Ok(both.map(|(username, password)| RegistryLogin {
            registry: host.to_owned(),
            username,
            password,
            kind: LoginKind::Password,
            secret_uid: None,
        }))
    }
}

/// The root of a registry API. `/v2` is appended unless the path has that segment.
#[derive(Clone, PartialEq, Eq, Deserialize)]
#[serde(try_from = "String")]
pub struct Mirror(Url);

impl Mirror {
    /// `host[:port]`.
    fn host(&self) -> String {
        host_of(&self.0)
    }
}

impl fmt::Debug for Mirror {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (scheme, path) = (self.0.scheme(), self.0.path());
        write!(formatter, "{scheme}://{}{path}", self.host())
    }
}

impl FromStr for Mirror {
    type Err = RegistryError;

    fn from_str(text: &str) -> Result<Self, RegistryError> {
        let scheme = if text.contains("://") { "" } else { "https://" };
        let mut url = Url::parse(&format!("{scheme}{text}"))
            .ok()
            .filter(|url| matches!(url.scheme(), "http" | "https"))
            .filter(|url| url.query().is_none() && url.fragment().is_none())
            .ok_or(RegistryError::Mirror)?;
        let path = url.path().trim_end_matches('/').to_owned();
        let is_api_root = path.split('/').any(|segment| segment == "v2");
        url.set_path(&(path + if is_api_root { "/" } else { "/v2/" }));
        Ok(Self(url))
    }
}

impl TryFrom<String> for Mirror {
    type Error = RegistryError;

    fn try_from(text: String) -> Result<Self, RegistryError> {
        text.parse()
    }
}

/// `host[:port]` of a URL.
pub(super) fn host_of(url: &Url) -> String {
    let host = url.host_str().unwrap_or_default();
    url.port()
        .map_or_else(|| host.to_owned(), |port| format!("{host}:{port}"))
}

/// Whether a URL names this machine.
fn is_loopback(url: &Url) -> bool {
    let host = url.host_str().unwrap_or_default().trim_matches(['[', ']']);
    host == "localhost" || host.parse().is_ok_and(|ip: IpAddr| ip.is_loopback())
}

/// One place to request a repository from.
#[derive(Debug, Clone)]
pub(super) struct Endpoint {
    root: Mirror,
    repository: String,
    /// The registry that a mirror stands in for.
    namespace: Option<String>,
    /// The repository's name here, against which pull secrets are matched.
    pub(super) name: String,
    pub(super) settings: Registry,
}

impl Endpoint {
    pub(super) fn host(&self) -> String {
        self.root.host()
    }

    /// URL of `manifests/TAG` or `blobs/DIGEST`.
    pub(super) fn url(&self, object: &str) -> Url {
        let mut url = self.root.0.clone();
        url.set_path(&format!(
            "{}{}/{object}",
            self.root.0.path(),
            self.repository
        ));
        if let Some(namespace) = &self.namespace {
            url.query_pairs_mut().append_pair("ns", namespace);
        }
        url
    }

    /// The scope of a token that allows pulls.
    pub(super) fn scope(&self) -> String {
        let (_, prefix) = self.root.0.path().split_once("/v2/").unwrap_or_default();
        format!("repository:{prefix}{}:pull", self.repository)
    }
}

/// A host as settings are looked up by: a URL omits the default port.
fn key(host: &str) -> &str {
    reference::canonical_registry(host.trim_end_matches(":443"))
}

/// Where to request a reference from, in order.
pub(super) fn endpoints(
    registries: &BTreeMap<String, Registry>,
    reference: &Reference,
) -> Result<Vec<Endpoint>, RegistryError> {
    let settings = |host: &str| {
        let found = registries.iter().find(|(name, _)| key(name) == key(host));
        found.map_or_default(|(_, it)| it.clone())
    };
    let own = settings(&reference.registry);
    let host = match reference.registry.as_str() {
        DEFAULT_REGISTRY => "registry-1.docker.io",
        other => other,
    };
    let mut root: Mirror = host.parse().ok().ok_or(RegistryError::Host)?;
    let mirrors = own.mirrors.clone().unwrap_or_else(|| {
        // A mirror has no copy of this machine's registry, and does not stand in for itself.
        let mut shared = settings(ANY).mirrors.unwrap_or_default();
        shared.retain(|it| !is_loopback(&root.0) && key(&it.host()) != key(&reference.registry));
        shared
    });
    let mut endpoints = Vec::new();
    for mirror in &mirrors {
        let host = mirror.host();
        let (_, prefix) = mirror.0.path().split_once("/v2/").unwrap_or_default();
        endpoints.push(Endpoint {
            root: mirror.clone(),
            repository: reference.repository.clone(),
            namespace: (host != reference.registry).then(|| reference.registry.clone()),
            name: format!("{host}/{prefix}{}", reference.repository),
            settings: settings(&host),
        });
    }
    let by_default = is_loopback(&root.0) && !own.has_tls_settings();
    if own.plain_http.unwrap_or(by_default) {
        root = format!("http://{host}").parse()?;
    }
    endpoints.push(Endpoint {
        root,
        repository: reference.repository.clone(),
        namespace: None,
        name: reference.name(),
        settings: own,
    });
    Ok(endpoints)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn the_wildcard_serves_registries_without_mirrors_of_their_own() {
        let registries = serde_json::from_value(json!({
            "*": {"mirrors": ["all.test"]},
            "all.test": {"username": "mirror", "password": "a"},
            "private.test": {"username": "registry", "password": "b"},
            "own.test": {"mirrors": ["m.test"]},
            "direct.test": {"mirrors": []},
        }))
        .unwrap();
        let of = |name: &str| endpoints(&registries, &name.parse().unwrap()).unwrap();
        for (name, hosts) in [
            ("app", "all.test registry-1.docker.io"),
            ("private.test/app", "all.test private.test"),
            ("own.test/app", "m.test own.test"),
            ("direct.test/app", "direct.test"),
            ("all.test/app", "all.test"),
            ("localhost:5000/app", "localhost:5000"),
        ] {
            let found: Vec<_> = of(name).iter().map(Endpoint::host).collect();
            assert_eq!(found.join(" "), hosts, "{name}");
        }
        let private = of("private.test/app");
        let url = "https://all.test/v2/app/x?ns=private.test";
        assert_eq!(private[0].url("x").as_str(), url);
        let users = private.into_iter().filter_map(|it| it.settings.username);
        assert_eq!(users.collect::<Vec<_>>(), ["mirror", "registry"]);
    }

    #[test]
    fn mirrors_come_before_the_registry() {
        let registries = serde_json::from_value(json!({
            "index.docker.io": {"mirrors": ["m.test", "http://m.test:81/a/", "https://m.test/v2/hub"]},
            "plain.test": {"plainHttp": true},
            "localhost:1": {"insecureSkipVerify": true},
        }))
        .unwrap();
        let urls = |reference: &str| -> Vec<String> {
            let endpoints = endpoints(&registries, &reference.parse().unwrap()).unwrap();
            endpoints.iter().map(|it| it.url("x").into()).collect()
        };
        assert_eq!(
            urls("app"),
            [
                "https://m.test/v2/library/app/x?ns=docker.io",
                "http://m.test:81/a/v2/library/app/x?ns=docker.io",
                "https://m.test/v2/hub/library/app/x?ns=docker.io",
                "https://registry-1.docker.io/v2/library/app/x",
            ]
        );
        for (host, scheme) in [
            ("plain.test", "http"),
            ("localhost:1", "https"),
            ("localhost:2", "http"),
            ("[::1]:2", "http"),
            ("127.example.test", "https"),
        ] {
            let expected = format!("{scheme}://{host}/v2/app/x");
            assert_eq!(urls(&format!("{host}/app")), [expected]);
        }
        for bad in ["", "ftp://m.test", "https://", "m.test/?a=b", "m.test:port"] {
            assert!(bad.parse::<Mirror>().is_err(), "{bad}");
        }
    }

    #[test]
    fn a_password_file_is_decoded_and_the_token_of_a_key_file_is_of_its_bytes() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let registry = Registry {
            username: Some("me".to_owned()),
            password_file: Some(file.path().to_owned()),
            key_file: Some(file.path().to_owned()),
            ..Registry::default()
        };
        let marked = "\u{feff}sécret\r\n";
        let utf_16: Vec<u8> = marked.encode_utf16().flat_map(u16::to_le_bytes).collect();
        for bytes in [marked.as_bytes(), &utf_16] {
            fs::write(&file, bytes).unwrap();
            assert_eq!(
                registry.login("r.test").unwrap().unwrap().password,
                "sécret"
            );
            let token = Digest::of(&[b"node key ".as_slice(), bytes].concat());
            assert_eq!(registry.certificate_token().unwrap(), Some(token));
        }
        fs::write(&file, b"s\xe9cret").unwrap();
        let error = pintle_util::error::chain(&registry.login("r.test").unwrap_err());
        assert!(error.contains("invalid encoding"), "{error}");
    }
}
