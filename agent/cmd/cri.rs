//! `pintle cri`: the container runtime and the pod network, without a cluster.

use std::time::SystemTime;

use anyhow::{Result, bail};
use pintle_agent::{Agent, AgentConfig};
use pintle_control_plane::joined::Joined;

use crate::config::flags::Cri;
use crate::config::stored::Stored;
use crate::config::{InstanceRecord, Role, Settings};
use crate::flags::Instance;
use crate::node::{self, RunDir};
use crate::{addresses, notify, ranges};

/// Runs until a signal or `pintle down`.
pub(crate) async fn run(instance: Instance, args: Cri, ready: notify::Ready) -> Result<()> {
    let started_at = SystemTime::now();
    let settings = Settings::of_cri(&instance, &args)?;
    let host = settings.check_host()?;
    addresses::check_node_ip(&settings, &Stored::default())?;
    let config = AgentConfig {
        pod_cidr: Some(settings.pod_cidr.to_string()),
        ..node::offline_agent_config(&settings, host.cgroup_root)
    };
    let previous = InstanceRecord::load(&instance)?;
    let has_joined = Joined::is_server(&settings.data_dir) || config.identity_dir().exists();
    if has_joined || previous.as_ref().is_some_and(|it| it.role != Role::Cri) {
        bail!(
            "--data-dir {}: belongs to a node of a cluster, which serves CRI itself; use a different directory",
            settings.data_dir.display()
        );
    }
    let address = config.node_address().known();
    ranges::check(&settings, address, previous.is_none())?;
    let run_dir = RunDir::take(&settings.run_dir).await?;
    run_dir.sign(&settings.data_dir);
    node::directory("data-dir", &settings.data_dir)?;
    pintle_view::formats::check(&config.agent_dir(), &settings.run_dir)?;
    settings.save()?;
    let agent = Agent::build(config, None).await?;
    // `pintle check` is about nodes.
    node::serve(settings, None, agent, started_at, ready, |_| Vec::new()).await
}
