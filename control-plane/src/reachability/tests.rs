//! The leader's verdict on the reports of real Node objects.

use parking_lot::Mutex;
use pintle_api::stream::NodeStream;
use pintle_kube_types::Status;
use pintle_kube_types::reachability::REPORT;
use pintle_wait::until;
use tokio::sync::mpsc;

use super::*;
use crate::testing::TestApi;

/// Records which agents were asked. Only those of `connected` respond.
#[derive(Default)]
struct Agents {
    connected: Mutex<Vec<&'static str>>,
    asked: Mutex<BTreeSet<String>>,
}

#[tonic::async_trait]
impl NodeProxy for Agents {
    async fn open(&self, node: &str, _: Target) -> Result<NodeStream, Status> {
        self.asked.lock().insert(node.to_owned());
        if !self.connected.lock().contains(&node) {
            return Err(Status::service_unavailable("no session"));
        }
        Ok(NodeStream {
            frames_in: mpsc::channel(1).1,
            frames_out: mpsc::channel(1).0,
        })
    }
}

struct Cluster {
    client: Client,
    nodes: Informer<Node>,
    agents: Agents,
    _api: TestApi,
}

impl Cluster {
    /// Runs `test` beside the controller, on the leader `server` and these workers.
    async fn test(workers: &[&str], test: impl AsyncFnOnce(&Self)) {
        let api = TestApi::start().await;
        let client = api.client();
        for name in workers.iter().chain(&["server"]) {
            let status = json!({"conditions": [{"type": "Ready", "status": "True"}]});
            let node = json!({"metadata": {"name": name}, "status": status});
            let node: Node = serde_json::from_value(node).unwrap();
            client.create(&node).await.unwrap();
        }
        let cluster = Self {
            nodes: client.informer(),
            client: client.clone(),
            agents: Agents::default(),
            _api: api,
        };
        tokio::select! {
            () = Box::pin(run(client, &cluster.agents, "server".to_owned())) => panic!("it ended"),
            () = Box::pin(test(&cluster)) => {}
        }
    }

    async fn patch(&self, node: &str, patch: serde_json::Value) {
        let patch = Patch::Merge(patch);
        self.client
            .patch::<Node>(None, node, &patch, None)
            .await
            .unwrap();
    }

    async fn report(&self, witness: &str, peers: &[&str]) {
        let peers = peers
            .iter()
            .map(|it| ((*it).to_owned(), Timestamp::UNIX_EPOCH));
        self.patch(witness, Report(peers.collect()).patch()).await;
    }

    async fn until_marked(&self, expected: &[&str]) {
        until(|| {
            let nodes = self.nodes.list();
            let marked = nodes.iter().filter(|it| is_unreachable(it));
            let marked: BTreeSet<&str> = marked.map(|it| it.name()).collect();
            marked.iter().eq(expected)
        })
        .await;
    }
}

#[tokio::test]
async fn one_worker_cannot_take_another_node_out() {
    Cluster::test(&["a", "b", "c", "d"], async |cluster| {
        cluster.report("a", &["a", "b", "c", "d", "server", "unknown"]).await;
        cluster.report("c", &["c"]).await;
        let invalid = json!({"metadata": {"annotations": {REPORT: r#"{"c": "never"}"#}}});
        cluster.patch("d", invalid).await;
        cluster.report("server", &["b"]).await;
        cluster.until_marked(&["b"]).await;
        assert!(cluster.agents.asked.lock().iter().eq(["b"]));
        let status = cluster.nodes.get("b").unwrap().status.clone().unwrap();
        let mut messages = status.conditions.iter().flatten().flat_map(|it| &it.message);
        assert_eq!(
            messages.next().unwrap(),
            "no session, and no response to probes from a (since 1970-01-01T00:00:00Z), server (since 1970-01-01T00:00:00Z)"
        );

        // Nor can it keep a node out whose agent is back.
        cluster.report("server", &[]).await;
        cluster.agents.connected.lock().push("b");
        cluster.until_marked(&[]).await;
    })
    .await;
}

#[tokio::test]
async fn a_node_with_a_session_stays_in_whatever_its_peers_report() {
    Cluster::test(&["a", "b", "c"], async |cluster| {
        cluster.agents.connected.lock().push("b");
        for witness in ["a", "server"] {
            cluster.report(witness, &["b", "c"]).await;
        }
        cluster.until_marked(&["c"]).await;
        let status = cluster.nodes.get("b").unwrap().status.clone().unwrap();
        assert_eq!(status.conditions.unwrap().len(), 1);
        for witness in ["a", "server"] {
            cluster.report(witness, &[]).await;
        }
        cluster.until_marked(&[]).await;
    })
    .await;
}

#[tokio::test]
async fn of_two_nodes_only_the_server_decides_and_the_setting_clears_the_mark() {
    Cluster::test(&["a"], async |cluster| {
        cluster.report("a", &["server"]).await;
        cluster.report("server", &["a"]).await;
        cluster.until_marked(&["a"]).await;
        assert!(cluster.agents.asked.lock().iter().eq(["a"]));
        let config = json!({
            "apiVersion": "config.pintle.io/v1alpha1", "kind": "ClusterConfig",
            "metadata": {"name": "cluster"}, "spec": {"trafficFailover": false},
        });
        let patch = Patch::Apply {
            manager: "test",
            configuration: config,
        };
        let resource = cluster_config::RESOURCE;
        let applied = cluster
            .client
            .dyn_patch(&resource, None, cluster_config::NAME, &patch, None);
        applied.await.unwrap();
        cluster.until_marked(&[]).await;
    })
    .await;
}
