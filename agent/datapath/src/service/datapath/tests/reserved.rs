//! Pinned maps and stored objects of a release without address ownership.

use pintle_kube_types::external::Reserved;
use pintle_kube_types::node_session::NetworkSettings;
use serde_json::{Value, json};

use super::*;
use crate::service::cluster::fixtures::balanced;
use crate::service::reserved::{Endpoints, release_endpoints};
use crate::service::shares::Shares;

fn stored(key: &str, spec: &Value) -> ClusterChange {
    let service = serde_json::from_value(json!({"spec": spec})).unwrap();
    ClusterChange::Service(key.to_owned(), Some(Arc::new(service)))
}

#[tokio::test]
async fn a_captured_server_is_released_without_any_cluster_state() {
    let Some(node) = TestNode::new("release") else {
        return;
    };
    let server = tcp_backend("127.0.0.1");
    let port = server.port();
    let named = [format!("localhost:{port}")];
    let thief = |port: Value| stored("a/s", &json!({"clusterIP": "10.96.77.1", "ports": [port]}));
    let pod = json!({
        "spec": {"containers": [{"name": "c", "ports": [{"containerPort": tcp_backend("127.0.0.2").port(), "hostPort": port}]}]},
        "status": {"podIP": "127.0.0.2"},
    });
    let pod = Arc::new(serde_json::from_value(pod).unwrap());
    let is_reached = || ask(server).is_ok_and(|(name, _)| name == "127.0.0.1");
    let mut endpoints = Endpoints::new(&named);
    assert!(endpoints.resolve().await);
    let data_path = DataPath::open(&node.config()).unwrap();
    for thief in [
        balanced(thief(json!({"port": port})), "127.0.0.1"),
        thief(json!({"port": 80, "nodePort": port})),
        ClusterChange::Pod("a/p".to_owned(), Some(pod)),
    ] {
        let checkpoint = [thief, ClusterChange::Synced];
        let capture = || {
            node.synchroniser(data_path.clone())
                .apply(checkpoint.clone());
            assert!(!is_reached());
        };
        capture();
        release_endpoints(&node.bpffs_dir, &named).await;
        assert!(is_reached(), "before the agent starts");
        capture();
        let mut upgraded = node.synchroniser(data_path.clone());
        upgraded.reserve(endpoints.reserve(Reserved::default()));
        assert!(is_reached(), "before the first sync");
        upgraded.apply(checkpoint.clone());
        assert!(is_reached(), "after it");
    }
}

#[tokio::test]
async fn stored_services_lose_only_their_reserved_addresses() {
    let Some(node) = TestNode::new("reserved") else {
        return;
    };
    let mut synchroniser = node.open();
    synchroniser.reserve(Reserved::of_cidrs("10.244.0.0/16", "10.96.0.0/16"));
    let mut frontends = |change| {
        synchroniser
            .apply([change, ClusterChange::Synced])
            .frontends
    };
    let dns = json!({"clusterIP": "10.96.0.10", "ports": [{"port": 53}]});
    assert_eq!(frontends(stored("a/s", &dns)), 0);
    // The node's DNS server keeps port 53 while the Service has no backend.
    let dns =
        json!({"clusterIP": "10.96.0.10", "ports": [{"port": 53}, {"name": "m", "port": 9153}]});
    assert_eq!(frontends(stored("kube-system/dns", &dns)), 1);
    let spec = json!({
        "clusterIPs": ["10.96.0.9", "fd00:96::9"], "ports": [{"port": 2380}],
        "externalIPs": ["0.0.0.0", "10.244.0.7", "2001:db8::2"],
    });
    assert_eq!(frontends(stored("a/s", &spec)), 5);
    let servers = |endpoint: &str| {
        ClusterChange::Settings(NetworkSettings {
            server_endpoints: vec![endpoint.parse().unwrap()],
            ..NetworkSettings::default()
        })
    };
    assert_eq!(frontends(servers("[2001:db8::2]:2380")), 3);
    assert_eq!(frontends(servers("0.0.0.0:2380")), 5);

    release_endpoints(&node.bpffs_dir, &["[2001:db8::2]:2380".to_owned()]).await;
    let pinned = DataPath::open(&node.config()).unwrap().read_table();
    assert_eq!(pinned.unwrap().len().0, 3);
}

#[test]
fn maps_that_one_namespace_filled_serve_the_others_after_the_first_sync() {
    let Some(node) = TestNode::new("shares") else {
        return;
    };
    let mut config = node.config();
    config.map_memory = 0;
    let data_path = DataPath::open(&config).unwrap();
    let wide = |count: u32| {
        let ports = (1..=count).map(|port| json!({"name": format!("p{port}"), "port": port}));
        let addresses = (0..count).map(|number| Ipv4Addr::from(0xc613_0001 + number));
        let (ports, addresses): (Vec<_>, Vec<_>) = ports.zip(addresses).unzip();
        stored(
            "tenant/s",
            &json!({"clusterIP": "10.96.0.9", "ports": ports, "externalIPs": addresses}),
        )
    };
    let victim = web(&[("127.0.0.1", true)], tcp_backend("127.0.0.1").port());
    let filler = [wide(60), ClusterChange::Synced];
    let full = node.synchroniser(data_path.clone()).apply(filler.clone());
    assert!(full.shortage.unwrap().contains("FRONTENDS is full"));

    let shares = Shares::new(&sizes::within(0, true));
    let mut upgraded = node.synchroniser(data_path).with_shares(shares);
    let status = upgraded.apply(victim.into_iter().chain(filler));
    let shortage = status.shortage.unwrap();
    assert!(
        shortage.starts_with("Service tenant/s: the namespace"),
        "{shortage}"
    );
    assert!(status.frontends <= full.frontends / 2 + 1);
    ask(vip(80)).unwrap();

    // Beyond the limit for one Service, only the ClusterIP is left.
    let status = upgraded.apply([wide(1_000)]);
    assert_eq!((status.frontends, status.shortage), (1_001, None));
}
