//! Namespaces with a ClusterNetworkPolicy each: what one more policy for all of them costs, and a connection.

use anyhow::{Result, ensure};
use pintle_lab::Request;
use serde_json::{Value, json};

use super::cluster::Cluster;
use super::lab::{Lab, wait_for};
use super::objects::{self, CLUSTER_POLICIES};
use super::plan::policy_table;
use super::site::{Role, Underlay};
use super::table::{Bound, Cell, Row, Table};
use crate::bench::stats::Average;

/// The pods of a namespace on simulated nodes. One more runs on the measured node.
const REMOTE_PODS: u8 = 20;
const TENANTS_PER_NODE: u8 = 10;
const ROUNDS: usize = 7;

pub(super) fn tables(lab: &Lab, without: &Cluster<'_>, count: u8) -> Result<[Table; 2]> {
    let counts = [count, count / 10];
    let clusters = [start(lab, counts[0])?, start(lab, counts[1])?];
    let [_, shared] = objects::cluster_policies();
    let mut cells = [(); 2].map(|()| Cell {
        average: Average::Median,
        ..Cell::default()
    });
    for _ in 0..ROUNDS {
        for (cluster, cell) in clusters.iter().zip(&mut cells) {
            cluster.write(&[Request::delete(&format!("{CLUSTER_POLICIES}/admin"))])?;
            cell.samples
                .push(cluster.time_policy(&shared)?.as_secs_f64() * 1e3);
        }
    }
    let [many, few] = counts.map(|count| format!("{count} namespaces"));
    let mut edits = Table::new("a policy for all namespaces", &[&many, &few]);
    let mut row = Row::new("until it is enforced (ms)", "21 pods each", cells.into());
    row.targets.push((Bound::AtMost(3.0), 0..1));
    edits.rows.push(row);
    let connections = policy_table(
        "a policy for each namespace",
        (&many, &clusters[0]),
        without,
    );
    Ok([edits, connections])
}

fn start(lab: &Lab, count: u8) -> Result<Cluster<'_>> {
    let cluster = Cluster::start(lab, &format!("t{count}"), Underlay::default())?;
    let of =
        |name: &str| json!({"namespaces": {"matchLabels": {"kubernetes.io/metadata.name": name}}});
    let (mut owners, mut pods, mut statuses) = (Vec::new(), Vec::new(), Vec::new());
    for tenant in 0..count {
        let (name, number) = (format!("t{tenant}"), 100 + tenant / TENANTS_PER_NODE);
        let node = format!("m{number}");
        if tenant.is_multiple_of(TENANTS_PER_NODE) {
            let spec = json!({"podCIDR": format!("10.244.{number}.0/24"), "podCIDRs": [format!("10.244.{number}.0/24")]});
            owners.push(Request::post(
                "/api/v1/nodes",
                &json!({"metadata": {"name": node}, "spec": spec}),
            ));
        }
        let rules = json!([{"action": "Accept", "from": [of(&name)]}, {"action": "Deny", "from": [of("sandbox")]}]);
        let policy = json!({
            "apiVersion": "policy.networking.k8s.io/v1alpha2", "kind": "ClusterNetworkPolicy", "metadata": {"name": name},
            "spec": {"tier": "Admin", "priority": 10, "subject": of(&name), "ingress": rules},
        });
        owners.extend([
            objects::namespace(&name),
            Request::post(CLUSTER_POLICIES, &policy),
        ]);
        let path = format!("/api/v1/namespaces/{name}/pods");
        pods.push(Request::post(&path, &pod("local", Role::Server.node())));
        for index in 0..REMOTE_PODS {
            let ip = format!(
                "10.244.{number}.{}",
                2 + tenant % TENANTS_PER_NODE * REMOTE_PODS + index
            );
            let status =
                json!({"status": {"phase": "Running", "podIP": ip, "podIPs": [{"ip": ip}]}});
            pods.push(Request::post(&path, &pod(&format!("p{index}"), &node)));
            statuses.push(Request::patch(&format!("{path}/p{index}/status"), &status));
        }
    }
    cluster.write(&owners)?;
    let wait_until = |path: &str, expected: usize| {
        wait_for(path, || {
            let found = cluster.api.clone().list(path)?.len();
            ensure!(found >= expected, "{found} of {expected}");
            Ok(())
        })
    };
    // The four namespaces of every cluster have one too.
    wait_until(
        "/api/v1/serviceaccounts?fieldSelector=metadata.name=default",
        usize::from(count) + 4,
    )?;
    cluster.write(&pods)?;
    cluster.write(&statuses)?;
    wait_until(
        "/api/v1/pods?fieldSelector=metadata.name=local,status.phase=Running",
        count.into(),
    )?;
    let [denying, allowing] = objects::cluster_policies();
    cluster.isolate_by(&[denying], &allowing)?;
    Ok(cluster)
}

fn pod(name: &str, node: &str) -> Value {
    let container = json!({"name": "sleep", "image": "busybox:1.36", "imagePullPolicy": "Never", "command": ["sleep", "86400"]});
    json!({"metadata": {"name": name, "labels": {"name": name}}, "spec": {
        "nodeName": node, "containers": [container], "tolerations": [{"operator": "Exists"}],
        "automountServiceAccountToken": false, "enableServiceLinks": false,
    }})
}
