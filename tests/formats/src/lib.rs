//! Assertions on the samples of stored formats: the files `FORMAT/vVERSION-RELEASE.EXTENSION` in this directory.
//!
//! The test of a format is in the crate that owns it. Every method panics on failure.
#![expect(clippy::missing_panics_doc, reason = "these are assertions")]

mod fields;
#[cfg(test)]
mod tests;

use std::error::Error;
use std::fmt::Debug;
use std::fs;
use std::io::Write as _;
use std::path::{Path, PathBuf};

use pintle_util::formats::Format;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

/// Names a release. A test then creates that release's sample if it is missing and no earlier one matches.
const WRITE: &str = "PINTLE_WRITE_SAMPLES";
const ADVICE: &str = "Never edit a released sample. If the previous release would misread or drop anything, raise the \
    version in proto/util/src/formats.rs. Then run this test with PINTLE_WRITE_SAMPLES set to the next release, such as \
    1.2.0. See \"Stored formats\" in CONTRIBUTING.md.";

/// The samples of one kind of file or value.
#[derive(Debug)]
pub struct Samples {
    format: Format,
    directory: PathBuf,
    extension: &'static str,
    omitted: &'static [&'static str],
    write_as: Option<String>,
}

/// The samples of `format` whose names end in `extension` right after the release.
pub fn of(format: Format, extension: &'static str) -> Samples {
    Samples {
        format,
        directory: Path::new(env!("CARGO_MANIFEST_DIR")).join(format.name),
        extension,
        omitted: &[],
        write_as: std::env::var(WRITE).ok(),
    }
}

/// The version and the three numbers of the release in a sample's name, and its extension.
fn parse_name(name: &str) -> Option<([u32; 4], &str)> {
    let (version, rest) = name.strip_prefix('v')?.split_once('-')?;
    let mut parts = rest.splitn(4, '.');
    let mut number = || parts.next()?.parse::<u32>().ok();
    let numbers = [version.parse().ok()?, number()?, number()?, number()?];
    Some((numbers, parts.next()?))
}

fn read(path: &Path) -> Vec<u8> {
    fs::read(path).expect("a readable sample")
}

fn value(json: &[u8]) -> Value {
    serde_json::from_slice(json).expect("JSON")
}

impl Samples {
    /// Names the fields, or whole structs, that the current sample may lack.
    #[must_use]
    pub fn omitting(self, omitted: &'static [&'static str]) -> Self {
        Self { omitted, ..self }
    }

    /// With their versions, oldest first.
    fn list(&self) -> Vec<(u32, PathBuf)> {
        let mut all = Vec::new();
        for entry in fs::read_dir(&self.directory).into_iter().flatten() {
            let path = entry.expect("a directory entry").path();
            let name = path.file_name().and_then(|it| parse_name(it.to_str()?));
            if let Some((numbers, _)) = name.filter(|it| it.1 == self.extension) {
                all.push((numbers, path.clone()));
            }
        }
        all.sort();
        all.into_iter().map(|(at, path)| (at[0], path)).collect()
    }

    /// The newest sample of the current version.
    fn current(&self) -> Option<PathBuf> {
        let (version, path) = self.list().pop()?;
        (version == u32::from(self.format.version)).then_some(path)
    }

    /// The files, oldest first. There is at least one.
    pub fn paths(&self) -> Vec<PathBuf> {
        let (all, name) = (self.list(), self.format.name);
        assert!(!all.is_empty(), "{name} has no sample. {ADVICE}");
        all.into_iter().map(|(_, path)| path).collect()
    }

    /// The contents of [`Self::paths`].
    pub fn read(&self) -> Vec<Vec<u8>> {
        self.paths().iter().map(|path| read(path)).collect()
    }

    /// Asserts that `written`, which this build wrote, is the current sample.
    #[track_caller]
    pub fn assert_written(&self, written: &[u8]) {
        self.assert_written_as(written, |bytes| bytes.escape_ascii().to_string());
    }

    /// The same for JSON, whatever its spacing and order of keys.
    #[track_caller]
    pub fn assert_written_json(&self, written: &[u8]) {
        self.assert_written_as(written, value);
    }

    /// The same for a format with random parts, which `view` leaves out.
    #[track_caller]
    pub fn assert_written_as<T>(&self, written: &[u8], view: impl Fn(&[u8]) -> T)
    where
        T: PartialEq + Debug,
    {
        let Format { name, version, .. } = self.format;
        let (ours, sample) = (Some(view(written)), || Some(view(&read(&self.current()?))));
        if let Some(release) = self.write_as.as_ref().filter(|_| ours != sample()) {
            let file = format!("v{version}-{release}.{}", self.extension);
            assert!(parse_name(&file).is_some(), "invalid {WRITE}: {release}");
            fs::create_dir_all(&self.directory).expect("a writable directory");
            let file = fs::File::create_new(self.directory.join(file));
            let created = file.and_then(|mut it| it.write_all(written));
            created.expect("a sample that does not exist yet");
        }
        assert_eq!(
            ours,
            sample(),
            "this build (left) does not write the sample of {name} version {version} (right). {ADVICE}"
        );
    }

    /// Decodes every sample as JSON. Asserts that the newest is encoded as it is, and that it has every field of `T`.
    #[track_caller]
    pub fn decode<T: Serialize + DeserializeOwned>(&self) -> Vec<T> {
        self.round_trip(|json| serde_json::from_slice::<T>(json))
    }

    /// Like [`Self::decode`] with the product's reader, which must also refuse a later version.
    #[track_caller]
    pub fn open<T, E>(&self, reader: impl Fn(&[u8]) -> Result<T, E>) -> Vec<T>
    where
        T: Serialize + DeserializeOwned,
        E: Debug + Into<Box<dyn Error>>,
    {
        self.assert_later_is_refused(&reader);
        self.round_trip(reader)
    }

    /// Asserts that `reader` refuses JSON whose marker has the next version, and says so.
    #[track_caller]
    pub fn assert_later_is_refused<T, E>(&self, reader: impl Fn(&[u8]) -> Result<T, E>)
    where
        E: Into<Box<dyn Error>>,
    {
        let (name, later) = (self.format.name, self.format.version + 1);
        let field = self.format.marker.split('`').nth(1).expect("a field");
        let Err(error) = reader(json!({ field: later }).to_string().as_bytes()) else {
            panic!("version {later} of {name} was not refused");
        };
        let error: Box<dyn Error> = error.into();
        let message = pintle_util::error::chain(&*error);
        let expected = format!("unsupported {name} format version {later}");
        assert!(message.contains(&expected), "{message}");
    }

    #[track_caller]
    fn round_trip<T, E: Debug>(&self, reader: impl Fn(&[u8]) -> Result<T, E>) -> Vec<T>
    where
        T: Serialize + DeserializeOwned,
    {
        let open = |path: &PathBuf| match reader(&read(path)) {
            Ok(it) => it,
            Err(error) => panic!("failed to open {}: {error:?}", path.display()),
        };
        let all: Vec<T> = self.paths().iter().map(open).collect();
        let written = serde_json::to_vec(&all.last()).expect("JSON");
        self.assert_written_json(&written);
        let mut missing = fields::missing::<T>(value(&written));
        missing.retain(|(of, field)| !self.omitted.contains(of) && !self.omitted.contains(field));
        assert!(
            missing.is_empty(),
            "the sample of {} lacks the fields {missing:?}: add one that has them. {ADVICE}",
            self.format.name
        );
        all
    }
}
