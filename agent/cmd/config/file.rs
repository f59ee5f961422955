//! The config file: its fields, how it is read, and which of them an agent may have.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};
use std::path::{Path, PathBuf};
use std::time::Duration;

use pintle_agent::config::{PodPlugins, RuntimeHandlers, SysctlAllowlist};
use pintle_agent::image::{Registry, VerificationPolicy};
use pintle_agent::node::taints::NodeTaints;
use pintle_control_plane::cidr::IpNet;
use pintle_control_plane::config::{ClusterSpec, Scoring, load_balancer};
use pintle_control_plane::{ClusterCidr, EtcdAddress, EtcdListen, Forwarding};
use pintle_datapath::links::{HostFirewall, InterfacePattern, Masquerade, XdpMode};
use serde::Deserialize;

use super::source::Source;
use super::{
    ConfigError, absolute, audit, backup, cidr_text, dns, has_changed_role, host_name, resources,
    typo,
};
use crate::duration;
use crate::flags::Instance;

/// The config file; every field may be left out. Unknown fields are refused.
#[derive(Debug, Default, PartialEq, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub(crate) struct ConfigFile {
    pub(super) kubeconfig: Option<PathBuf>,
    pub(super) kubeconfig_mode: Option<String>,
    pub(super) kubeconfig_group: Option<String>,
    pub(super) bind: Option<IpAddr>,
    pub(super) api_address: Option<IpAddr>,
    pub(super) advertise: Option<IpAddr>,
    pub(super) tls_sans: Option<Vec<String>>,
    pub(super) node_certificate_life: Option<String>,
    pub(super) secrets_key_file: Option<PathBuf>,
    #[serde(rename = "authenticationConfigFile")]
    pub(super) authentication: Option<PathBuf>,
    pub(super) port: Option<u16>,
    pub(super) node_name: Option<String>,
    pub(super) node_ip: Option<IpAddr>,
    pub(super) node_external_ip: Option<Ipv4Addr>,
    pub(super) kubelet_port: Option<u16>,
    pub(super) proxy_health_port: Option<u16>,
    #[serde(default)]
    pub(super) exclude_interfaces: Vec<InterfacePattern>,
    #[serde(default)]
    pub(super) close_interfaces: Vec<InterfacePattern>,
    #[serde(default)]
    pub(super) host_firewall: Option<HostFirewall>,
    #[serde(default)]
    pub(super) masquerade: Masquerade,
    #[serde(default)]
    pub(super) xdp: XdpMode,
    #[serde(default)]
    pub(super) node_labels: BTreeMap<String, String>,
    #[serde(default)]
    pub(super) node_taints: NodeTaints,
    #[serde(default, deserialize_with = "parsed")]
    pub(super) pod_cidr: Option<ClusterCidr>,
    #[serde(default, deserialize_with = "parsed")]
    pub(super) service_cidr: Option<ClusterCidr>,
    #[serde(default, deserialize_with = "cidr_text::list::deserialize")]
    pub(super) load_balancer_ranges: Vec<IpNet>,
    #[serde(default)]
    pub(super) load_balancer_pools: Vec<load_balancer::Pool>,
    #[serde(default)]
    pub(super) load_balancer_classes: Vec<String>,
    pub(super) load_balancer_node_addresses: Option<bool>,
    #[serde(default, deserialize_with = "parsed")]
    pub(super) forwarding: Option<Forwarding>,
    pub(super) strict_network_policy: Option<bool>,
    #[serde(rename = "denyServiceExternalIPs")]
    pub(super) deny_external_ips: Option<bool>,
    #[serde(default, deserialize_with = "parsed")]
    pub(super) store_quota: Option<pintle_control_plane::QuotaSetting>,
    pub(super) cluster_domain: Option<String>,
    pub(super) etcd_listen: Option<EtcdListen>,
    #[serde(default, deserialize_with = "parsed")]
    pub(super) datastore: Option<EtcdAddress>,
    pub(super) datastore_ca: Option<PathBuf>,
    pub(super) datastore_cert: Option<PathBuf>,
    pub(super) datastore_key: Option<PathBuf>,
    pub(super) raft_port: Option<u16>,
    pub(super) raft_advertise: Option<IpAddr>,
    pub(super) max_pods: Option<u32>,
    pub(super) pod_pids_limit: Option<u64>,
    #[serde(default)]
    pub(super) allowed_unsafe_sysctls: SysctlAllowlist,
    pub(super) seccomp_default: Option<bool>,
    #[serde(default)]
    pub(super) eviction_hard: BTreeMap<String, String>,
    #[serde(default)]
    pub(super) eviction_soft: BTreeMap<String, String>,
    #[serde(default)]
    pub(super) eviction_soft_grace_period: BTreeMap<String, String>,
    #[serde(default)]
    pub(super) eviction_minimum_reclaim: BTreeMap<String, String>,
    #[serde(default)]
    pub(super) eviction_max_pod_grace_period: u32,
    #[serde(default, deserialize_with = "duration_text")]
    pub(super) eviction_pressure_transition_period: Option<Duration>,
    #[serde(default)]
    pub(super) kube_reserved: BTreeMap<String, String>,
    #[serde(default)]
    pub(super) system_reserved: BTreeMap<String, String>,
    #[serde(default)]
    pub(super) memory_swap: resources::MemorySwap,
    #[serde(rename = "userspaceOOMKill")]
    pub(super) userspace_oom_kill: Option<bool>,
    #[serde(default, deserialize_with = "duration_text")]
    pub(super) shutdown_grace_period: Option<Duration>,
    #[serde(default, deserialize_with = "duration_text")]
    pub(super) shutdown_grace_period_critical_pods: Option<Duration>,
    #[serde(default)]
    pub(super) shutdown_grace_period_by_pod_priority: Vec<resources::ShutdownGroup>,
    pub(super) cgroup_parent: Option<PathBuf>,
    pub(super) kubelet_dir: Option<PathBuf>,
    pub(super) cdi_spec_dirs: Option<Vec<PathBuf>>,
    pub(super) container_log_dir: Option<PathBuf>,
    pub(super) static_pod_path: Option<PathBuf>,
    pub(super) addon_path: Option<PathBuf>,
    pub(super) data_path_memory: Option<String>,
    #[serde(default, deserialize_with = "duration_text")]
    pub(super) node_monitor_grace_period: Option<Duration>,
    #[serde(default, deserialize_with = "duration_text")]
    pub(super) node_startup_grace_period: Option<Duration>,
    pub(super) node_eviction_rate: Option<f64>,
    pub(super) secondary_node_eviction_rate: Option<f64>,
    pub(super) unhealthy_zone_threshold: Option<f64>,
    pub(super) large_cluster_size_threshold: Option<usize>,
    pub(super) terminated_pod_gc_threshold: Option<usize>,
    #[serde(default, deserialize_with = "parsed")]
    pub(super) scheduler_scoring_strategy: Option<Scoring>,
    pub(super) default_not_ready_toleration_seconds: Option<i64>,
    pub(super) default_unreachable_toleration_seconds: Option<i64>,
    pub(super) anonymous_auth: Option<bool>,
    pub(super) pod_security: Option<pintle_control_plane::config::pod_security::PodSecurity>,
    pub(super) traffic_failover: Option<bool>,
    pub(super) image_sharing: Option<bool>,
    pub(super) traefik: Option<bool>,
    pub(super) traefik_image: Option<String>,
    pub(super) local_path_class: Option<bool>,
    pub(super) default_kubelet_port: Option<i64>,
    pub(super) fencing: Option<bool>,
    pub(super) watchdog_device: Option<PathBuf>,
    pub(super) wire_guard: Option<bool>,
    pub(super) audit: Option<audit::Audit>,
    pub(super) backup: Option<backup::Backup>,
    pub(super) pod_network: Option<PodNetwork>,
    pub(super) cni_conf_dir: Option<PathBuf>,
    pub(super) cni_chain: Option<PathBuf>,
    #[serde(default)]
    pub(super) runtime_handlers: RuntimeHandlers,
    #[serde(default)]
    pub(super) cni_bin_dirs: Vec<PathBuf>,
    #[serde(default)]
    pub(super) registries: BTreeMap<String, Registry>,
    #[serde(default)]
    pub(super) image_pull_credentials_verification_policy: VerificationPolicy,
    pub(super) image_cache_size: Option<String>,
    #[serde(rename = "imageGCHighThresholdPercent")]
    pub(super) image_gc_high_threshold: Option<i64>,
    #[serde(rename = "imageGCLowThresholdPercent")]
    pub(super) image_gc_low_threshold: Option<i64>,
    #[serde(default, rename = "imageMinimumGCAge")]
    #[serde(deserialize_with = "duration_text")]
    pub(super) image_minimum_gc_age: Option<Duration>,
    #[serde(default, rename = "imageMaximumGCAge")]
    #[serde(deserialize_with = "duration_text")]
    pub(super) image_maximum_gc_age: Option<Duration>,
    #[serde(default)]
    pub(super) dns: dns::Dns,
    #[serde(skip)]
    pub(super) source: Option<Source>,
    /// The last start's [`other_file`](super::Settings::other_file).
    #[serde(skip)]
    pub(super) last_other_file: Option<PathBuf>,
}

/// Who connects pods.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) enum PodNetwork {
    /// Pintle.
    Pintle,
    /// The plugins of a CNI network.
    Cni,
}

impl ConfigFile {
    /// The settings that all servers share.
    pub(super) fn cluster(&self) -> ClusterSpec {
        ClusterSpec {
            api_address: self.api_address,
            load_balancer_ranges: self.load_balancer_ranges.clone(),
            load_balancer_pools: self.load_balancer_pools.clone(),
            load_balancer_classes: self.load_balancer_classes.clone(),
            load_balancer_node_addresses: self.load_balancer_node_addresses,
            dns: self.dns.rules(),
            scoring: self.scheduler_scoring_strategy,
            grace: self.node_monitor_grace_period,
            startup_grace: self.node_startup_grace_period,
            eviction_rate: self.node_eviction_rate,
            secondary_eviction_rate: self.secondary_node_eviction_rate,
            unhealthy_zone_threshold: self.unhealthy_zone_threshold,
            large_zone: self.large_cluster_size_threshold,
            terminated_pods: self.terminated_pod_gc_threshold,
            not_ready_seconds: self.default_not_ready_toleration_seconds,
            unreachable_seconds: self.default_unreachable_toleration_seconds,
            anonymous_auth: self.anonymous_auth,
            pod_security: self.pod_security.clone(),
            traffic_failover: self.traffic_failover,
            image_sharing: self.image_sharing,
            traefik: self.traefik,
            traefik_image: self.traefik_image.clone(),
            local_path_class: self.local_path_class,
            default_kubelet_port: self.default_kubelet_port,
            fencing: self.fencing,
            wireguard: self.wire_guard,
            strict_network_policy: self.strict_network_policy,
            deny_external_ips: self.deny_external_ips,
        }
    }

    /// The plugins that connect pods, if Pintle does not.
    pub(super) fn pod_plugins(&self) -> Result<Option<PodPlugins>, ConfigError> {
        if self.pod_network != Some(PodNetwork::Cni) {
            return if self.cni_conf_dir.is_some() {
                Err(ConfigError::Field {
                    field: "podNetwork",
                    reason: "cniConfDir requires `podNetwork: cni`".to_owned(),
                })
            } else {
                Ok(None)
            };
        }
        if self.host_firewall == Some(HostFirewall::Enforce) {
            return Err(ConfigError::Field {
                field: "hostFirewall",
                reason: "`enforce` is not supported with `podNetwork: cni`".to_owned(),
            });
        }
        let networks = self.cni_conf_dir.as_deref().unwrap_or(Path::new(NETWORKS));
        Ok(Some(PodPlugins {
            networks: absolute("config", networks)?,
        }))
    }

    pub(super) fn cni_chain(&self) -> Result<Option<PathBuf>, ConfigError> {
        let Some(path) = &self.cni_chain else {
            return Ok(None);
        };
        let reason = if self.pod_network == Some(PodNetwork::Cni) {
            "with `podNetwork: cni`, add the plugins to that network's own list"
        } else if path.is_relative() || path.extension().is_none_or(|it| it != "conflist") {
            "expected the absolute path of a .conflist file, such as /etc/cni/net.d/10-pintle.conflist"
        } else {
            return Ok(Some(path.clone()));
        };
        Err(ConfigError::Field {
            field: "cniChain",
            reason: reason.to_owned(),
        })
    }

    pub(super) fn cni_bin_dirs(&self) -> Result<Vec<PathBuf>, ConfigError> {
        let folders = match self.cni_bin_dirs.as_slice() {
            [] => &PLUGINS.map(PathBuf::from),
            folders => folders,
        };
        folders.iter().map(|it| absolute("config", it)).collect()
    }
}

/// Where CNI networks are, unless the config file says otherwise.
const NETWORKS: &str = "/etc/cni/net.d";
/// Where their plugins are: those of Debian's package in the second one.
pub(super) const PLUGINS: [&str; 2] = ["/opt/cni/bin", "/usr/lib/cni"];

impl ConfigFile {
    /// Like [`Self::of_agent`], but a demoted server may keep the settings that a promotion would need again.
    pub(crate) fn of_worker(instance: &Instance, path: Option<&Path>) -> Result<Self, ConfigError> {
        match Self::of_agent(path) {
            Err(ConfigError::ServerOnly { path, .. }) if has_changed_role(&instance.data_dir) => {
                read_file(&path)
            }
            result => result,
        }
    }

    /// The file `pintle agent` was given, if any.
    pub(crate) fn of_agent(path: Option<&Path>) -> Result<Self, ConfigError> {
        let Some(path) = path else {
            return Ok(Self::default());
        };
        let file = read_file(path)?;
        for (field, is_given) in [
            ("kubeconfig", file.kubeconfig.is_some()),
            ("kubeconfigMode", file.kubeconfig_mode.is_some()),
            ("kubeconfigGroup", file.kubeconfig_group.is_some()),
            ("bind", file.bind.is_some()),
            ("apiAddress", file.api_address.is_some()),
            ("advertise", file.advertise.is_some()),
            ("tlsSans", file.tls_sans.iter().any(|it| !it.is_empty())),
            ("nodeCertificateLife", file.node_certificate_life.is_some()),
            ("addonPath", file.addon_path.is_some()),
            ("secretsKeyFile", file.secrets_key_file.is_some()),
            ("port", file.port.is_some()),
            ("podCidr", file.pod_cidr.is_some()),
            ("serviceCidr", file.service_cidr.is_some()),
            ("loadBalancerRanges", !file.load_balancer_ranges.is_empty()),
            ("loadBalancerPools", !file.load_balancer_pools.is_empty()),
            (
                "loadBalancerClasses",
                !file.load_balancer_classes.is_empty(),
            ),
            (
                "loadBalancerNodeAddresses",
                file.load_balancer_node_addresses.is_some(),
            ),
            ("forwarding", file.forwarding.is_some()),
            ("strictNetworkPolicy", file.strict_network_policy.is_some()),
            ("podSecurity", file.pod_security.is_some()),
            ("anonymousAuth", file.anonymous_auth.is_some()),
            ("trafficFailover", file.traffic_failover.is_some()),
            ("imageSharing", file.image_sharing.is_some()),
            ("traefik", file.traefik.is_some()),
            ("traefikImage", file.traefik_image.is_some()),
            ("localPathClass", file.local_path_class.is_some()),
            ("defaultKubeletPort", file.default_kubelet_port.is_some()),
            ("fencing", file.fencing.is_some()),
            ("wireGuard", file.wire_guard.is_some()),
            ("a rule in dns", !file.dns.rules().is_empty()),
            ("denyServiceExternalIPs", file.deny_external_ips.is_some()),
            ("storeQuota", file.store_quota.is_some()),
            ("authenticationConfigFile", file.authentication.is_some()),
            ("audit", file.audit.is_some()),
            ("backup", file.backup.is_some()),
            ("clusterDomain", file.cluster_domain.is_some()),
            ("etcdListen", file.etcd_listen.is_some()),
            ("datastore", file.datastore.is_some()),
            ("datastoreCa", file.datastore_ca.is_some()),
            ("datastoreCert", file.datastore_cert.is_some()),
            ("datastoreKey", file.datastore_key.is_some()),
            ("raftPort", file.raft_port.is_some()),
            ("raftAdvertise", file.raft_advertise.is_some()),
            (
                "nodeMonitorGracePeriod",
                file.node_monitor_grace_period.is_some(),
            ),
            (
                "nodeStartupGracePeriod",
                file.node_startup_grace_period.is_some(),
            ),
            ("nodeEvictionRate", file.node_eviction_rate.is_some()),
            (
                "secondaryNodeEvictionRate",
                file.secondary_node_eviction_rate.is_some(),
            ),
            (
                "unhealthyZoneThreshold",
                file.unhealthy_zone_threshold.is_some(),
            ),
            (
                "largeClusterSizeThreshold",
                file.large_cluster_size_threshold.is_some(),
            ),
            (
                "terminatedPodGcThreshold",
                file.terminated_pod_gc_threshold.is_some(),
            ),
            (
                "schedulerScoringStrategy",
                file.scheduler_scoring_strategy.is_some(),
            ),
            (
                "defaultNotReadyTolerationSeconds",
                file.default_not_ready_toleration_seconds.is_some(),
            ),
            (
                "defaultUnreachableTolerationSeconds",
                file.default_unreachable_toleration_seconds.is_some(),
            ),
        ] {
            if is_given {
                let path = path.to_owned();
                return Err(ConfigError::ServerOnly { path, field });
            }
        }
        Ok(file)
    }

    /// Name of the node: the flag's, the file's, or the machine's.
    pub(crate) fn node_name(&self, flag: Option<&str>) -> Result<String, ConfigError> {
        match flag.or(self.node_name.as_deref()) {
            Some(name) => Ok(name.to_owned()),
            None => host_name(),
        }
    }

    /// The name somebody asked for.
    pub(crate) fn given_node_name<'a>(&'a self, flag: Option<&'a str>) -> Option<&'a str> {
        flag.or(self.node_name.as_deref())
    }
}

pub(super) fn has_settings(text: &str) -> bool {
    let is_blank = |line: &str| matches!(line, "" | "---") || line.starts_with('#');
    // YAML also ends a line at a lone CR.
    let lines = text.trim_start_matches('\u{feff}').split(['\n', '\r']);
    !lines.map(str::trim).all(is_blank)
}

pub(super) fn read_text(path: &Path) -> Result<String, ConfigError> {
    let bytes = std::fs::read(path).map_err(|source| ConfigError::Read {
        path: path.to_path_buf(),
        source,
    })?;
    pintle_util::text::decode(&bytes).ok_or_else(|| ConfigError::Parse {
        path: path.to_path_buf(),
        reason: "invalid encoding: expected UTF-8, or UTF-16 with a byte order mark".to_owned(),
    })
}

pub(super) fn read_file(path: &Path) -> Result<ConfigFile, ConfigError> {
    let text = read_text(path)?;
    let mut file = parse(path, &text)?;
    file.source = Some(Source::new(path, text));
    Ok(file)
}

pub(super) fn parse(path: &Path, text: &str) -> Result<ConfigFile, ConfigError> {
    if !has_settings(text) {
        return Ok(ConfigFile::default());
    }
    pintle_yaml::from_str(text).map_err(|error| ConfigError::Parse {
        path: path.to_path_buf(),
        reason: error.with_excerpt(Some(typo::unknown_field)),
    })
}

/// What has a text form of its own.
fn parsed<'de, T, D>(deserializer: D) -> Result<Option<T>, D::Error>
where
    T: std::str::FromStr<Err: std::fmt::Display>,
    D: serde::Deserializer<'de>,
{
    String::deserialize(deserializer)?
        .parse()
        .map(Some)
        .map_err(serde::de::Error::custom)
}

/// Durations as Kubernetes' settings have them: `40s`, `1m30s`, `500ms`.
pub(super) fn duration_text<'de, D: serde::Deserializer<'de>>(
    deserializer: D,
) -> Result<Option<Duration>, D::Error> {
    let text = String::deserialize(deserializer)?;
    duration::parse(&text)
        .map(Some)
        .map_err(serde::de::Error::custom)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(text: &str) -> Result<ConfigFile, String> {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, text).unwrap();
        read_file(file.path()).map_err(|error| error.to_string())
    }

    #[test]
    fn a_scalar_is_read_as_its_settings_type_after_any_comments() {
        let comments = "  # a comment\n".repeat(40);
        let file = read(&format!(
            "nodeLabels:\n{comments}  <<: {{a: 1.10, b: c}}\n  b: no\n\
            kubeconfigMode: 0640\nfencing: yes\nmaxPods: 0x10\nnodeEvictionRate: 1\nport: ~\n"
        ))
        .unwrap();
        assert_eq!(
            format!("{:?}", file.node_labels),
            r#"{"a": "1.10", "b": "no"}"#
        );
        assert_eq!(file.kubeconfig_mode.as_deref(), Some("0640"));
        assert_eq!(
            (file.fencing, file.max_pods, file.port),
            (Some(true), Some(16), None)
        );
        assert_eq!(file.node_eviction_rate, Some(1.0));
    }

    #[test]
    fn a_repeated_key_or_an_ambiguous_number_is_refused_with_its_line() {
        for (text, position) in [
            ("port: 1\nport: 2", "line 2 column 1"),
            ("port: 1\nmaxPods: 010", "line 2 column 10"),
            ("port: 1\npodCidr: 10.0.0.0/33", "line 2 column 10"),
        ] {
            let error = read(text).unwrap_err();
            assert!(error.contains(position), "{error}");
            assert!(error.contains("| port: 1"), "{error}");
        }
    }
}
