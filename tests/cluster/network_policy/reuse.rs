//! Pods keep their addresses, and an address gives its next pod nothing, also on a node that is cut off.

use std::fs;
use std::time::Duration;

use anyhow::Context as _;
use nix::sys::signal::Signal;
use pintle_lab::{Lan, Request, Verdict, Wait};
use serde_json::json;

use super::*;

const POLICY: &str = r"
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: db}
spec:
  podSelector: {matchLabels: {app: db}}
  ingress: [{from: [{podSelector: {matchLabels: {app: api}}}]}]
  egress: [{to: [{podSelector: {matchLabels: {app: api}}}]}]
";
/// With `guest`, they fill the `podCIDR` of node2.
const LATE: [&str; 4] = ["late-1", "late-2", "late-3", "late-4"];

/// `db` and `open` run on node3, which has no session. `api` and `guest` run on node2.
struct Site {
    server: Node,
    small: Node,
    cut: Node,
}

/// Each worker has five addresses for pods.
fn start_nodes(lan: &Lan) -> anyhow::Result<[Node; 3]> {
    let builder = cluster(lan).servers(1).workers(2);
    let mut nodes = builder
        .server_config("podCidr: 10.244.0.0/23")
        .prepare()?
        .nodes;
    let (server, workers) = nodes.split_first_mut().context("no nodes")?;
    server.start(None)?;
    let mut api = server.api()?;
    // While it has a part of the last /24, the allocator has none for the workers.
    let spare = json!({"metadata": {"name": "spare"}, "spec": {"podCIDR": "10.244.1.248/29"}});
    api.create("/api/v1/nodes", &spare)?;
    for (worker, cidr) in workers.iter_mut().zip(["10.244.1.0/29", "10.244.1.8/29"]) {
        worker.spawn(worker.command(Some(server))?)?;
        let patch = json!({"spec": {"podCIDR": cidr, "podCIDRs": [cidr]}});
        let request = Request::patch(&format!("/api/v1/nodes/{}", worker.name()), &patch);
        Wait::default().retry("its Node", || api.call(&request))?;
    }
    api.call(&Request::delete("/api/v1/nodes/spare"))?;
    for worker in workers {
        worker.wait_ready()?;
    }
    let nodes: Vec<_> = nodes.into_iter().map(Node::from).collect();
    nodes[1..].iter().for_each(Node::import_busybox);
    nodes.try_into().ok().context("expected three nodes")
}

impl Site {
    fn start(lan: &Lan) -> Self {
        let [server, small, cut] = start_nodes(lan).unwrap();
        server.enter();
        server.apply(POLICY);
        for (name, node) in [
            ("db", "node3"),
            ("open", "node3"),
            ("api", "node2"),
            ("guest", "node2"),
        ] {
            start_pod(&server, (name, "default", name, node), WORK);
        }
        server.wait_ready("pod --all");
        let site = Self { server, small, cut };
        site.server.wait("the policy to apply", |_| {
            site.verdicts("api") == [Passed; 3]
        });
        lan.partition(&["node3"], &["server1"]).unwrap();
        site
    }

    fn address(&self, pod: &str) -> String {
        self.server.field(&format!("pod/{pod}"), "{.status.podIP}")
    }

    /// From a pod of node2 to `db`, the reverse, and from that pod to `open`.
    fn verdicts(&self, pod: &str) -> [Verdict; 3] {
        let drops = maps::drops(&[&self.small, &self.cut], maps::POLICY);
        let ends = [
            (&self.small, pod, "db"),
            (&self.cut, "db", pod),
            (&self.small, pod, "open"),
        ];
        ends.map(|(node, from, to)| {
            let uid = self.server.field(&format!("pod/{from}"), "{.metadata.uid}");
            let to = format!("{}:80", self.address(to));
            tcp(&node.pod_netns(&uid), &to).counted_by(&drops)
        })
    }

    #[track_caller]
    fn check_denied(&self, pod: &str) {
        assert_eq!(self.verdicts(pod), [Blocked, Blocked, Passed], "{pod}");
    }

    fn wait_restarted(&self, pod: &str, count: u8) {
        let path =
            "{.status.containerStatuses[0].restartCount} {.status.containerStatuses[0].ready}";
        self.server.wait(&format!("{pod} to restart"), |server| {
            server.field(&format!("pod/{pod}"), path) == format!("{count} true")
        });
    }

    /// Deletes `api`, and returns the denied pod that gets its address.
    fn wrap(&self) -> &'static str {
        let address = self.address("api");
        self.server.kubectl("delete pod api");
        for name in LATE {
            start_pod(&self.server, (name, "default", "guest", "node2"), WORK);
        }
        self.server.wait_ready("pod -l app=guest");
        let mut late = LATE.into_iter();
        late.find(|pod| self.address(pod) == address).unwrap()
    }
}

#[test]
fn an_address_lends_no_identity_to_a_node_that_is_cut_off() {
    let Some(lan) = lan() else { return };
    let mut site = Site::start(&lan);
    let addresses = |site: &Site| ["api", "guest"].map(|pod| site.address(pod));
    let before = addresses(&site);

    // As after a power loss that took the leases, while one pod cannot get its network again.
    let networks = "annotate pod api k8s.v1.cni.cncf.io/networks";
    site.server.kubectl(&format!("{networks}=missing"));
    site.small.take_down();
    let leases = site.small.path("data/agent/ipam/leases");
    assert_eq!(fs::read_dir(&leases).unwrap().count(), 2);
    fs::remove_dir_all(leases).unwrap();
    site.small.start_again();
    site.wait_restarted("guest", 1);
    site.server.wait("the waiting pod to list no address", |_| {
        site.address("api").is_empty()
    });
    site.check_denied("guest");
    site.server.kubectl(&format!("{networks}-"));
    site.wait_restarted("api", 1);
    assert_eq!(addresses(&site), before);
    assert_eq!(site.verdicts("api"), [Passed; 3]);

    let heir = site.wrap();
    site.check_denied(heir);
    site.small.restart(Signal::SIGKILL);
    site.check_denied(heir);
    site.server
        .kubectl(&format!("label pod {heir} app=api --overwrite"));
    site.server.wait("its own labels to count", |_| {
        site.verdicts(heir) == [Passed; 3]
    });
}

#[test]
#[ignore = "full: waits for the node grace period"]
fn an_address_stays_in_quarantine_until_the_node_is_back() {
    let Some(lan) = lan() else { return };
    let mut site = Site::start(&lan);
    let heir = site.wrap();
    let ready = r#"{.status.conditions[?(@.type=="Ready")].status}"#;
    let timeout = Duration::from_mins(3);
    site.server
        .wait_up_to(timeout, "node3 to be lost", |server| {
            site.check_denied(heir);
            server.field("node/node3", ready) == "Unknown"
        });

    let address = site.address(heir);
    site.small.reboot();
    site.small.start_again();
    site.server.enter();
    site.wait_restarted(heir, 1);
    assert_eq!(site.address(heir), address);
    site.check_denied(heir);

    lan.heal().unwrap();
    let quarantine = site.small.path("data/agent/ipam/quarantine");
    site.server
        .wait_up_to(timeout, "the quarantine to end", |_| {
            site.check_denied(heir);
            fs::read_dir(&quarantine).unwrap().count() == 0
        });
    site.check_denied(heir);
}
