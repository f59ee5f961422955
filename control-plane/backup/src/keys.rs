//! The key file, and encryption in the [age](https://c2sp.org/age) format.
//!
//! A key is used as age's passphrase. Unlike a public key, that also authenticates a backup: write access to the
//! destination is not enough to forge one.

use std::io::{self, BufWriter, Cursor, Read, Write};
use std::iter::once;
use std::path::Path;

use age::{DecryptError, Decryptor, Encryptor, scrypt};
use aws_lc_rs::hmac;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;

use crate::config::secret_lines;
use crate::error::BackupError;

const KEY_BYTES: usize = 32;
/// A random key needs no stretching. age's default would take a second and 256 MiB.
const WORK_FACTOR: u8 = 10;
/// A header with one scrypt stanza has about 170 bytes.
const MAX_HEADER: u64 = 512;

/// The keys of a key file; at least one. The first encrypts, and all decrypt.
#[derive(Clone)]
pub struct Keys(Vec<String>);

impl Keys {
    /// A new line for a key file.
    pub fn generate() -> String {
        STANDARD.encode(rand::random::<[u8; KEY_BYTES]>())
    }

    /// Reads a key file.
    pub fn load(path: &Path) -> Result<Self, BackupError> {
        let keys = secret_lines(path)?;
        let is_key = |line| STANDARD.decode(line).is_ok_and(|it| it.len() == KEY_BYTES);
        if keys.is_empty() || !keys.iter().all(is_key) {
            let expected = "32 random bytes in base64 on each line, as from `pintle backup keygen`";
            return Err(BackupError::invalid(
                format!("keyFile {}", path.display()),
                expected,
            ));
        }
        Ok(Self(keys))
    }

    /// A secret for the purpose `label` from each key, in hex. It does not reveal the key.
    pub fn derive(&self, label: &str) -> Vec<String> {
        let keys = self
            .0
            .iter()
            .map(|key| hmac::Key::new(hmac::HMAC_SHA256, key.as_bytes()));
        keys.map(|key| hex::encode(hmac::sign(&key, label.as_bytes())))
            .collect()
    }

    /// A public name of the key that encrypts.
    pub fn id(&self) -> String {
        self.derive("pintle backup key ID")[0][..8].to_owned()
    }

    /// Encrypts what `plaintext` writes into `out`.
    pub fn encrypt(
        &self,
        out: impl Write,
        plaintext: impl FnOnce(&mut dyn Write) -> io::Result<()>,
    ) -> io::Result<()> {
        let mut recipient = scrypt::Recipient::new(self.0[0].clone().into());
        recipient.set_work_factor(WORK_FACTOR);
        let encryptor = Encryptor::with_recipients(once(&recipient as &dyn age::Recipient));
        // age turns an error of the header's write into debug text without a kind. The buffer defers that write.
        let out = BufWriter::new(out);
        let mut encrypted = encryptor.map_err(io::Error::other)?.wrap_output(out)?;
        plaintext(&mut encrypted)?;
        encrypted.finish()?.flush()
    }

    /// The plaintext of `input`. A read fails at the first modified chunk, and at a premature end.
    pub fn decrypt<'a>(
        &self,
        location: &str,
        mut input: Box<dyn Read + 'a>,
    ) -> Result<Box<dyn Read + 'a>, BackupError> {
        let mut head = Vec::new();
        let read = input.by_ref().take(MAX_HEADER).read_to_end(&mut head);
        read.map_err(BackupError::io("read", location))?;
        let invalid = |_: DecryptError| BackupError::corrupt(location, "invalid age header");
        for key in &self.0 {
            let mut identity = scrypt::Identity::new(key.clone().into());
            identity.set_max_work_factor(WORK_FACTOR);
            match open(&identity, Box::new(Cursor::new(head.clone()))) {
                Ok(_) => {
                    return open(&identity, Box::new(Cursor::new(head).chain(input)))
                        .map_err(invalid);
                }
                Err(DecryptError::DecryptionFailed | DecryptError::NoMatchingKeys) => {}
                Err(error) => return Err(invalid(error)),
            }
        }
        Err(BackupError::WrongKey(location.to_owned()))
    }
}

fn open<'a>(
    identity: &dyn age::Identity,
    input: Box<dyn Read + 'a>,
) -> Result<Box<dyn Read + 'a>, DecryptError> {
    Ok(Box::new(Decryptor::new(input)?.decrypt(once(identity))?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_destination_that_fills_up_at_any_byte_gives_its_own_error() {
        let keys = Keys(vec![Keys::generate()]);
        let encrypt = |out: &mut dyn Write| keys.encrypt(out, |it| it.write_all(b"state"));
        let mut whole = Vec::new();
        encrypt(&mut whole).unwrap();
        for room in [0, 30, whole.len() - 30, whole.len() - 1] {
            let error = encrypt(&mut std::io::Cursor::new(&mut whole[..room])).unwrap_err();
            assert_eq!(error.kind(), io::ErrorKind::WriteZero, "{room}: {error}");
        }
    }
}
