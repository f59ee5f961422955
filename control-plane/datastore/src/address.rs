//! `etcd://HOST:PORT[,HOST:PORT...][/PREFIX]`: how an operator names an etcd cluster.
//!
//! Watches and changes nothing: text, and back.

use std::fmt;
use std::str::FromStr;

use http::uri::Authority;

/// etcd's port for clients.
const PORT: u16 = 2379;
/// Where the keys lie unless the address says something else. Not `/registry`, which is
/// kube-apiserver's: one etcd can serve both.
const PREFIX: &str = "/pintle";

/// An etcd cluster, and the place of this Kubernetes cluster's keys in it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EtcdAddress {
    /// HOST:PORT of its members, in the order they were given.
    pub(crate) members: Vec<String>,
    /// Whether it wants TLS (`etcds://`).
    pub(crate) tls: bool,
    /// What all keys start with: begins with a slash, ends without one.
    pub(crate) prefix: String,
}

impl EtcdAddress {
    /// `HOST:PORT` of each member.
    pub fn members(&self) -> &[String] {
        &self.members
    }

    /// Whether the connections are encrypted.
    pub fn is_encrypted(&self) -> bool {
        self.tls
    }

    /// What all of this cluster's keys start with.
    pub fn prefix(&self) -> &str {
        &self.prefix
    }
}

/// Why a text is no address of an etcd cluster.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum AddressError {
    /// Another scheme, or none.
    #[error("expected etcd://HOST:PORT, or etcds://HOST:PORT for TLS")]
    Scheme,
    /// One of the members is no host.
    #[error("invalid endpoint {0:?}: expected HOST:PORT")]
    Member(String),
    /// The place of the keys cannot be one.
    #[error("invalid key prefix {0:?}: expected a path such as /clusters/one")]
    Prefix(String),
}

impl FromStr for EtcdAddress {
    type Err = AddressError;

    fn from_str(text: &str) -> Result<Self, AddressError> {
        let (tls, rest) = match text.split_once("://") {
            Some(("etcd", rest)) => (false, rest),
            Some(("etcds", rest)) => (true, rest),
            _ => return Err(AddressError::Scheme),
        };
        let (members, prefix) = match rest.find('/') {
            Some(slash) => rest.split_at(slash),
            None => (rest, ""),
        };
        let prefix = match prefix.trim_end_matches('/') {
            "" => PREFIX,
            prefix if is_path(prefix) => prefix,
            prefix => return Err(AddressError::Prefix(prefix.to_owned())),
        };
        Ok(Self {
            members: members.split(',').map(member).collect::<Result<_, _>>()?,
            tls,
            prefix: prefix.to_owned(),
        })
    }
}

/// HOST:PORT, with the usual port where none is given.
fn member(text: &str) -> Result<String, AddressError> {
    let bad = || AddressError::Member(text.to_owned());
    let authority: Authority = text.parse().ok().ok_or_else(bad)?;
    let host = authority.host();
    // Nothing but the host may come before the port, such as a name and a password.
    let rest = text.strip_prefix(host).filter(|_| !host.is_empty());
    let port = match rest.ok_or_else(bad)? {
        "" => PORT,
        port => port
            .strip_prefix(':')
            .and_then(|port| port.parse().ok())
            .filter(|port| *port != 0)
            .ok_or_else(bad)?,
    };
    Ok(format!("{host}:{port}"))
}

fn is_path(prefix: &str) -> bool {
    prefix.split('/').skip(1).all(|part| {
        !part.is_empty()
            && part
                .bytes()
                .all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte))
    })
}

impl fmt::Display for EtcdAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let scheme = if self.tls { "etcds" } else { "etcd" };
        write!(f, "{scheme}://{}{}", self.members.join(","), self.prefix)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn members_and_prefix_have_defaults() {
        for (text, canonical) in [
            ("etcd://db1", "etcd://db1:2379/pintle"),
            ("etcd://10.0.0.1:2379/", "etcd://10.0.0.1:2379/pintle"),
            (
                "etcds://db1:2379,db2,[fd00::3]:4001/clusters/one/",
                "etcds://db1:2379,db2:2379,[fd00::3]:4001/clusters/one",
            ),
        ] {
            let address: EtcdAddress = text.parse().unwrap();
            assert_eq!(address.to_string(), canonical);
            assert_eq!(canonical.parse::<EtcdAddress>(), Ok(address));
        }
    }

    #[test]
    fn what_is_none_is_refused() {
        for text in ["db1:2379", "https://db1:2379", ""] {
            assert_eq!(text.parse::<EtcdAddress>(), Err(AddressError::Scheme));
        }
        for text in [
            "etcd://",
            "etcd:///pintle",
            "etcd://db1,",
            "etcd://db1:0",
            "etcd://db1:x",
            "etcd://db1:99999",
            "etcd://root:secret@db1",
            "etcd://a b",
        ] {
            let refused = text.parse::<EtcdAddress>();
            assert!(matches!(refused, Err(AddressError::Member(_))), "{text}");
        }
        for text in ["etcd://db1//a", "etcd://db1/a?b=c", "etcd://db1/ä"] {
            let refused = text.parse::<EtcdAddress>();
            assert!(matches!(refused, Err(AddressError::Prefix(_))), "{text}");
        }
    }
}
