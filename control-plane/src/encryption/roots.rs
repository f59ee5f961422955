//! A server's root keys: one derived from the CA's private key, and those of `secretsKeyFile`.
//!
//! The CA's key already reaches every server and snapshot, so the default adds nothing to lose.
//! The key file is the operator's, and Pintle copies it nowhere.

use std::path::Path;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use pintle_api::storage::encryption::{Fingerprint, Keyring, RootKey};
use pintle_pki::Pki;

use super::SecretsError;

const KEY_BYTES: usize = 32;

#[derive(Clone, Debug)]
pub(super) struct Roots {
    pub(super) keyring: Keyring,
    /// The root of the next data key: the first of the key file, if there is one.
    pub(super) preferred: Fingerprint,
    pub(super) of_ca: Fingerprint,
}

impl Roots {
    pub(super) fn load(pki: &Pki, key_file: Option<&Path>) -> Result<Self, SecretsError> {
        let of_ca = RootKey::new(pki.ca_key()?.secret_der());
        let mut keys = key_file.map(read_key_file).transpose()?.unwrap_or_default();
        let preferred = keys.first().unwrap_or(&of_ca).fingerprint();
        let fingerprint = of_ca.fingerprint();
        keys.push(of_ca);
        Ok(Self {
            keyring: keys.into(),
            preferred,
            of_ca: fingerprint,
        })
    }
}

/// Reads at least one key. Blank lines and lines that begin with `#` are skipped.
pub(super) fn read_key_file(path: &Path) -> Result<Vec<RootKey>, SecretsError> {
    let text = pintle_util::text::read(path).map_err(|source| SecretsError::ReadKeyFile {
        path: path.to_owned(),
        source,
    })?;
    let invalid = |line| SecretsError::InvalidKeyFile {
        path: path.to_owned(),
        line,
    };
    let mut keys = Vec::new();
    for (number, line) in (1..).zip(text.lines().map(str::trim)) {
        if line.is_empty() || line.starts_with('#') {
            continue;
        }
        let key = STANDARD.decode(line).ok();
        let key = key.filter(|key| key.len() == KEY_BYTES);
        keys.push(RootKey::new(&key.ok_or_else(|| invalid(number))?));
    }
    if keys.is_empty() {
        return Err(invalid(1));
    }
    Ok(keys)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_file_gives_the_same_key_in_every_encoding() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let text = format!("{}\r\n", STANDARD.encode([1; KEY_BYTES]));
        let marked = format!("\u{feff}{text}");
        let utf_16: Vec<u8> = marked.encode_utf16().flat_map(u16::to_le_bytes).collect();
        for bytes in [text.as_bytes(), marked.as_bytes(), &utf_16] {
            std::fs::write(&file, bytes).unwrap();
            let keys = read_key_file(file.path()).unwrap();
            assert_eq!(
                keys[0].fingerprint(),
                RootKey::new(&[1; KEY_BYTES]).fingerprint()
            );
        }
    }

    #[test]
    fn a_key_file_holds_only_whole_keys() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("keys");
        let read = |text: &str| {
            std::fs::write(&path, text).unwrap();
            read_key_file(&path).map_err(|error| error.to_string())
        };
        let key = STANDARD.encode([1; KEY_BYTES]);
        let keys = read(&format!("# new\n {key}\r\n\n{key}")).unwrap();
        assert_eq!(keys.len(), 2);
        for (text, line) in [
            ("", 1),
            ("#\nc2hvcnQ=", 2),
            (format!("{key}\n{key}!").as_str(), 2),
        ] {
            let error = read(text).unwrap_err();
            assert!(error.contains(&format!("line {line}: expected")), "{error}");
            assert!(!error.contains(&key), "{error}");
        }
    }
}
