//! Verifies the files of `pintle upgrade`, by the same rule as the install script. Executes none of them.

use std::fs::{self, File};
use std::io::Read;
use std::path::{Path, PathBuf};

use minisign_verify::{PublicKey, Signature};

use crate::error::{Error, HostError, Result, ensure};
use crate::staged::build;

const MAX_TEXT_BYTES: u64 = 1 << 20;

/// A verified file.
#[derive(Debug)]
pub struct Binary {
    /// Absolute.
    pub(crate) path: String,
    pub(crate) arch: &'static str,
    pub(crate) sha256: String,
    pub(crate) bytes: u64,
}

/// Checks each file against its entry of `sums`, or else against SHA256SUMS, which `key` must have signed.
pub fn verify(files: &[PathBuf], sums: &[String], key: Option<&str>) -> Result<Vec<Binary>> {
    ensure(
        sums.is_empty() || sums.len() == files.len(),
        Error::ChecksumCount,
    )?;
    let mut binaries: Vec<Binary> = Vec::new();
    for (index, file) in files.iter().enumerate() {
        let binary = verify_one(file, sums.get(index), key);
        let binary = binary.map_err(|it| it.at(&file.to_string_lossy()))?;
        let is_first = binaries.iter().all(|it| it.arch != binary.arch);
        ensure(is_first, Error::SameArchitecture(binary.arch))?;
        binaries.push(binary);
    }
    Ok(binaries)
}

fn verify_one(file: &Path, given: Option<&String>, key: Option<&str>) -> Result<Binary> {
    let header = read(file, 64)?;
    let bytes = file.metadata()?.len();
    let arch = architecture(&header, bytes)?;
    let expected = given.cloned().map_or_else(|| listed_sum(file, key), Ok)?;
    let sha256 = build::sha256(file)?;
    if !sha256.eq_ignore_ascii_case(&expected) {
        return Err(Error::Checksum(sha256, expected));
    }
    let path = fs::canonicalize(file)?;
    Ok(Binary {
        path: path.to_str().ok_or(Error::PathEncoding)?.to_owned(),
        arch,
        sha256,
        bytes,
    })
}

fn read(path: &Path, limit: u64) -> Result<Vec<u8>> {
    ensure(path.metadata()?.is_file(), Error::NotRegular)?;
    let mut content = Vec::new();
    File::open(path)?.take(limit).read_to_end(&mut content)?;
    Ok(content)
}

fn text(content: &[u8]) -> std::io::Result<String> {
    Ok(pintle_util::text::decode(content)?.trim().to_owned())
}

/// From an `Elf64_Ehdr`; see elf(5).
fn architecture(header: &[u8], file_bytes: u64) -> Result<&'static str> {
    let is_elf = header.len() == 64 && header.starts_with(b"\x7fELF\x02\x01");
    ensure(is_elf, Error::NotElf)?;
    let field = |at: usize, length: usize| {
        let bytes = header[at..at + length].iter();
        bytes.rfold(0, |value, byte| (value << 8) | u64::from(*byte))
    };
    // Linkers write the section headers last.
    let end = field(40, 8).saturating_add(field(58, 2) * field(60, 2));
    ensure(end <= file_bytes, Error::Truncated(file_bytes, end))?;
    match field(18, 2) {
        62 => Ok("x86_64"),
        183 => Ok("aarch64"),
        other => Err(Error::ElfMachine(other)),
    }
}

fn listed_sum(file: &Path, key: Option<&str>) -> Result<String> {
    let path = file.with_file_name("SHA256SUMS");
    let sums = read(&path, MAX_TEXT_BYTES).map_err(|it| Error::NoChecksums(it.into()))?;
    if let Some(key) = key {
        let key = match read(Path::new(key), MAX_TEXT_BYTES) {
            Ok(content) => text(&content).map_err(Error::file("read", Path::new(key)))?,
            Err(_) => key.to_owned(),
        };
        let key =
            PublicKey::from_base64(key.lines().last().unwrap_or_default()).map_err(Error::Key)?;
        read(&file.with_file_name("SHA256SUMS.minisig"), MAX_TEXT_BYTES)
            .map_err(HostError::from)
            .and_then(|it| Ok(key.verify(&sums, &Signature::decode(&text(&it)?)?, false)?))
            .map_err(Error::Signature)?;
    }
    // The signature is of the bytes as they were saved, so they are decoded only now.
    let sums = text(&sums).map_err(Error::file("read", &path))?;
    let mut entries = sums.lines().filter_map(|line| line.split_once(' '));
    let entry = entries.find(|(_, name)| {
        let name = name.trim_start_matches([' ', '*']).trim_start_matches("./");
        file.file_name() == Some(name.as_ref())
    });
    Ok(entry.ok_or(Error::NotListed)?.0.to_owned())
}
