//! Which pods may use an image that was pulled with a pull secret (KEP-2535). Pure.
//!
//! A pod may if it has the same credentials, or the same Secret, whose content may have been
//! rotated. Any other pod has to pull, which proves its access without downloading the image again.

use std::collections::BTreeMap;

use pintle_util::sort::CollectTree as _;
use serde::{Deserialize, Serialize};

use super::digest::Digest;
use super::types::{ImageRecord, RegistryLogin};

/// Grants kept per repository; the oldest are dropped.
pub(super) const MAX_GRANTS: usize = 200;

/// The kubelet's `imagePullCredentialsVerificationPolicy`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Deserialize)]
pub enum VerificationPolicy {
    /// Any pod may use any image on the node.
    NeverVerify,
    /// Any pod may use an image that was not pulled with a pull secret.
    #[default]
    NeverVerifyPreloadedImages,
}

/// The grants for each of an image's repositories. One without an entry is open to all pods.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(super) struct Access(BTreeMap<String, Vec<Digest>>);

/// What identifies a login of a pull secret; nothing for the node's own.
pub(super) fn grants(login: &RegistryLogin) -> Vec<Digest> {
    let Some(uid) = &login.secret_uid else {
        return Vec::new();
    };
    let credentials = format!("login {}:{}", login.username, login.password);
    let secret = (!uid.is_empty()).then(|| format!("secret {uid}"));
    let texts = secret.into_iter().chain([credentials]);
    texts.map(|text| Digest::of(text.as_bytes())).collect()
}

/// What a node shows a server to prove that it has a login of its own.
pub(super) fn node_token(login: &RegistryLogin) -> Digest {
    Digest::of(format!("node login {}:{}", login.username, login.password).as_bytes())
}

/// The grant of a node's token. No token gives the grant of a pull secret, so a node cannot claim one.
pub fn node_grant(token: &str) -> Digest {
    Digest::of(format!("node token {token}").as_bytes())
}

/// The credentials that a pull needed: none for a public image.
#[derive(Debug, Clone, Default)]
pub(super) struct Granted {
    pub(super) secret: Vec<Digest>,
    /// Tokens of the node's own, which serve all its pods but no other node.
    pub(super) node: Vec<Digest>,
}

impl Granted {
    /// The grants of all of them.
    pub(super) fn all(&self) -> Vec<Digest> {
        let node = self.node.iter().map(|it| node_grant(&it.to_string()));
        self.secret.iter().cloned().chain(node).collect()
    }
}

impl RegistryLogin {
    /// What identifies a login of a pull secret without revealing it.
    pub fn grants(&self) -> Vec<Digest> {
        grants(self)
    }
}

fn repositories(record: &ImageRecord) -> impl Iterator<Item = &str> {
    let names = record.repo_digests.iter();
    names.filter_map(|name| Some(name.split_once('@')?.0))
}

impl Access {
    /// Of an image just pulled from `repository`.
    pub(super) fn new(repository: String, granted: &Granted) -> Self {
        let is_private = granted.node.is_empty() && !granted.secret.is_empty();
        let entry = is_private.then(|| (repository, granted.secret.clone()));
        Self(entry.into_iter().collect_tree())
    }

    /// Adds what was known of the same image before `record` was stored.
    pub(super) fn merge(&mut self, record: &ImageRecord, before: &Self, earlier: &ImageRecord) {
        for name in repositories(earlier) {
            let Some(old) = before.0.get(name) else {
                self.0.remove(name);
                continue;
            };
            if let Some(new) = self.0.get_mut(name) {
                let kept = old.iter().filter(|grant| !new.contains(grant)).cloned();
                let kept: Vec<Digest> = kept.collect();
                new.extend(kept);
                new.truncate(MAX_GRANTS);
            } else if !repositories(record).any(|it| it == name) {
                self.0.insert(name.to_owned(), old.clone());
            }
        }
    }

    /// Whether `logins` give access under the name `repository`, or without one under any name.
    pub(super) fn allows(
        &self,
        record: &ImageRecord,
        repository: Option<&str>,
        logins: &[RegistryLogin],
    ) -> bool {
        if self.0.is_empty() {
            return true;
        }
        let held: Vec<Digest> = logins.iter().flat_map(grants).collect();
        repositories(record)
            .filter(|name| repository.is_none_or(|wanted| wanted == *name))
            .map(|name| self.0.get(name))
            .any(|granted| granted.is_none_or(|it| it.iter().any(|grant| held.contains(grant))))
    }
}
