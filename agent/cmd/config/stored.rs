//! A machine's identity: the name, role and addresses of its last start, read from `instance.json`.
//!
//! They rank between the config file and the defaults.

use std::net::IpAddr;

use pintle_control_plane::ClusterCidr;
use pintle_control_plane::joined::Joined;

use super::flags::Up;
use super::{ConfigError, ConfigFile, InstanceRecord, Role};
use crate::flags::{Instance, RUN_DIR};

/// The settings of the last start as a node of the present cluster, if there was one.
#[derive(Debug, Default)]
pub(crate) struct Stored(pub(crate) Option<InstanceRecord>);

impl Stored {
    pub(crate) fn load(instance: &Instance) -> Result<Self, ConfigError> {
        // An interrupted `pintle reset` leaves only the settings.
        let data_dir = &instance.data_dir;
        if !Joined::is_server(data_dir) && !data_dir.join("agent/pods").exists() {
            return Ok(Self(None));
        }
        let last = InstanceRecord::load(instance).map_err(|error| match error {
            ConfigError::Parse { path, reason } => ConfigError::Field {
                field: "--data-dir",
                reason: format!(
                    "{} is corrupt ({reason}); delete that file, and start with this machine's name, addresses and CIDRs",
                    path.display()
                ),
            },
            other => other,
        })?;
        Ok(Self(last.filter(|last| last.role != Role::Cri)))
    }

    /// The last start, if it was a server's.
    pub(crate) fn server(&self) -> Option<&InstanceRecord> {
        self.0.as_ref().filter(|last| last.role == Role::Server)
    }

    /// Adds to an agent's `file` what it leaves out.
    pub(crate) fn fill_agent(&self, file: &mut ConfigFile, reconfigure: bool) {
        let Some(last) = &self.0 else { return };
        file.last_other_file.clone_from(&last.other_file);
        // An agent's name is in its membership; a former server has none yet.
        if last.role == Role::Server {
            file.machine
                .node_name
                .get_or_insert_with(|| last.node_name.clone());
        }
        if !reconfigure {
            file.machine.node_ip = file.machine.node_ip.or(last.node_ip);
            file.machine.node_external_ip = file.machine.node_external_ip.or(last.node_external_ip);
        }
    }

    /// Adds to a server's `file` what it leaves out, and refuses another name.
    pub(super) fn fill_server(
        &self,
        file: &mut ConfigFile,
        up: &Up,
        has_joined: bool,
    ) -> Result<(), ConfigError> {
        let Some(last) = &self.0 else { return Ok(()) };
        file.last_other_file.clone_from(&last.other_file);
        let name = &last.node_name;
        if let Some(given) = file.given_node_name(up.node_name.as_deref())
            && given != name
            && !up.reconfigure
        {
            return Err(ConfigError::Field {
                field: "nodeName (--node-name)",
                reason: format!(
                    "this machine is the node {name:?}, to which its pods and volumes are bound; omit the setting. To become the new node {given:?} without them, run `kubectl drain {name}`, start once with --reconfigure and this machine's addresses, then run `kubectl delete node {name}`"
                ),
            });
        }
        file.machine.node_name.get_or_insert_with(|| name.clone());
        // The default path belongs to the default instance.
        if super::has_changed_role(&last.data_dir) && last.run_dir.as_os_str() != RUN_DIR {
            file.server
                .kubeconfig
                .get_or_insert_with(|| last.data_dir.join("admin.kubeconfig"));
        }
        if !has_joined {
            if !up.reconfigure {
                check_fixed(last, file, up)?;
            }
            file.server.pod_cidr.get_or_insert(last.pod_cidr);
            file.server.service_cidr.get_or_insert(last.service_cidr);
            file.server
                .cluster_domain
                .get_or_insert_with(|| last.cluster_domain.clone());
        }
        if up.reconfigure {
            return Ok(());
        }
        // A machine that moves gives its new address once: every stored use of the old one follows.
        let moves = [
            (Some(last.bind), up.bind.or(file.server.bind)),
            (last.node_ip, up.node_ip.or(file.machine.node_ip)),
        ];
        let follow = |stored: Option<IpAddr>| {
            let is_specific = |it: &IpAddr| !it.is_unspecified() && !it.is_loopback();
            let moved = moves.iter().find_map(|(from, to)| {
                let from = from.filter(|from| is_specific(from) && Some(*from) == stored)?;
                to.filter(|to| is_specific(to) && *to != from)
            });
            moved.or(stored)
        };
        file.server.bind = file.server.bind.or(follow(Some(last.bind)));
        file.machine.node_ip = file.machine.node_ip.or(follow(last.node_ip));
        file.machine.node_external_ip = file.machine.node_external_ip.or(last.node_external_ip);
        file.server.advertise = file.server.advertise.or(follow(last.advertise));
        file.server.raft_advertise = file.server.raft_advertise.or(follow(last.raft_advertise));
        file.server.port.get_or_insert(last.port);
        file.server.raft_port = file.server.raft_port.or(last.raft_port);
        if up.tls_sans.is_empty() {
            file.server
                .tls_sans
                .get_or_insert_with(|| last.tls_sans.clone());
        }
        Ok(())
    }
}

/// Refuses another value of a setting that is fixed at bootstrap. An IPv6 CIDR may be added.
fn check_fixed(last: &InstanceRecord, file: &ConfigFile, up: &Up) -> Result<(), ConfigError> {
    let changed = |stored: ClusterCidr, given: Option<ClusterCidr>| {
        let given = given.filter(|it| *it != stored && ClusterCidr::from(it.v4) != stored);
        given.map(|_| stored.to_string())
    };
    let domain = up
        .cluster_domain
        .as_ref()
        .or(file.server.cluster_domain.as_ref());
    let domain = domain.filter(|it| **it != last.cluster_domain);
    for (field, stored, remedy) in [
        (
            "podCidr (--pod-cidr)",
            changed(last.pod_cidr, up.pod_cidr.or(file.server.pod_cidr)),
            "",
        ),
        (
            "serviceCidr (--service-cidr)",
            changed(
                last.service_cidr,
                up.service_cidr.or(file.server.service_cidr),
            ),
            ", and create a ServiceCIDR for more ClusterIPs",
        ),
        (
            "clusterDomain (--cluster-domain)",
            domain.map(|_| last.cluster_domain.clone()),
            "",
        ),
    ] {
        if let Some(stored) = stored {
            let reason = format!(
                "the cluster was bootstrapped with {stored}, on which its pods, Services and other nodes depend; omit the setting{remedy}. To change it anyway, start once with --reconfigure and this machine's addresses, then recreate those"
            );
            return Err(ConfigError::Field { field, reason });
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::tests::resolve_with;

    const FIRST: &str = "--node-name one --bind 192.0.2.1 --node-ip 192.0.2.1 --node-external-ip 198.51.100.7 --advertise 192.0.2.9 \
        --port 7443 --raft-port 7380 --tls-san api.test --pod-cidr 10.1.0.0/16";

    fn start(flags: &str, stored: &Stored) -> Result<InstanceRecord, ConfigError> {
        Ok(resolve_with(&flags.split_whitespace().collect::<Vec<_>>(), stored)?.record)
    }

    fn first() -> InstanceRecord {
        start(FIRST, &Stored::default()).unwrap()
    }

    #[test]
    fn a_restart_equals_a_start_with_the_stored_flags() {
        let stored = Stored(Some(first()));
        for (flags, full) in [
            ("", FIRST.to_owned()),
            ("--bind 192.0.2.2", FIRST.replace("192.0.2.1", "192.0.2.2")),
            ("--bind 0.0.0.0", FIRST.replacen("192.0.2.1", "0.0.0.0", 1)),
            ("--tls-san new.test", FIRST.replace("api.", "new.")),
            (
                "--reconfigure",
                "--node-name one --pod-cidr 10.1.0.0/16".to_owned(),
            ),
            (
                "--reconfigure --node-name two",
                "--node-name two --pod-cidr 10.1.0.0/16".to_owned(),
            ),
        ] {
            let [found, wanted] = [start(flags, &stored), start(&full, &Stored::default())]
                .map(|it| serde_json::to_value(it.unwrap()).unwrap());
            assert_eq!(found, wanted, "{flags}");
        }
        let refused = start("--node-name two", &stored).unwrap_err().to_string();
        assert!(refused.contains("kubectl drain one"), "{refused}");
    }

    #[test]
    fn settings_of_the_bootstrap_are_fixed() {
        let stored = Stored(Some(first()));
        for (flags, value) in [
            ("--service-cidr 10.112.0.0/16", "10.96.0.0/16"),
            ("--service-cidr 10.96.0.0/15", "10.96.0.0/16"),
            ("--pod-cidr 10.244.0.0/16", "10.1.0.0/16"),
            ("--cluster-domain other.test", "cluster.local"),
        ] {
            let refused = start(flags, &stored).unwrap_err().to_string();
            assert!(
                refused.contains(&format!("bootstrapped with {value}")),
                "{refused}"
            );
            start(&format!("{flags} --reconfigure"), &stored).unwrap();
        }
        let both = "--pod-cidr 10.1.0.0/16,fd00:1::/48 --service-cidr 10.96.0.0/16,fd00:96::/108";
        let dual_stack = Stored(Some(start(both, &stored).unwrap()));
        start(both, &dual_stack).unwrap();
        start(
            "--pod-cidr 10.1.0.0/16 --service-cidr 10.96.0.0/16",
            &dual_stack,
        )
        .unwrap_err();
    }

    #[test]
    fn the_identity_outlives_the_control_plane_but_not_a_reset() {
        let dir = tempfile::tempdir().unwrap();
        let instance = Instance {
            data_dir: dir.path().to_owned(),
            run_dir: dir.path().to_owned(),
        };
        let mut settings = first();
        settings.data_dir = dir.path().to_owned();
        settings.save().unwrap();
        assert!(Stored::load(&instance).unwrap().0.is_none());
        std::fs::create_dir_all(dir.path().join("agent/pods")).unwrap();
        let mut file = ConfigFile::default();
        Stored::load(&instance)
            .unwrap()
            .fill_agent(&mut file, false);
        assert_eq!(
            (file.machine.node_name.as_deref(), file.machine.node_ip),
            (Some("one"), settings.node_ip)
        );
        std::fs::write(dir.path().join("instance.json"), "{").unwrap();
        let refused = Stored::load(&instance).unwrap_err().to_string();
        assert!(refused.contains("is corrupt"), "{refused}");
    }

    #[test]
    fn samples_of_the_instance() {
        let dir = tempfile::tempdir().unwrap();
        let instance = Instance {
            data_dir: dir.path().to_owned(),
            run_dir: dir.path().to_owned(),
        };
        std::fs::create_dir_all(dir.path().join("agent/pods")).unwrap();
        for settings in pintle_samples::of(pintle_util::formats::INSTANCE, "json").open(|json| {
            std::fs::write(dir.path().join("instance.json"), json).unwrap();
            Stored::load(&instance).map(|stored| stored.0)
        }) {
            let settings = settings.unwrap();
            assert_eq!((settings.role, &*settings.node_name), (Role::Server, "n0"));
            assert_eq!(settings.pod_cidr.to_string(), "10.244.0.0/16");
        }
    }

    /// After a rollback, 0.6.0 reads the file that this build has written.
    #[test]
    fn the_record_has_every_field_that_its_format_requires() {
        let written = serde_json::to_value(first()).unwrap();
        let required = "data_dir run_dir kubeconfig bind port node_name node_labels pod_cidr \
            service_cidr cluster_domain max_pods dns_upstreams";
        for field in required.split_whitespace() {
            assert!(!written[field].is_null(), "{field}");
        }
    }
}
