//! The usage of claims, under the kubelet's metric names.

use pintle_volumes::plugin::{ClaimStats, Stats};
use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct Labels {
    namespace: String,
    persistentvolumeclaim: String,
}

/// Adds a sample for every value that a volume's plugin knows.
pub(super) fn register(claims: &ClaimStats, registry: &mut Registry) {
    let registry = registry.sub_registry_with_prefix("kubelet_volume_stats");
    let mut add = |name: &str, help: &str, value: fn(&Stats) -> Option<u64>| {
        let family = Family::<Labels, Gauge>::default();
        for ((namespace, claim), stats) in claims {
            if let Some(value) = value(stats) {
                let labels = Labels {
                    namespace: namespace.clone(),
                    persistentvolumeclaim: claim.clone(),
                };
                let value = i64::try_from(value).unwrap_or(i64::MAX);
                family.get_or_create(&labels).set(value);
            }
        }
        registry.register(name, help, family);
    };
    add("capacity_bytes", "Size of the volume", |s| s.capacity_bytes);
    add("used_bytes", "Bytes in use", |s| s.used_bytes);
    add("available_bytes", "Bytes available", |s| s.available_bytes);
    add("inodes", "Maximum number of inodes", |s| s.inodes);
    add("inodes_used", "Inodes in use", |s| s.inodes_used);
    add("inodes_free", "Free inodes", |s| s.inodes_free);
    add(
        "health_status_abnormal",
        "1 if the driver reports the volume as unhealthy",
        |s| s.abnormal.map(u64::from),
    );
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_known_values_are_samples() {
        let stats = Stats {
            used_bytes: Some(7),
            abnormal: Some(true),
            ..Stats::default()
        };
        let claims = ClaimStats::from([(("shop".to_owned(), "db".to_owned()), stats)]);
        let (mut registry, mut page) = (Registry::default(), String::new());
        register(&claims, &mut registry);
        prometheus_client::encoding::text::encode(&mut page, &registry).unwrap();
        let samples: Vec<_> = page.lines().filter(|line| !line.starts_with('#')).collect();
        let labels = r#"{namespace="shop",persistentvolumeclaim="db"}"#;
        let expected = [
            format!("kubelet_volume_stats_used_bytes{labels} 7"),
            format!("kubelet_volume_stats_health_status_abnormal{labels} 1"),
        ];
        assert_eq!(samples, expected);
    }
}
