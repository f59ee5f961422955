//! Networks as text, in `instance.json`.

use pintle_control_plane::cidr::ClusterCidr;
use serde::{Deserialize, Deserializer, Serializer, de::Error};

pub(super) fn serialize<S: Serializer>(
    cidr: &ClusterCidr,
    serializer: S,
) -> Result<S::Ok, S::Error> {
    serializer.collect_str(cidr)
}

pub(super) fn deserialize<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<ClusterCidr, D::Error> {
    String::deserialize(deserializer)?
        .parse()
        .map_err(D::Error::custom)
}
