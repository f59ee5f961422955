//! Encryption of Secrets in the store.
//!
//! ```text
//! 0x02 │ root fingerprint (8) │ salt (16) │ nonce (12) │ AES-256-GCM of the plain value │ tag (16)
//!      └──────────────── key ID ──────────┘
//! ```
//!
//! The data key is derived from a root key and the key ID by HKDF-SHA256. A value therefore names
//! all that decrypts it: there is no list of data keys to distribute, back up or lose. The header
//! and the storage key are authenticated, so a value cannot be moved to another Secret.
//!
//! [`ACTIVE_KEY`] holds the key ID for new writes; without it they are not encrypted. Every write
//! compares its revision, so none lands with an old key after a rotation.

use std::sync::Arc;

use aws_lc_rs::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use aws_lc_rs::hmac::{self, HMAC_SHA256};
use bytes::Bytes;
use pintle_datastore::Datastore;
use pintle_store::{Compare, KeyValue, StoreError, WatchEvent};

/// Prefix of the values that are encrypted.
pub const SECRETS: &str = "/registry/secrets/";
/// Storage key of the [`KeyId`] for new writes.
pub const ACTIVE_KEY: &str = "/pintle/encryption/key";

/// The first byte of an encrypted value.
const FORMAT: u8 = pintle_util::formats::ENCRYPTED_OBJECT.version;
const HKDF_SALT: &[u8] = b"pintle secrets v1";

/// Identifies a root key without revealing it.
pub type Fingerprint = [u8; 8];

/// Why a Secret cannot be encrypted or decrypted.
#[derive(Debug, thiserror::Error)]
pub enum EncryptionError {
    /// This server was not given the root key.
    #[error("this server lacks the root key {:016x} for Secrets", u64::from_be_bytes(*.0))]
    MissingRoot(Fingerprint),
    /// The value was truncated, changed or moved.
    #[error("failed to decrypt the stored Secret: it is corrupt")]
    Corrupt,
    /// The cipher failed.
    #[error("failed to encrypt the Secret")]
    Cipher(#[from] aws_lc_rs::error::Unspecified),
    /// [`ACTIVE_KEY`] holds something else.
    #[error("invalid key ID in {ACTIVE_KEY}")]
    ActiveKey,
    /// [`ACTIVE_KEY`] cannot be read.
    #[error(transparent)]
    Store(#[from] StoreError),
}

/// Names a data key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct KeyId {
    /// The root key that it is derived from.
    pub root: Fingerprint,
    /// Random.
    pub salt: [u8; 16],
}

impl KeyId {
    /// A new data key.
    pub fn generate(root: Fingerprint) -> Self {
        let salt = rand::random();
        Self { root, salt }
    }

    /// The key of a stored Secret; `None` if it is not encrypted.
    pub fn of(value: &[u8]) -> Option<Self> {
        Some(Self::split(value.strip_prefix(&[FORMAT])?)?.0)
    }

    /// The stored form.
    pub fn to_vec(self) -> Vec<u8> {
        [&self.root[..], &self.salt].concat()
    }

    fn split(bytes: &[u8]) -> Option<(Self, &[u8])> {
        let (&root, rest) = bytes.split_first_chunk()?;
        let (&salt, rest) = rest.split_first_chunk()?;
        Some((Self { root, salt }, rest))
    }

    fn associated_data(self, storage_key: &[u8]) -> Aad<Vec<u8>> {
        Aad::from([&[FORMAT][..], &self.to_vec(), storage_key].concat())
    }
}

/// The cluster's setting for new writes, as this server last saw it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ActiveKey {
    /// `None` while encryption is off.
    pub id: Option<KeyId>,
    revision: u64,
}

impl ActiveKey {
    /// Reads the setting.
    pub fn read(store: &Datastore) -> Result<Self, EncryptionError> {
        let Some(stored) = store.get(ACTIVE_KEY.as_bytes())? else {
            let (id, revision) = (None, 0);
            return Ok(Self { id, revision });
        };
        match KeyId::split(&stored.value) {
            Some((id, [])) => Ok(Self {
                id: Some(id),
                revision: stored.mod_revision,
            }),
            _ => Err(EncryptionError::ActiveKey),
        }
    }

    /// The condition that it has not changed since.
    pub fn unchanged(&self) -> Compare {
        Compare::mod_revision(ACTIVE_KEY, self.revision)
    }
}

/// A key from which data keys are derived.
#[derive(Debug)]
pub struct RootKey {
    fingerprint: Fingerprint,
    /// The pseudorandom key of RFC 5869.
    extracted: hmac::Key,
}

impl RootKey {
    /// From secret bytes of any length.
    pub fn new(material: &[u8]) -> Self {
        let extracted = hmac::sign(&hmac::Key::new(HMAC_SHA256, HKDF_SALT), material);
        let extracted = hmac::Key::new(HMAC_SHA256, extracted.as_ref());
        let digest = expand(&extracted, b"fingerprint");
        Self {
            fingerprint: std::array::from_fn(|index| digest.as_ref()[index]),
            extracted,
        }
    }

    /// Identifies it.
    pub fn fingerprint(&self) -> Fingerprint {
        self.fingerprint
    }
}

/// The first 32 bytes of HKDF-Expand.
fn expand(extracted: &hmac::Key, info: &[u8]) -> hmac::Tag {
    hmac::sign(extracted, &[info, &[1]].concat())
}

/// The root keys of this server. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub struct Keyring(Arc<[RootKey]>);

impl From<Vec<RootKey>> for Keyring {
    fn from(roots: Vec<RootKey>) -> Self {
        Self(roots.into())
    }
}

impl Keyring {
    /// Of every root key, in the given order.
    pub fn fingerprints(&self) -> impl Iterator<Item = Fingerprint> {
        self.0.iter().map(RootKey::fingerprint)
    }

    fn cipher(&self, id: KeyId) -> Result<LessSafeKey, EncryptionError> {
        let root = self.0.iter().find(|root| root.fingerprint == id.root);
        let root = root.ok_or(EncryptionError::MissingRoot(id.root))?;
        let key = expand(&root.extracted, &id.to_vec());
        Ok(LessSafeKey::new(UnboundKey::new(
            &AES_256_GCM,
            key.as_ref(),
        )?))
    }

    /// The value to store for a Secret: encrypted with the key `id`, or as it is without one.
    pub fn encrypt(
        &self,
        id: Option<KeyId>,
        storage_key: &[u8],
        plain: Bytes,
    ) -> Result<Bytes, EncryptionError> {
        let Some(id) = id else {
            return Ok(plain);
        };
        let nonce: [u8; NONCE_LEN] = rand::random();
        let mut value = [&[FORMAT][..], &id.to_vec(), &nonce, &plain].concat();
        let start = value.len() - plain.len();
        let tag = self.cipher(id)?.seal_in_place_separate_tag(
            Nonce::assume_unique_for_key(nonce),
            id.associated_data(storage_key),
            &mut value[start..],
        )?;
        value.extend_from_slice(tag.as_ref());
        Ok(value.into())
    }

    /// Decrypts a record of the store in place, if it is an encrypted Secret.
    pub fn decrypt(&self, record: &mut KeyValue) -> Result<(), EncryptionError> {
        let encrypted = record.value.strip_prefix(&[FORMAT]);
        let Some(encrypted) = encrypted.filter(|_| record.key.starts_with(SECRETS.as_bytes()))
        else {
            return Ok(());
        };
        let (id, rest) = KeyId::split(encrypted).ok_or(EncryptionError::Corrupt)?;
        let (&nonce, sealed) = rest.split_first_chunk().ok_or(EncryptionError::Corrupt)?;
        let mut value = sealed.to_vec();
        let opened = self.cipher(id)?.open_in_place(
            Nonce::assume_unique_for_key(nonce),
            id.associated_data(&record.key),
            &mut value,
        );
        let length = opened.or(Err(EncryptionError::Corrupt))?.len();
        value.truncate(length);
        record.value = value.into();
        Ok(())
    }

    /// Decrypts both versions in an event.
    pub(crate) fn decrypt_event(&self, event: &mut WatchEvent) -> Result<(), EncryptionError> {
        self.decrypt(&mut event.kv)?;
        event
            .prev
            .iter_mut()
            .try_for_each(|prev| self.decrypt(prev))
    }

    /// For the watch cache, which leaves out unreadable values.
    pub(crate) fn decrypt_or_log(&self, record: &mut KeyValue) {
        if let Err(error) = self.decrypt(record) {
            let key = String::from_utf8_lossy(&record.key);
            tracing::error!(%key, %error, "failed to read a Secret");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const KEY: &str = "/registry/secrets/default/a";

    fn keyring(byte: u8) -> Keyring {
        vec![RootKey::new(&[byte; 32])].into()
    }

    fn decrypt(keyring: &Keyring, key: &str, value: &[u8]) -> Result<Bytes, EncryptionError> {
        let mut record = KeyValue {
            key: key.to_owned().into(),
            value: value.to_vec().into(),
            create_revision: 1,
            mod_revision: 1,
            version: 1,
            lease: 0,
        };
        keyring.decrypt(&mut record).map(|()| record.value)
    }

    #[test]
    fn the_stored_format_decrypts_only_unchanged_and_in_its_place() {
        let samples = pintle_samples::of(pintle_util::formats::ENCRYPTED_OBJECT, "bin");
        let (keys, stored) = (keyring(7), samples.read().swap_remove(0));
        assert_eq!(decrypt(&keys, KEY, &stored).unwrap(), "\x01plain");
        let moved = decrypt(&keys, "/registry/secrets/default/b", &stored);
        assert!(matches!(moved, Err(EncryptionError::Corrupt)));
        let foreign = decrypt(&keyring(8), KEY, &stored);
        assert!(matches!(foreign, Err(EncryptionError::MissingRoot(_))));
        for index in 1..stored.len() {
            assert!(decrypt(&keys, KEY, &stored[..index]).is_err());
            let mut changed = stored.clone();
            changed[index] ^= 1;
            assert!(decrypt(&keys, KEY, &changed).is_err());
        }
    }

    #[test]
    fn values_round_trip_with_fresh_nonces() {
        let keys = keyring(7);
        let id = keys.fingerprints().next().map(KeyId::generate);
        let encrypt = || keys.encrypt(id, KEY.as_bytes(), "\x01a".into()).unwrap();
        assert_ne!(encrypt(), encrypt());
        assert_eq!(KeyId::of(&encrypt()), id);
        assert_eq!(decrypt(&keys, KEY, &encrypt()).unwrap(), "\x01a");
        assert_eq!(decrypt(&keys, KEY, b"\x01a").unwrap(), "\x01a");
        assert_eq!(decrypt(&keys, "/etcd/a", b"\x02a").unwrap(), "\x02a");
    }

    #[test]
    fn samples_of_an_encrypted_secret() {
        let samples = pintle_samples::of(pintle_util::formats::ENCRYPTED_OBJECT, "bin");
        let (keys, plain) = (keyring(7), Bytes::from("\x01plain"));
        let id = keys.fingerprints().next().map(|root| KeyId {
            root,
            salt: [0, 1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 13, 14, 15],
        });
        let written = keys.encrypt(id, KEY.as_bytes(), plain.clone()).unwrap();
        samples.assert_written_as(&written, |it| (it[..25].to_vec(), it.len()));
        for value in samples.read().into_iter().chain([written.to_vec()]) {
            assert_eq!(decrypt(&keys, KEY, &value).unwrap(), plain);
        }
    }
}
