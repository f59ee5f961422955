//! Networks as text, in the config file and in `instance.json`.

use pintle_control_plane::cidr::{self, ClusterCidr, IpNet};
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

pub(super) mod list {
    use super::{Deserialize, Deserializer, Error, IpNet, cidr};

    pub(in super::super) fn deserialize<'de, D: Deserializer<'de>>(
        deserializer: D,
    ) -> Result<Vec<IpNet>, D::Error> {
        let texts = Vec::<String>::deserialize(deserializer)?;
        let mut cidrs = Vec::new();
        for text in texts {
            cidrs.extend(cidr::parse_pool(&text).map_err(D::Error::custom)?);
        }
        Ok(cidrs)
    }
}
