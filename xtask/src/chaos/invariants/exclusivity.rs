//! No address, port, volume or StatefulSet ordinal has two holders. Clients compete for a few ClusterIPs and NodePorts.
//! Pod addresses and ordinals are read from the running processes, because the API cannot see an isolated node.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Mutex;
use std::time::Duration;

use anyhow::{Result, bail, ensure};
use serde_json::{Value, json};

use crate::chaos::client::{Client, name};
use crate::chaos::cluster::{self, Cluster};
use crate::chaos::lock;
use crate::chaos::timeline::Timeline;

const SERVICES: &str = "/api/v1/namespaces/contended/services";
/// The ClusterIPs and NodePorts that clients ask for.
const CONTENDED: u16 = 3;
/// Collections, and the fields that are unique within each.
const UNIQUE: [(&str, &[&str]); 3] = [
    (
        "/api/v1/services",
        &[
            "/spec/clusterIP",
            "/spec/ports/0/nodePort",
            "/status/loadBalancer/ingress/0/ip",
        ],
    ),
    ("/api/v1/nodes", &["/spec/podCIDR"]),
    ("/api/v1/persistentvolumeclaims", &["/spec/volumeName"]),
];

/// Samples of one instant each: the time, the kind of resource, and pairs of a resource and its holder.
pub(crate) type Observed = Vec<(Duration, &'static str, Vec<(String, String)>)>;

/// A number from [`CONTENDED`] up leaves the choice to the server.
fn service(name: &str, ip: u16, port: u16) -> Value {
    json!({"metadata": {"name": name}, "spec": {
        "type": "LoadBalancer",
        "clusterIP": (ip < CONTENDED).then(|| format!("10.96.0.{}", 100 + ip)),
        "ports": [{"port": 80, "nodePort": (port < CONTENDED).then_some(30_010 + port)}],
    }})
}

pub(super) fn step(observed: &Mutex<Observed>, client: &mut Client) -> Result<()> {
    let own = format!("service-{}", fastrand::u8(..5));
    let [ip, port] = [(); 2].map(|()| fastrand::u16(..=CONTENDED));
    let _absent = client.delete(&format!("{SERVICES}/{own}"));
    let _taken = client.create(SERVICES, &service(&own, ip, port));
    for (path, fields) in UNIQUE {
        let objects = client.list(path)?;
        for field in fields {
            let held = objects
                .iter()
                .filter_map(|it| Some((it.pointer(field)?.to_string(), name(it).to_owned())));
            lock(observed).push((client.now(), field, held.collect()));
        }
    }
    Ok(())
}

pub(crate) fn sample_containers(
    observed: &Mutex<Observed>,
    cluster: &Cluster,
    timeline: &Timeline,
) {
    let scan = || {
        cluster
            .nodes
            .iter()
            .flat_map(cluster::containers)
            .collect::<Vec<_>>()
    };
    // The containers in both scans all ran at the instant between them.
    let (mut running, at, after) = (scan(), timeline.now(), scan());
    running.retain(|it| after.contains(it));
    let (addresses, names) = running
        .into_iter()
        .map(|it| ((it.ip, it.pod.clone()), (it.pod, it.uid)))
        .unzip();
    lock(observed).extend([(at, "pod address", addresses), (at, "pod name", names)]);
}

/// Fails if an address or port stays allocated without its Service.
pub(super) fn release(client: &mut Client) -> Result<()> {
    for service in client.list(SERVICES)? {
        client.delete(&format!("{SERVICES}/{}", name(&service)))?;
    }
    (0..CONTENDED).try_for_each(|it| {
        client
            .create(SERVICES, &service(&format!("last-{it}"), it, it))
            .map(drop)
    })
}

pub(super) fn check(observed: &Observed) -> Result<String> {
    let mut unseen: BTreeSet<_> = kinds().collect();
    for (at, kind, held) in observed {
        let mut holders = BTreeMap::new();
        for (resource, holder) in held {
            unseen.remove(kind);
            if let Some(other) = holders.insert(resource, holder) {
                bail!("at {at:.1?} both {other} and {holder} held the {kind} {resource}");
            }
        }
    }
    ensure!(unseen.is_empty(), "observed no holder of {unseen:?}");
    Ok(format!("{} samples", observed.len()))
}

fn kinds() -> impl Iterator<Item = &'static str> {
    UNIQUE
        .into_iter()
        .flat_map(|it| it.1)
        .copied()
        .chain(["pod address", "pod name"])
}

#[cfg(test)]
mod tests {
    use super::super::assert_fails;
    use super::*;

    #[test]
    fn two_holders_fail_only_at_the_same_instant() {
        let by = |holder: &str| ("db-0".to_owned(), holder.to_owned());
        let mut observed: Observed = kinds()
            .map(|it| (Duration::ZERO, it, vec![by("a")]))
            .collect();
        observed.push((Duration::ZERO, "pod name", vec![by("b")]));
        check(&observed).unwrap();
        observed.push((Duration::ZERO, "pod name", vec![by("b"), by("c")]));
        assert_fails(check(&observed), "both b and c held the pod name db-0");
    }
}
