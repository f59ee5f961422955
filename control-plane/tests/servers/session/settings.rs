//! The settings that an agent receives, and the reports that it sends.

use k8s_openapi::api::core::v1::{Secret, Service};
use pintle_client::Patch;
use pintle_kube_types::bgp::{GROUP_RESOURCE, RESOURCE};
use pintle_kube_types::{Object, cluster_config};
use pintle_proto::node::{BgpSession, NodeSettings, ReportAnnouncements, ReportBgpSessions};

use super::*;
use crate::harness::config;

impl Session {
    /// Waits until the newest settings satisfy `is_wanted`.
    pub(super) async fn settings(
        &mut self,
        is_wanted: impl Fn(&NodeSettings) -> bool,
    ) -> NodeSettings {
        loop {
            let newest = self.deltas.iter().rev().find_map(|it| it.settings.clone());
            if let Some(settings) = newest.filter(&is_wanted) {
                return settings;
            }
            assert!(self.receive().await.is_none());
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_agent_receives_the_settings_and_the_objects_that_store_them() {
    let dir = tempfile::tempdir().unwrap();
    let config = config(dir.path(), "node-a", [78, 183]);
    let server = Server::run(&config).await;
    let control_plane = &server.control_plane;
    let admin = control_plane.client(UserInfo::apiserver());
    let channel = join(control_plane, "node-a").await;
    let open = async |resume_revision| {
        until_disconnected(control_plane).await;
        let mut hello = hello(control_plane, resume_revision);
        hello.resources = vec![GROUP_RESOURCE.to_owned()];
        Session::open(&channel, hello).await.unwrap()
    };
    let mut session = open(0).await;
    node_with_pod(control_plane, &mut session).await;
    let policy =
        json!({"metadata": {"name": "p", "namespace": "default"}, "spec": {"podSelector": {}}});
    admin.create::<NetworkPolicy>(&json(policy)).await.unwrap();
    let secret = json!({"metadata": {"name": "md5", "namespace": "kube-system"}, "data": {"password": "YQ=="}});
    admin.create::<Secret>(&json(secret)).await.unwrap();
    let neighbor = json!({"metadata": {"name": "tor"}, "spec": {
        "address": "192.0.2.1", "peerASN": 1, "localASN": 2, "passwordSecret": "md5",
        "announce": [{"type": "LoadBalancer", "cidrs": ["203.0.113.0/28"]}],
    }});
    let neighbor = Object::from_value(neighbor).unwrap();
    admin
        .dyn_create(&RESOURCE, None, None, None, neighbor)
        .await
        .unwrap();
    let policy = session
        .change(Resource::NetworkPolicy, "default/p")
        .await
        .unwrap();
    let mark = &policy["metadata"]["annotations"]["pintle.io/strict-egress"];
    session.settings(|it| !it.bgp_passwords.is_empty()).await;
    let published = |it: &NodeSettings| it.network.iter().any(|it| it.wireguard == Some(false));
    let settings = session.settings(published).await;
    let dns = settings.strict_dns.unwrap();
    assert_eq!(*mark, format!("10.96.0.10,{}", dns.pod_cidr));
    assert_eq!(dns.address, "10.96.0.10");
    assert_eq!(settings.bgp_passwords["tor"], "a");
    let service = admin.get::<Service>(Some("default"), "kubernetes").await;
    assert_eq!(
        settings.network.unwrap().server_endpoints.join(","),
        service.unwrap().metadata.annotations.unwrap()["pintle.io/server-endpoints"]
    );
    let rotate = Patch::Merge(json!({"data": {"password": "Yg=="}}));
    let rotated = admin.patch::<Secret>(Some("kube-system"), "md5", &rotate, None);
    rotated.await.unwrap();
    session.settings(|it| it.bgp_passwords["tor"] == "b").await;
    let mut changes = session.deltas.iter().flat_map(|it| &it.changes);
    assert!(changes.all(|it| it.resource() != Resource::Secret));

    let rewrite = json!({"spec": {"dns": {"rewrites": [{"from": "a.test", "to": "b.test"}]}}});
    let (resource, patch) = (cluster_config::RESOURCE, Patch::Merge(rewrite));
    let patched = admin.dyn_patch(&resource, None, cluster_config::NAME, &patch, None);
    patched.await.unwrap();
    session
        .settings(|it| it.cluster_config.contains("b.test"))
        .await;

    // Joined to the pool's range, the single address could not be a node's own.
    let (single, pool) = (json!(["198.51.100.7/32"]), json!(["198.51.100.8/29"]));
    let pools = json!([{"name": "lan", "addresses": pool}]);
    let spec = json!({"loadBalancerRanges": single, "loadBalancerPools": pools});
    let patch = Patch::Merge(json!({"spec": spec}));
    let patched = admin.dyn_patch(&resource, None, cluster_config::NAME, &patch, None);
    patched.await.unwrap();
    let has_pools = |settings: &NodeSettings| settings.cluster_config.contains("198.51.100.8");
    let sent = session.settings(has_pools).await.cluster_config;
    let sent: serde_json::Value = serde_json::from_str(&sent).unwrap();
    assert_eq!(sent["loadBalancerRanges"], single);
    assert_eq!(sent["loadBalancerPools"][0]["addresses"], pool);

    // A node restarts from the marks, so they follow the setting.
    for is_strict in [false, true] {
        let patch = Patch::Merge(json!({"spec": {"strictNetworkPolicy": is_strict}}));
        let patched = admin.dyn_patch(&resource, None, cluster_config::NAME, &patch, None);
        patched.await.unwrap();
        session
            .settings(|it| it.strict_dns.is_some() == is_strict)
            .await;
        let policy = session.change(Resource::NetworkPolicy, "default/p").await;
        let marks = &policy.unwrap()["metadata"]["annotations"];
        assert_eq!(marks["pintle.io/strict-egress"].is_string(), is_strict);
    }

    // Whether or not it resumes, a session begins with the settings.
    let revision = session.last_revision;
    drop(session);
    let mut again = open(revision).await;
    let settings = again.settings(|_| true).await;
    assert!(again.deltas[0].settings.is_some());
    assert_eq!(settings.bgp_passwords["tor"], "b");
    drop(again);
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reports_are_stored_as_the_released_annotations() {
    let dir = tempfile::tempdir().unwrap();
    let server = Server::start(dir.path(), [78, 184]).await;
    let control_plane = &server.control_plane;
    let admin = control_plane.client(UserInfo::apiserver());
    let channel = join(control_plane, "node-a").await;
    let mut session = Session::start(&channel, control_plane).await;
    node_with_pod(control_plane, &mut session).await;
    let stored = async |name: &str| {
        let node = admin.get::<Node>(None, "node-a").await.unwrap();
        node.metadata.annotations.unwrap_or_default().remove(name)
    };

    let announcements = |link: &str| {
        Body::ReportAnnouncements(ReportAnnouncements {
            links: vec![link.to_owned()],
            held: [("192.0.2.9".to_owned(), 3)].into(),
        })
    };
    session.call(announcements("192.0.2.1/24")).await.unwrap();
    let refused = session.call(announcements("eth0")).await.unwrap_err();
    assert_eq!(refused["code"], 400);
    let text = stored("pintle.io/announces").await.unwrap();
    assert_eq!(text, "192.0.2.1/24,192.0.2.9=3");

    let states = [
        ("a", true, None),
        ("b", true, Some("slow")),
        ("c", false, Some("refused")),
    ];
    let states = states.map(|(name, established, problem)| {
        let problem = problem.map(str::to_owned);
        (
            name.to_owned(),
            BgpSession {
                established,
                problem,
            },
        )
    });
    let text = r#"{"a":"Established","b":"Established, but slow","c":"refused"}"#;
    for (sessions, text) in [(states.to_vec(), Some(text)), (Vec::new(), None)] {
        let sessions = sessions.into_iter().collect();
        let report = Body::ReportBgpSessions(ReportBgpSessions { sessions });
        session.call(report).await.unwrap();
        assert_eq!(stored("pintle.io/bgp").await.as_deref(), text);
    }
    drop(session);
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_server_joins_only_with_the_settings_of_the_others() {
    let dir = tempfile::tempdir().unwrap();
    let mut config = config(dir.path(), "node-a", [78, 231]);
    config.forwarding = pintle_control_plane::Forwarding::Dsr;
    let server = Server::run(&config).await;
    let control_plane = &server.control_plane;
    let channel = connect(control_plane.address(), &control_plane.ca_pem(), None).await;
    let (life, now) = (Duration::from_hours(1), std::time::SystemTime::now());
    let tokens = control_plane.join_tokens();
    let token = tokens.create(Role::Server, life, "", now).await.unwrap();
    let join = async |version: &str, settings: &[&str], force| {
        let request = JoinServerRequest {
            token: token.credential(),
            node_name: "node-b".to_owned(),
            version: version.to_owned(),
            raft_address: "127.0.0.1:1".to_owned(),
            api_port: control_plane.address().port().into(),
            settings: settings.iter().map(ToString::to_string).collect(),
            force,
            ..JoinServerRequest::default()
        };
        let response = ServerJoinClient::new(channel.clone())
            .join_server(request)
            .await;
        response.map(|it| it.into_inner().warnings.concat())
    };
    let version = env!("CARGO_PKG_VERSION");
    for (version, expected) in [
        (
            version,
            "lacks these settings of the cluster's servers: forwarding: dsr;",
        ),
        ("0.6.0", "would ignore the cluster's denyServiceExternalIPs"),
    ] {
        let refused = join(version, &["audit"], false).await.unwrap_err();
        assert!(refused.message().contains(expected), "{refused}");
    }
    assert_eq!(control_plane.members().unwrap().len(), 1);
    let warnings = join(version, &["audit", "forwarding: dsr"], false)
        .await
        .unwrap();
    assert!(
        warnings.contains("audit is set only on the new server"),
        "{warnings}"
    );
    join(version, &[], true).await.unwrap();
    server.stop().await;
}
