//! What a server that did not begin its cluster remembers of it: one that joined others, or was
//! made of a snapshot ([`crate::snapshot`]).
//!
//! Owns `control-plane/joined.json` and, at the moment of joining, the whole folder around it:
//! that one appears by a single rename with the cluster's keys and the place in the group, so a
//! crash leaves a server that has joined or a machine that has not, never one that would begin a
//! second cluster with the first one's CA. Read at every start: the group and what the cluster
//! decided for all its servers come from it.

use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};

use pintle_pki::files;
use pintle_proto::node::JoinServerResponse;
use pintle_util::formats::{JOINED, Newer};
use serde::{Deserialize, Serialize};

use crate::cidr::{CidrError, ClusterCidr};
use crate::config::Joins;

/// The control plane's folder below the data directory.
const STATE: &str = "control-plane";
/// Where that is put together.
const UNFINISHED: &str = "control-plane.joining";
const FILE: &str = "joined.json";

/// The cluster of a server that did not begin it, and as whom it is there.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Joined {
    /// HOST:PORT of the server it joined through; `None`: it was made of a snapshot.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub joined_at: Option<String>,
    /// The cluster.
    pub cluster_id: String,
    /// The member of the store's group that this server is.
    pub member_id: u64,
    /// Domain of the cluster's DNS names.
    pub cluster_domain: String,
    /// Addresses of all Services.
    #[serde(with = "text")]
    pub service_cidr: ClusterCidr,
    /// Addresses of all pods.
    #[serde(with = "text")]
    pub pod_cidr: ClusterCidr,
}

/// Why it cannot be used or kept.
#[derive(Debug, thiserror::Error)]
pub enum JoinedError {
    /// A file or folder cannot be read or written.
    #[error("failed to access {path}", path = path.display())]
    Access {
        /// Which.
        path: PathBuf,
        /// The system's reason.
        source: io::Error,
    },
    /// A newer release wrote the file.
    #[error(transparent)]
    Newer(#[from] Newer),
    /// The file holds something else.
    #[error("{path} is corrupt; restore it from a backup, or run `pintle member remove` on another server and `pintle member rejoin` here", path = path.display())]
    Damaged {
        /// The file.
        path: PathBuf,
        /// What the parser said.
        source: serde_json::Error,
    },
    /// The server that was asked answered with something that makes no sense.
    #[error(
        "invalid {what} {value:?} in the join response; the server may run a different version"
    )]
    Answer {
        /// What is wrong.
        what: &'static str,
        /// As it came.
        value: String,
        /// Why.
        source: CidrError,
    },
    /// The server that was asked left something out.
    #[error("the join response lacks {0}; the server may run a different version")]
    Lacks(&'static str),
}

impl Joined {
    /// What the data directory says; `None` for a server that began its cluster, or none yet.
    pub fn load(data_dir: &Path) -> Result<Option<Self>, JoinedError> {
        let path = data_dir.join(STATE).join(FILE);
        let text = match std::fs::read(&path) {
            Ok(text) => text,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(source) => return Err(JoinedError::Access { path, source }),
        };
        JOINED.check_json(&text)?;
        serde_json::from_slice(&text)
            .map(Some)
            .map_err(|source| JoinedError::Damaged { path, source })
    }

    /// Whether the data directory holds a control plane, joined or not. An empty folder is none: a
    /// first start that was ended at once leaves one.
    pub fn is_server(data_dir: &Path) -> bool {
        match std::fs::read_dir(data_dir.join(STATE)) {
            Ok(mut entries) => entries.next().is_some(),
            Err(error) => !matches!(
                error.kind(),
                io::ErrorKind::NotFound | io::ErrorKind::NotADirectory
            ),
        }
    }

    /// The member whose state the data directory holds, read without opening the store.
    pub fn stored_member(data_dir: &Path) -> Result<Option<u64>, JoinedError> {
        #[derive(Deserialize)]
        #[serde(rename_all = "camelCase")]
        struct Identity {
            node_id: u64,
        }
        let path = data_dir.join(STATE).join("identity.json");
        match std::fs::read(&path) {
            Ok(json) => match serde_json::from_slice::<Identity>(&json) {
                Ok(identity) => Ok(Some(identity.node_id)),
                Err(source) => Err(JoinedError::Damaged { path, source }),
            },
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                Ok(Self::load(data_dir)?.map(|joined| joined.member_id))
            }
            Err(source) => Err(JoinedError::Access { path, source }),
        }
    }

    /// The cluster that answered at `joined_at`.
    pub fn of(joined_at: &str, answer: &JoinServerResponse) -> Result<Self, JoinedError> {
        let settings = answer
            .settings
            .as_ref()
            .ok_or(JoinedError::Lacks("the cluster's settings"))?;
        let range = |what, value: &str| -> Result<ClusterCidr, JoinedError> {
            value.parse().map_err(|source| JoinedError::Answer {
                what,
                value: value.to_owned(),
                source,
            })
        };
        if answer.ca_pem.is_empty() || answer.service_account_key_pem.is_empty() {
            return Err(JoinedError::Lacks("the cluster's keys"));
        }
        Ok(Self {
            joined_at: Some(joined_at.to_owned()),
            cluster_id: settings.cluster_id.clone(),
            member_id: answer.member_id,
            cluster_domain: settings.cluster_domain.clone(),
            service_cidr: range("Service CIDR", &settings.service_cidr)?,
            pod_cidr: range("pod CIDR", &settings.pod_cidr)?,
        })
    }

    /// As the store is told of it; `None` where it is not one of others' group.
    pub fn joins(&self) -> Option<Joins> {
        self.joined_at.as_ref().map(|_server| Joins {
            cluster_id: self.cluster_id.clone(),
            member_id: self.member_id,
        })
    }

    /// Writes the file into a folder that is being made.
    pub(crate) fn write_to(&self, folder: &Path) -> Result<(), JoinedError> {
        let path = folder.join(FILE);
        let text = match serde_json::to_vec_pretty(self) {
            Ok(text) => text,
            Err(source) => return Err(JoinedError::Damaged { path, source }),
        };
        files::write_secret(&path, &text).map_err(|source| JoinedError::Access { path, source })
    }

    /// Writes the file and the cluster's keys into a directory that is being built.
    pub(crate) fn write_with_keys(
        &self,
        answer: &JoinServerResponse,
        directory: &Path,
    ) -> Result<(), JoinedError> {
        let keys = directory.join("pki");
        files::create_private_directory(&keys).map_err(access(&keys))?;
        self.write_to(directory)?;
        for (name, contents) in [
            ("ca.pem", &answer.ca_pem),
            ("service-account.key", &answer.service_account_key_pem),
        ] {
            let path = keys.join(name);
            files::write_secret(&path, contents.as_bytes()).map_err(access(&path))?;
        }
        Ok(())
    }

    /// Keeps it with the keys that are in its answer, all of it or nothing.
    pub fn keep(&self, answer: &JoinServerResponse, data_dir: &Path) -> Result<(), JoinedError> {
        let unfinished = data_dir.join(UNFINISHED);
        match std::fs::remove_dir_all(&unfinished) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                return Err(access(&unfinished)(error));
            }
            _ => {}
        }
        files::create_private_directory(&unfinished).map_err(access(&unfinished))?;
        self.write_with_keys(answer, &unfinished)?;
        let state = data_dir.join(STATE);
        std::fs::rename(&unfinished, &state)
            .and_then(|()| File::open(data_dir)?.sync_all())
            .map_err(access(&state))
    }
}

fn access(path: &Path) -> impl FnOnce(io::Error) -> JoinedError + use<> {
    let path = path.to_owned();
    move |source| JoinedError::Access { path, source }
}

/// What is written as text.
pub(crate) mod text {
    use std::fmt::Display;
    use std::str::FromStr;

    use serde::{Deserialize, Deserializer, Serializer, de::Error};

    pub(crate) fn serialize<T: Display, S: Serializer>(
        value: &T,
        serializer: S,
    ) -> Result<S::Ok, S::Error> {
        serializer.collect_str(value)
    }

    pub(crate) fn deserialize<'de, T, D>(deserializer: D) -> Result<T, D::Error>
    where
        T: FromStr<Err: Display>,
        D: Deserializer<'de>,
    {
        String::deserialize(deserializer)?
            .parse()
            .map_err(D::Error::custom)
    }
}

#[cfg(test)]
mod tests {
    use pintle_proto::node::ClusterSettings;

    use super::*;

    fn answer() -> JoinServerResponse {
        JoinServerResponse {
            member_id: 7,
            warnings: Vec::new(),
            ca_pem: "ca".to_owned(),
            service_account_key_pem: "key".to_owned(),
            settings: Some(ClusterSettings {
                cluster_id: "c".to_owned(),
                cluster_domain: "cluster.local".to_owned(),
                service_cidr: "10.96.0.0/16".to_owned(),
                pod_cidr: "10.244.0.0/16".to_owned(),
                ..ClusterSettings::default()
            }),
        }
    }

    #[test]
    fn what_was_joined_comes_back_whole() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(Joined::load(dir.path()).unwrap(), None);
        // Of an earlier attempt that was interrupted.
        std::fs::create_dir_all(dir.path().join(UNFINISHED).join("pki/ca.pem")).unwrap();
        // Of a first start that was ended before it had keys.
        std::fs::create_dir(dir.path().join(STATE)).unwrap();
        assert!(!Joined::is_server(dir.path()));
        let kept = Joined::of("192.0.2.1:6443", &answer()).unwrap();
        kept.keep(&answer(), dir.path()).unwrap();
        assert_eq!(Joined::load(dir.path()).unwrap(), Some(kept.clone()));
        assert_eq!(kept.joins().unwrap().member_id, 7);
        assert!(Joined::is_server(dir.path()));
        assert!(!dir.path().join(UNFINISHED).exists());
        let ca = std::fs::read(dir.path().join("control-plane/pki/ca.pem")).unwrap();
        assert_eq!(ca, b"ca");
    }

    #[test]
    fn an_unreadable_member_is_not_an_absent_one() {
        for name in [FILE, "identity.json"] {
            let dir = tempfile::tempdir().unwrap();
            assert_eq!(Joined::stored_member(dir.path()).unwrap(), None);
            let joined = Joined::of("192.0.2.1:6443", &answer()).unwrap();
            joined.keep(&answer(), dir.path()).unwrap();
            assert_eq!(Joined::stored_member(dir.path()).unwrap(), Some(7));
            std::fs::write(dir.path().join(STATE).join(name), "{}").unwrap();
            let error = Joined::stored_member(dir.path()).unwrap_err();
            assert!(matches!(error, JoinedError::Damaged { .. }), "{error}");
        }
    }

    #[test]
    fn an_answer_that_lacks_something_is_refused() {
        let mut bare = answer();
        bare.settings = None;
        let mut odd = answer();
        odd.settings.as_mut().unwrap().pod_cidr = "all".to_owned();
        let mut keyless = answer();
        keyless.ca_pem.clear();
        for answer in [bare, odd, keyless] {
            Joined::of("s:1", &answer).unwrap_err();
        }
    }

    #[test]
    fn samples_of_joined() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::create_dir(dir.path().join(STATE)).unwrap();
        for joined in pintle_samples::of(JOINED, "json").open(|json| {
            std::fs::write(dir.path().join(STATE).join(FILE), json).unwrap();
            Joined::load(dir.path())
        }) {
            assert_eq!(joined.unwrap().joins().unwrap().member_id, 2);
        }
    }
}
