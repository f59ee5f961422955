//! Verifies the files of `pintle upgrade`, by the same rule as the install script. Executes none of them.

use std::fs::{self, File};
use std::io::Read;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail, ensure};
use minisign_verify::{PublicKey, Signature};

use crate::staged::build;

const MAX_TEXT_BYTES: u64 = 1 << 20;

#[derive(Debug)]
pub(super) struct Binary {
    /// Absolute.
    pub(super) path: String,
    pub(super) arch: &'static str,
    pub(super) sha256: String,
    pub(super) bytes: u64,
}

pub(super) fn verify(files: &[PathBuf], sums: &[String], key: Option<&str>) -> Result<Vec<Binary>> {
    ensure!(
        sums.is_empty() || sums.len() == files.len(),
        "invalid --sha256: expected one for each file"
    );
    let mut binaries: Vec<Binary> = Vec::new();
    for (index, file) in files.iter().enumerate() {
        let binary = verify_one(file, sums.get(index), key);
        let binary = binary.with_context(|| file.display().to_string())?;
        let is_first = binaries.iter().all(|it| it.arch != binary.arch);
        ensure!(is_first, "more than one file is for {}", binary.arch);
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
    ensure!(
        sha256.eq_ignore_ascii_case(&expected),
        "invalid checksum {sha256}: expected {expected}; the file is damaged or was modified"
    );
    let path = fs::canonicalize(file)?;
    Ok(Binary {
        path: path
            .to_str()
            .context("invalid path: expected UTF-8")?
            .to_owned(),
        arch,
        sha256,
        bytes,
    })
}

fn read(path: &Path, limit: u64) -> Result<Vec<u8>> {
    ensure!(path.metadata()?.is_file(), "expected a regular file");
    let mut content = Vec::new();
    File::open(path)?.take(limit).read_to_end(&mut content)?;
    Ok(content)
}

fn text(content: &[u8]) -> String {
    let text = String::from_utf8_lossy(content);
    text.trim_start_matches('\u{feff}').trim().to_owned()
}

/// From an `Elf64_Ehdr`; see elf(5).
fn architecture(header: &[u8], file_bytes: u64) -> Result<&'static str> {
    ensure!(
        header.len() == 64 && header.starts_with(b"\x7fELF\x02\x01"),
        "invalid file: expected the binary pintle-VERSION-linux-ARCH, not an archive or a package; packages are installed later, before --finalize"
    );
    let field = |at: usize, length: usize| {
        let bytes = header[at..at + length].iter();
        bytes.rfold(0, |value, byte| (value << 8) | u64::from(*byte))
    };
    // Linkers write the section headers last.
    let end = field(40, 8).saturating_add(field(58, 2) * field(60, 2));
    ensure!(end <= file_bytes, "truncated: {file_bytes} of {end} bytes");
    match field(18, 2) {
        62 => Ok("x86_64"),
        183 => Ok("aarch64"),
        other => bail!("invalid ELF machine {other}: expected x86-64 or arm64"),
    }
}

fn listed_sum(file: &Path, key: Option<&str>) -> Result<String> {
    let sums = read(&file.with_file_name("SHA256SUMS"), MAX_TEXT_BYTES).context(
        "failed to read SHA256SUMS beside it; put the release's there, or pass --sha256",
    )?;
    if let Some(key) = key {
        let key =
            read(Path::new(key), MAX_TEXT_BYTES).map_or_else(|_| key.to_owned(), |it| text(&it));
        let key = PublicKey::from_base64(key.lines().last().unwrap_or_default())
            .context("invalid --key: expected a minisign public key or its file")?;
        read(&file.with_file_name("SHA256SUMS.minisig"), MAX_TEXT_BYTES)
            .and_then(|it| Ok(key.verify(&sums, &Signature::decode(&text(&it))?, false)?))
            .context("failed to verify SHA256SUMS.minisig")?;
    }
    let sums = text(&sums);
    let mut entries = sums.lines().filter_map(|line| line.split_once(' '));
    let entry = entries.find(|(_, name)| {
        let name = name.trim_start_matches([' ', '*']).trim_start_matches("./");
        file.file_name() == Some(name.as_ref())
    });
    Ok(entry
        .context("SHA256SUMS has no entry of this name")?
        .0
        .to_owned())
}
