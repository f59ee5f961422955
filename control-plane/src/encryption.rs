//! Which key encrypts Secrets: root keys, rotation and the rewriting of stored Secrets.
//!
//! Watches the active key ([`pintle_api::storage::encryption`] has the format); the leader rewrites
//! every Secret that is stored under another one. Each rewrite is a compare-and-swap and both forms
//! stay readable, so a rewrite can be interrupted anywhere, and the next leader finishes it.
//!
//! A new cluster encrypts from its first write. One upgraded from 0.1.0 begins with the first
//! rotation, which [`servers`] refuses until every server can decrypt.

mod roots;
mod servers;

use std::path::PathBuf;

use bytes::Bytes;
use futures_util::future::try_join_all;
use pintle_api::storage::encryption::{
    ACTIVE_KEY, ActiveKey, EncryptionError, Fingerprint, KeyId, Keyring, SECRETS,
};
use pintle_datastore::Datastore;
use pintle_pki::{Pki, PkiError};
use pintle_proto::admin::{Check, SecretsAction, SecretsResponse};
use pintle_store::{
    Compare, KeyValue, Op, RangeRequest, StoreError, Txn, WatchError, WatchRequest,
};
use tokio_util::sync::CancellationToken;

use crate::config::ControlPlaneConfig;
use crate::health::check;
use roots::Roots;
pub(crate) use servers::all_servers;

/// Secrets that are read, and rewritten, at a time.
pub const PAGE: usize = 32;
/// Created at a cluster's first start and never deleted.
const DEFAULT_NAMESPACE: &str = "/registry/namespaces/default";

/// Why Secrets cannot be read, or their key not be changed.
#[derive(Debug, thiserror::Error)]
pub enum SecretsError {
    /// The key file cannot be read.
    #[error("failed to read secretsKeyFile {}", path.display())]
    ReadKeyFile {
        /// The file.
        path: PathBuf,
        /// The cause.
        source: std::io::Error,
    },
    /// The key file holds something else.
    #[error(
        "invalid secretsKeyFile {}, line {line}: expected 32 bytes in base64, as from `head -c 32 /dev/urandom | base64`",
        path.display()
    )]
    InvalidKeyFile {
        /// The file.
        path: PathBuf,
        /// From 1.
        line: usize,
    },
    /// This server cannot decrypt the cluster's Secrets.
    #[error(
        "Secrets are encrypted with the root key {0}, which this server lacks; set secretsKeyFile to the cluster's key file or, if it uses none, restore the original control-plane/pki/ca.pem"
    )]
    MissingRoot(String),
    /// Other servers could not decrypt with the new key.
    #[error("not every server could decrypt with the new key, so nothing was changed: {}", .0.join("; "))]
    ServersNotReady(Vec<String>),
    /// The active key or a server's keys changed meanwhile.
    #[error("a server started or the key changed meanwhile, so nothing was changed; try again")]
    Conflict,
    /// The CA's key cannot be read.
    #[error(transparent)]
    Pki(#[from] PkiError),
    /// A value cannot be encrypted.
    #[error(transparent)]
    Encryption(#[from] EncryptionError),
    /// The store failed.
    #[error("failed to access the stored Secrets")]
    Store(#[from] StoreError),
    /// The watch ended.
    #[error("failed to watch the encryption key")]
    Watch(#[from] WatchError),
}

impl ControlPlaneConfig {
    /// Refuses an unusable `secretsKeyFile`, before anything is changed.
    pub fn check_secrets_key_file(&self) -> Result<(), SecretsError> {
        let path = self.secrets_key_file.as_deref();
        path.map_or(Ok(()), |path| roots::read_key_file(path).map(drop))
    }
}

/// This server's part in the encryption of Secrets.
#[derive(Clone, Debug)]
pub(crate) struct Encryption {
    store: Datastore,
    roots: Roots,
}

impl Encryption {
    /// Publishes which root keys the server `server` has, and refuses to start it if it lacks one in
    /// use: it would tell its clients and nodes that those Secrets do not exist.
    pub(crate) async fn open(
        config: &ControlPlaneConfig,
        pki: &Pki,
        store: Datastore,
        server: &str,
    ) -> Result<Self, SecretsError> {
        let roots = Roots::load(pki, config.secrets_key_file.as_deref())?;
        // First: a rotation either sees this record, or has committed before the checks below.
        if let Err(error) = servers::register(&store, server, &roots.keyring).await {
            // A server must start on a full disk.
            tracing::warn!(%error, "failed to publish this server's keys; restart it before `pintle secrets rotate`");
        }
        let encryption = Self { store, roots };
        encryption.enable_if_new().await?;
        encryption.check_root(ActiveKey::read(&encryption.store)?.id)?;
        let mut pages = Pages::default();
        while let Some(page) = pages.next(&encryption.store).await? {
            for secret in page {
                encryption.check_root(KeyId::of(&secret.value))?;
            }
        }
        Ok(encryption)
    }

    pub(crate) fn keyring(&self) -> Keyring {
        self.roots.keyring.clone()
    }

    fn check_root(&self, id: Option<KeyId>) -> Result<(), SecretsError> {
        match id {
            Some(id) if !self.roots.keyring.fingerprints().any(|own| own == id.root) => {
                Err(SecretsError::MissingRoot(hex::encode(id.root)))
            }
            _ => Ok(()),
        }
    }

    async fn enable_if_new(&self) -> Result<(), StoreError> {
        if self.store.get(DEFAULT_NAMESPACE.as_bytes())?.is_some() {
            return Ok(());
        }
        let txn = Txn {
            compares: vec![
                Compare::absent(DEFAULT_NAMESPACE),
                Compare::absent(ACTIVE_KEY),
            ],
            success: vec![self.new_key()],
            failure: Vec::new(),
        };
        self.store.txn(txn).await.map(drop)
    }

    fn new_key(&self) -> Op {
        Op::put(ACTIVE_KEY, KeyId::generate(self.roots.preferred).to_vec())
    }

    /// Does what `pintle secrets` asks for, and reports how the Secrets are stored afterwards.
    pub(crate) async fn act(&self, action: SecretsAction) -> Result<SecretsResponse, SecretsError> {
        self.store.linearizable().await?;
        let (mut compares, change) = match action {
            SecretsAction::Status => return self.report().await,
            SecretsAction::Rotate => {
                let ready = servers::ready_for(&self.store, self.roots.preferred).await?;
                (ready, self.new_key())
            }
            SecretsAction::Decrypt => (Vec::new(), Op::delete(ACTIVE_KEY)),
        };
        compares.push(ActiveKey::read(&self.store)?.unchanged());
        let txn = Txn {
            compares,
            success: vec![change],
            failure: Vec::new(),
        };
        if !self.store.txn(txn).await?.succeeded {
            return Err(SecretsError::Conflict);
        }
        tracing::info!(?action, "changed the encryption key of Secrets");
        // The leader does the same, but its errors would not reach the operator.
        self.rewrite_all().await?;
        self.report().await
    }

    /// The leader's work: keeps the stored Secrets in step with the active key until `stop`.
    pub(crate) async fn run(self, stop: CancellationToken) -> Result<(), SecretsError> {
        stop.run_until_cancelled(self.follow())
            .await
            .unwrap_or(Ok(()))
    }

    async fn follow(&self) -> Result<(), SecretsError> {
        let mut changes = self.store.watch(WatchRequest {
            start: ACTIVE_KEY.into(),
            from_revision: Some(self.store.revision() + 1),
            ..WatchRequest::default()
        })?;
        loop {
            self.rewrite_all().await?;
            changes.next().await.ok_or(WatchError::Closed)??;
        }
    }

    /// Returns once every readable Secret is stored under the active key.
    async fn rewrite_all(&self) -> Result<(), SecretsError> {
        loop {
            let active = ActiveKey::read(&self.store)?;
            let (mut pages, mut is_done) = (Pages::default(), true);
            while let Some(page) = pages.next(&self.store).await? {
                let stale = page
                    .into_iter()
                    .filter(|secret| KeyId::of(&secret.value) != active.id);
                let rewrites = stale.map(|secret| self.rewrite(active, secret));
                let began = tokio::time::Instant::now();
                is_done &= !try_join_all(rewrites).await?.contains(&false);
                let rest = pintle_progress::rest_after(began.elapsed());
                if !rest.is_zero() {
                    tokio::time::sleep(rest).await;
                }
            }
            if is_done {
                return Ok(());
            }
        }
    }

    /// False if the Secret or the active key changed meanwhile.
    async fn rewrite(&self, active: ActiveKey, mut secret: KeyValue) -> Result<bool, SecretsError> {
        let keyring = &self.roots.keyring;
        if let Err(error) = keyring.decrypt(&mut secret) {
            let key = String::from_utf8_lossy(&secret.key);
            tracing::error!(%key, %error, "failed to rewrite a Secret; it is left as it is");
            return Ok(true);
        }
        let txn = Txn {
            compares: vec![
                active.unchanged(),
                Compare::mod_revision(secret.key.clone(), secret.mod_revision),
            ],
            success: vec![Op::Put {
                value: keyring.encrypt(active.id, &secret.key, secret.value)?,
                key: secret.key,
                lease: secret.lease,
            }],
            failure: Vec::new(),
        };
        Ok(self.store.txn(txn).await?.succeeded)
    }

    async fn report(&self) -> Result<SecretsResponse, SecretsError> {
        let active = ActiveKey::read(&self.store)?.id;
        let mut report = SecretsResponse::default();
        if let Some(id) = active {
            report.key = name(id);
            self.source(id.root).clone_into(&mut report.root_source);
            report.root_fingerprint = hex::encode(id.root);
        }
        let mut pages = Pages::default();
        while let Some(page) = pages.next(&self.store).await? {
            for id in page.iter().map(|secret| KeyId::of(&secret.value)) {
                report.total += 1;
                report.plain += u64::from(id.is_none());
                report.pending += u64::from(id != active);
            }
        }
        Ok(report)
    }

    fn source(&self, root: Fingerprint) -> &'static str {
        if root == self.roots.of_ca {
            "cluster-ca"
        } else {
            "key-file"
        }
    }

    /// The line of `pintle status`.
    pub(crate) fn status(&self) -> Check {
        let active = ActiveKey::read(&self.store).map(|active| active.id);
        let detail = match &active {
            Ok(None) => "not encrypted; `pintle secrets rotate` encrypts them".to_owned(),
            Ok(Some(id)) => {
                let source = self.source(id.root);
                let note = if id.root == self.roots.preferred {
                    ""
                } else {
                    "; `pintle secrets rotate` switches to the first key of secretsKeyFile"
                };
                format!("encrypted with key {} from {source}{note}", name(*id))
            }
            Err(error) => error.to_string(),
        };
        let hint = "see the server's log";
        check("control plane", "secrets", active.is_ok(), detail, hint)
    }
}

/// A data key's name for operators.
fn name(id: KeyId) -> String {
    hex::encode(&id.salt[..4])
}

/// The stored Secrets, a page at a time.
#[derive(Default)]
struct Pages {
    last: Option<Bytes>,
}

impl Pages {
    async fn next(&mut self, store: &Datastore) -> Result<Option<Vec<KeyValue>>, StoreError> {
        let mut request = RangeRequest {
            limit: PAGE,
            ..RangeRequest::prefix(SECRETS)
        };
        if let Some(last) = &self.last {
            request.start = [&last[..], &[0]].concat().into();
        }
        let page = store.range(&request).await?.kvs;
        let Some(last) = page.last() else {
            return Ok(None);
        };
        self.last = Some(last.key.clone());
        Ok(Some(page))
    }
}
