//! Passes against an API in this process.

use pintle_client::{DeleteParams, Patch};
use pintle_kube_types::GroupVersionResource as Gvr;
use pintle_proto::admin::UpgradeState;
use pintle_store::{Op, Txn};
use pintle_wait::eventually;
use prost::Message as _;
use serde_json::Value;

use super::*;
use crate::testing::TestApi;

/// A resource, and the namespace of the bundled object.
type Place = (Gvr, Option<&'static str>);

const SYSTEM: Option<&str> = Some("kube-system");
const RBAC: &str = "rbac.authorization.k8s.io";
const ACCOUNT: Place = (Gvr::of("", "v1", "serviceaccounts"), SYSTEM);
const CLASS: Place = (Gvr::of("networking.k8s.io", "v1", "ingressclasses"), None);
const DEPLOYMENT: Place = (Gvr::of("apps", "v1", "deployments"), SYSTEM);
const SERVICE: Place = (Gvr::of("", "v1", "services"), SYSTEM);
const STORAGE: Place = (Gvr::of("storage.k8s.io", "v1", "storageclasses"), None);
const TRAEFIK: [Place; 6] = [
    ACCOUNT,
    (Gvr::of(RBAC, "v1", "clusterroles"), None),
    (Gvr::of(RBAC, "v1", "clusterrolebindings"), None),
    CLASS,
    DEPLOYMENT,
    SERVICE,
];

struct Cluster(TestApi);

impl Cluster {
    async fn start() -> Self {
        Self(TestApi::start().await)
    }

    /// The problems of a pass with these settings.
    async fn set(&self, spec: Value) -> String {
        let (store, spec) = (self.0.store().clone().into(), Spec::from_json(&spec));
        pass(&self.0.client(), &store, &spec).await.join("; ")
    }

    async fn traefik(&self, is_on: bool) -> String {
        self.set(json!({"traefik": is_on})).await
    }

    /// Null if it does not exist.
    async fn get(&self, (gvr, namespace): Place, name: &str) -> Value {
        let found = self.0.client().dyn_get(&gvr, namespace, name).await;
        found.map_or_default(Object::into_value)
    }

    async fn create(&self, (gvr, namespace): Place, object: Value) {
        let (client, object) = (self.0.client(), Object::from_value(object).unwrap());
        let created = client.dyn_create(&gvr, namespace, None, None, object);
        created.await.unwrap();
    }

    async fn create_class(&self, name: &str, controller: &str) {
        let metadata = json!({"name": name, "annotations": {IS_DEFAULT_CLASS: "true"}});
        let class = json!({"apiVersion": "networking.k8s.io/v1", "kind": "IngressClass",
            "metadata": metadata, "spec": {"controller": controller}});
        self.create(CLASS, class).await;
    }

    async fn edit(&self, (gvr, namespace): Place, patch: Value) {
        let (client, patch) = (self.0.client(), Patch::Strategic(patch));
        let patched = client.dyn_patch(&gvr, namespace, "traefik", &patch, None);
        patched.await.unwrap();
    }

    async fn delete(&self, (gvr, namespace): Place, name: &str) {
        let (client, params) = (self.0.client(), DeleteParams::default());
        let deleted = client.dyn_delete(&gvr, namespace, name, &params);
        deleted.await.unwrap();
    }

    /// The resources that have an object named traefik.
    async fn present(&self) -> Vec<String> {
        let mut present = Vec::new();
        for place in TRAEFIK {
            if !self.get(place.clone(), "traefik").await.is_null() {
                present.push(place.0.resource.to_string());
            }
        }
        present
    }

    async fn is_default(&self) -> Value {
        self.get(CLASS, "traefik").await["metadata"]["annotations"][IS_DEFAULT_CLASS].clone()
    }
}

#[tokio::test]
async fn traefik_is_installed_repaired_and_removed_and_keeps_edits() {
    let cluster = Cluster::start().await;
    assert_eq!(cluster.set(json!({})).await, "");
    assert_eq!(cluster.present().await.len(), 0);
    assert_eq!(cluster.traefik(true).await, "");
    assert_eq!(cluster.present().await.len(), 6);
    assert_eq!(cluster.is_default().await, "true");
    let service = cluster.get(SERVICE, "traefik").await;
    assert_eq!(service["spec"]["ipFamilyPolicy"], "PreferDualStack");
    let spec = async || cluster.get(DEPLOYMENT, "traefik").await["spec"].clone();
    let container = async || spec().await["template"]["spec"]["containers"][0].clone();
    let pinned = container().await["image"].clone();
    assert!(pinned.as_str().unwrap().contains("@sha256:"), "{pinned}");

    let own = json!({"name": "TRAEFIK_ACCESSLOG", "value": "true"});
    let edited = json!({"name": "traefik", "image": "edited", "env": [own]});
    let edit = json!({"spec": {"replicas": 3, "template": {"spec": {"containers": [edited]}}}});
    cluster.edit(DEPLOYMENT, edit).await;
    cluster.delete(SERVICE, "traefik").await;
    assert_eq!(cluster.traefik(true).await, "");
    assert_eq!(cluster.present().await.len(), 6);
    assert_eq!(container().await["image"], "edited");

    let chosen = json!({"traefik": true, "traefikImage": "r.test/traefik:1"});
    assert_eq!(cluster.set(chosen).await, "");
    assert_eq!(container().await["image"], "r.test/traefik:1");
    assert!(container().await["env"].as_array().unwrap().contains(&own));
    assert_eq!(spec().await["replicas"], 3);
    assert_eq!(cluster.traefik(true).await, "");
    assert_eq!(container().await["image"], pinned);

    assert_eq!(cluster.set(json!({})).await, "");
    assert_eq!(cluster.present().await.len(), 0);
}

#[tokio::test]
async fn objects_of_others_are_neither_used_nor_removed() {
    let cluster = Cluster::start().await;
    let account =
        json!({"apiVersion": "v1", "kind": "ServiceAccount", "metadata": {"name": "traefik"}});
    cluster.create(ACCOUNT, account).await;
    let problem = cluster.traefik(true).await;
    assert!(
        problem.contains("ServiceAccount kube-system/traefik exists"),
        "{problem}"
    );
    assert_eq!(cluster.traefik(false).await, "");
    assert_eq!(cluster.present().await, ["serviceaccounts"]);
    cluster.delete(ACCOUNT, "traefik").await;

    cluster
        .create_class("internal", "traefik.io/ingress-controller")
        .await;
    let problem = cluster.traefik(true).await;
    assert!(problem.contains("IngressClass internal"), "{problem}");
    assert_eq!(cluster.present().await.len(), 0);
    cluster.delete(CLASS, "internal").await;

    cluster.create_class("nginx", "example.com/nginx").await;
    assert_eq!(cluster.traefik(true).await, "");
    assert_eq!(cluster.is_default().await, "false");

    let annotate = |key: &str, value: &str| json!({"metadata": {"annotations": {key: value}}});
    cluster
        .edit(DEPLOYMENT, annotate("meta.helm.sh/release-name", "mine"))
        .await;
    cluster
        .edit(SERVICE, annotate("pintle.io/prune", "false"))
        .await;
    assert!(cluster.traefik(true).await.contains("Deployment"));
    assert_eq!(cluster.traefik(false).await, "");
    assert_eq!(cluster.present().await, ["deployments", "services"]);
    assert!(!cluster.get(CLASS, "nginx").await.is_null());
}

#[tokio::test]
async fn nothing_is_installed_while_an_upgrade_can_be_rolled_back() {
    let cluster = Cluster::start().await;
    for (summary, installed) in [("upgrading", 0), ("", 6)] {
        let state = UpgradeState {
            summary: summary.to_owned(),
            ..UpgradeState::default()
        };
        let key = pintle_api::storage::key::UPGRADE;
        let txn = Txn {
            success: vec![Op::put(key, state.encode_to_vec())],
            ..Txn::default()
        };
        Datastore::from(cluster.0.store().clone())
            .txn(txn)
            .await
            .unwrap();
        let problem = cluster.traefik(true).await;
        assert_eq!(problem.contains("--finalize"), installed == 0, "{problem}");
        assert_eq!(cluster.present().await.len(), installed);
    }
}

#[tokio::test]
async fn the_leader_follows_the_setting_and_reports_a_conflict() {
    let (cluster, bundled) = (Cluster::start().await, Bundled::default());
    let (client, store) = (cluster.0.client(), cluster.0.store().clone().into());
    let set = async |is_on: bool| {
        let patch = Patch::Apply {
            manager: "test",
            configuration: json!({"apiVersion": "config.pintle.io/v1alpha1", "kind": config::KIND,
                "metadata": {"name": config::NAME}, "spec": {"localPathClass": is_on}}),
        };
        let gvr = config::RESOURCE;
        let patched = client.dyn_patch(&gvr, None, config::NAME, &patch, None);
        patched.await.unwrap();
    };
    let provisioner = async || cluster.get(STORAGE, "local-path").await["provisioner"].clone();
    let health = || bundled.status().map(|it| it.health());
    let test = async {
        set(true).await;
        eventually("no check", async || health() == Some(Health::Ok)).await;
        assert_eq!(provisioner().await, "local.pintle.io");
        set(false).await;
        eventually("a check", async || health().is_none()).await;
        assert_eq!(provisioner().await, Value::Null);

        let own = json!({"apiVersion": "storage.k8s.io/v1", "kind": "StorageClass",
            "metadata": {"name": "local-path"}, "provisioner": "rancher.io/local-path"});
        cluster.create(STORAGE, own).await;
        set(true).await;
        eventually("no conflict", async || health() == Some(Health::Degraded)).await;
        eventually("no Event", async || {
            let (events, all) = (Gvr::of("", "v1", "events"), ListParams::default());
            let (events, _) = client.dyn_list(&events, None, &all).await.unwrap();
            events.iter().any(|it| at(it, "/reason") == "AddonFailed")
        })
        .await;
        assert_eq!(provisioner().await, "rancher.io/local-path");
        cluster.delete(STORAGE, "local-path").await;
        eventually("no retry", async || health() == Some(Health::Ok)).await;
    };
    tokio::select! {
        () = Box::pin(bundled.run(&client, &store)) => panic!("it ended"),
        () = Box::pin(test) => {}
    }
    assert_eq!(health(), None);
}
