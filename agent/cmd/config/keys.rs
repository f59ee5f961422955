//! Which keys a config file has, and which keys each of its parts takes.
//!
//! The parts are read from one flat map. serde's `flatten` could do that in one pass, but it would neither refuse an
//! unknown key nor say where an error is, and it would read `nodeName: 123` as a number.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::LazyLock;

use pintle_agent::config::NodeSettings;
use pintle_control_plane::config::ClusterSpec;
use serde::de::{self, DeserializeOwned, Visitor};
use serde::{Deserialize, Deserializer};
use serde_json::Value;

use super::images::ImagesFile;
use super::machine::MachineFile;
use super::resources::ResourcesFile;
use super::server::ServerFile;

/// The keys that only a server takes.
pub(super) static OF_SERVERS: LazyLock<Vec<&str>> =
    LazyLock::new(|| [of::<ServerFile>(), of::<ClusterSpec>()].concat());

/// Every key at the top of the file.
pub(super) static ALL: LazyLock<Vec<&str>> = LazyLock::new(|| {
    let parts = [
        of::<MachineFile>(),
        of::<NodeSettings>(),
        of::<ResourcesFile>(),
        of::<ImagesFile>(),
        &OF_SERVERS,
    ];
    parts.concat()
});

/// The keys of a file, with their values as read without a type.
pub(super) type Given = BTreeMap<Key, Value>;

/// One of [`ALL`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Key(pub(super) &'static str);

impl<'de> Deserialize<'de> for Key {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_identifier(KeyVisitor)
    }
}

struct KeyVisitor;

impl Visitor<'_> for KeyVisitor {
    type Value = Key;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("the name of a setting")
    }

    fn visit_str<E: de::Error>(self, name: &str) -> Result<Key, E> {
        let known = ALL.iter().copied().find(|key| *key == name);
        known.map(Key).ok_or_else(|| E::unknown_field(name, &ALL))
    }
}

/// The keys of a struct, which its derived `Deserialize` names to the deserializer.
fn of<T: DeserializeOwned>() -> &'static [&'static str] {
    let mut keys: &[&str] = &[];
    drop(T::deserialize(KeyRecorder(&mut keys)));
    keys
}

struct KeyRecorder<'a>(&'a mut &'static [&'static str]);

impl<'de> Deserializer<'de> for KeyRecorder<'_> {
    type Error = de::value::Error;

    fn deserialize_any<V: Visitor<'de>>(self, _: V) -> Result<V::Value, Self::Error> {
        Err(de::Error::custom("there are no values"))
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        keys: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Self::Error> {
        *self.0 = keys;
        self.deserialize_any(visitor)
    }

    serde::forward_to_deserialize_any! {
        bool i8 i16 i32 i64 u8 u16 u32 u64 f32 f64 char str string bytes byte_buf option unit
        unit_struct newtype_struct seq tuple tuple_struct map enum identifier ignored_any
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_key_belongs_to_one_part() {
        assert!(ALL.contains(&"maxPods") && !OF_SERVERS.contains(&"maxPods"));
        assert!(OF_SERVERS.contains(&"raftPort") && OF_SERVERS.contains(&"wireGuard"));
        for (index, key) in ALL.iter().enumerate() {
            assert!(!ALL[..index].contains(key), "two parts read {key}");
        }
    }
}
