//! The setting `storeQuota`.

use pintle_kube_types::quantity::Quantity;

const MIN_SETTING: u64 = 16 << 20;

/// A `storeQuota` that is malformed, or too small for a cluster's own objects.
#[derive(Debug, thiserror::Error)]
#[error("invalid size `{0}`: expected at least 16Mi, such as 4Gi")]
pub struct InvalidQuota(String);

/// Replaces both limits that a server derives from its machine.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct QuotaSetting(pub(crate) u64);

impl std::str::FromStr for QuotaSetting {
    type Err = InvalidQuota;

    fn from_str(text: &str) -> Result<Self, InvalidQuota> {
        let bytes = Quantity::parse(text).ok().map(|it| it.value());
        let bytes = bytes.and_then(|it| u64::try_from(it).ok());
        let valid = bytes.filter(|it| *it >= MIN_SETTING);
        valid.map(Self).ok_or_else(|| InvalidQuota(text.to_owned()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_setting_is_a_size_of_at_least_16_mib() {
        assert_eq!("4Gi".parse().ok(), Some(QuotaSetting(4 << 30)));
        for text in ["", "lots", "-1Gi", "0", "15Mi"] {
            assert!(text.parse::<QuotaSetting>().is_err(), "{text}");
        }
    }
}
