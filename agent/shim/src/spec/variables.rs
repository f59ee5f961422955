//! The JSON of an environment, whose values may be any bytes.
//!
//! A variable is a string if it is UTF-8, which every release reads, and otherwise an array of its bytes.

use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt as _;

use serde::{Deserialize, Deserializer, Serialize, Serializer};

#[derive(Serialize, Deserialize)]
#[serde(untagged)]
enum Variable {
    Text(String),
    Bytes(Vec<u8>),
}

pub(super) fn serialize<S: Serializer>(
    list: &[OsString],
    serializer: S,
) -> Result<S::Ok, S::Error> {
    serializer.collect_seq(list.iter().map(|it| match it.clone().into_string() {
        Ok(text) => Variable::Text(text),
        Err(raw) => Variable::Bytes(raw.into_vec()),
    }))
}

pub(super) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<Vec<OsString>, D::Error> {
    let list = Vec::<Variable>::deserialize(from)?.into_iter();
    let list = list.map(|it| match it {
        Variable::Text(text) => text.into(),
        Variable::Bytes(bytes) => OsString::from_vec(bytes),
    });
    Ok(list.collect())
}
