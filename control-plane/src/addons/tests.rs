//! Passes over real directories against an API in this process.

use std::collections::BTreeSet;
use std::fs::{self, Permissions};
use std::os::unix::fs::{PermissionsExt as _, symlink};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use pintle_client::{DeleteParams, ListParams, Patch};
use pintle_kube_types::{GroupVersionResource as Gvr, Object};
use pintle_proto::admin::{Check, Health};
use rand::prelude::*;
use serde_json::{Value, json};
use tokio_util::sync::CancellationToken;

use super::directory::Directory;
use super::inventory::{Server, Shared};
use super::objects::PRUNE;
use super::reconciler::Reconciler;
use crate::ControlPlaneConfig;
use crate::cluster_config::ConfigFile;
use crate::testing::TestApi;

const MAPS: Gvr = Gvr::of("", "v1", "configmaps");

struct Machine {
    path: PathBuf,
    shared: Shared,
    reconciler: Reconciler,
}

impl Machine {
    /// A second call with the same name is a restart.
    fn start(api: &TestApi, name: &str) -> Self {
        let path = api.directory().join(name);
        fs::create_dir_all(&path).unwrap();
        chmod(api.directory(), 0o755);
        chmod(&path, 0o755);
        let server = Server {
            id: name.to_owned(),
            node: name.to_owned(),
        };
        let shared = Shared {
            store: api.store().clone().into(),
            server,
        };
        Self {
            path,
            reconciler: Reconciler::new(&api.client(), shared.clone()),
            shared,
        }
    }

    fn write(&self, name: &str, bytes: impl AsRef<[u8]>) {
        fs::write(self.path.join(name), bytes).unwrap();
        chmod(&self.path.join(name), 0o644);
        // The kernel's own timestamps are too coarse for consecutive writes.
        fs::File::open(self.path.join(name))
            .unwrap()
            .set_modified(SystemTime::now())
            .unwrap();
    }

    fn remove(&self, name: &str) {
        fs::remove_file(self.path.join(name)).unwrap();
    }

    async fn pass(&mut self, may_prune: bool) -> Check {
        let mut directory = Directory::new(self.path.clone());
        directory.list();
        self.reconciler
            .pass(directory.read(), may_prune)
            .await
            .check(&self.path, &self.shared)
    }

    async fn settle(&mut self, health: Health, detail: &str) {
        self.pass(true).await;
        let check = self.pass(true).await;
        assert!(
            check.health() == health && check.detail.contains(detail),
            "{detail}: {check:?}"
        );
    }
}

fn chmod(path: &Path, mode: u32) {
    fs::set_permissions(path, Permissions::from_mode(mode)).unwrap();
}

fn map(name: &str, value: &str) -> String {
    format!(
        "---\napiVersion: v1\nkind: ConfigMap\nmetadata:\n  name: {name}\ndata:\n  key: '{value}'\n"
    )
}

/// The ConfigMaps of the default namespace, as `NAME=VALUE`.
async fn maps(api: &TestApi) -> String {
    let (all, _) = api
        .client()
        .dyn_list(&MAPS, Some("default"), &ListParams::default())
        .await
        .unwrap();
    let show = |it: &Object| {
        format!(
            "{}={}",
            it.name().unwrap(),
            it.str_at(&["data", "key"]).unwrap_or_default()
        )
    };
    all.iter().map(show).collect::<Vec<_>>().join(" ")
}

async fn patch(api: &TestApi, name: &str, patch: Value) -> Object {
    api.client()
        .dyn_patch(&MAPS, Some("default"), name, &Patch::Merge(patch), None)
        .await
        .unwrap()
}

/// A server that has applied `a=1 b=1` from one.yaml.
async fn applied() -> (TestApi, Machine) {
    let api = TestApi::start().await;
    let mut machine = Machine::start(&api, "n0");
    machine.write("one.yaml", map("a", "1") + &map("b", "1"));
    machine.settle(Health::Ok, "objects applied: 2").await;
    (api, machine)
}

#[tokio::test]
async fn a_save_is_applied_and_a_restart_is_not() {
    let (api, _) = applied().await;
    patch(&api, "a", json!({"data": {"key": "edited", "other": "x"}})).await;
    let mut machine = Machine::start(&api, "n0");
    machine.settle(Health::Ok, "").await;
    assert_eq!(maps(&api).await, "a=edited b=1");
    machine.write("one.yaml", map("a", "1"));
    assert!(
        machine
            .pass(false)
            .await
            .detail
            .contains("about to prune: ConfigMap default/b")
    );
    assert_eq!(maps(&api).await, "a=1 b=1");
    machine.write("one.yaml", map("a", "1").replace("key", "new"));
    machine.settle(Health::Ok, "objects applied: 1").await;
    assert_eq!(
        patch(&api, "a", json!({})).await.0["data"],
        json!({"new": "1", "other": "x"})
    );
    machine.remove("one.yaml");
    machine.settle(Health::Ok, "objects applied: 0").await;
    assert_eq!(maps(&api).await, "");
}

#[tokio::test]
async fn a_manifest_is_applied_in_any_case_of_its_extension_or_refused_for_its_name() {
    let (api, mut machine) = applied().await;
    machine.write("two.YAML", map("c", "1"));
    machine.write("README", "These are the add-ons.");
    machine.write("notes.txt", "kind: of notes");
    machine.write("three.yaml.off", map("d", "1"));
    machine.settle(Health::Ok, "objects applied: 3").await;
    for name in [".YAML", "three", "three.yaml.txt", "three.yaml "] {
        machine.write(name, map("d", "1"));
        let detail = format!("refused for its name: {name}");
        machine.settle(Health::Degraded, &detail).await;
        machine.remove(name);
    }
    // A refused file keeps nothing else from being applied or pruned.
    machine.write(".yaml", map("d", "1"));
    machine.write("one.yaml", map("a", "2"));
    machine.settle(Health::Degraded, "refused").await;
    assert_eq!(maps(&api).await, "a=2 c=1");
}

#[tokio::test]
async fn objects_survive_renames_moves_and_backup_files() {
    let (api, mut machine) = applied().await;
    let before = patch(&api, "b", json!({})).await;
    fs::rename(machine.path.join("one.yaml"), machine.path.join("two.YML")).unwrap();
    for name in [
        "one.yaml~",
        "one.yaml.bak",
        "#one.yaml#",
        ".#one.yaml",
        "one.yaml.dpkg-old",
    ] {
        machine.write(name, map("a", "old"));
    }
    machine.settle(Health::Ok, "ignored: #one.yaml#").await;
    machine.write("copy.yaml", map("a", "old"));
    machine
        .settle(Health::Degraded, "declared differently in copy.yaml")
        .await;
    machine.write("two.YML", map("a", "1"));
    machine.write("copy.yaml", map("b", "1") + "[");
    machine
        .settle(Health::Degraded, "copy.yaml: invalid YAML")
        .await;
    machine.write(
        "copy.yaml",
        map("a", "1") + &map("b\n  namespace: default", "1"),
    );
    machine.settle(Health::Ok, "objects applied: 2").await;
    assert_eq!(maps(&api).await, "a=1 b=1");
    assert_eq!(patch(&api, "b", json!({})).await, before);
}

#[tokio::test]
async fn a_damaged_file_changes_nothing() {
    let (api, mut machine) = applied().await;
    for (text, problem) in [
        (String::new(), "empty"),
        (map("a", "1") + "\0\0\0\n", "NUL"),
        ("404: Not Found\n".to_owned(), "one.yaml: invalid"),
        (map("a", "2").trim_end().to_owned(), "looks truncated"),
        (map("a", "2") + "dta: {}\n", "dta"),
        (map("a", "2") + "data: {}\n", "duplicate"),
        (map("a", "2").replace("v1", "v2"), "(v2)"),
        (map("a\n  namespace: 7", "2"), "metadata.namespace"),
        (
            map("a\n  annotations: {pintle.io/prune: false}", "2"),
            "metadata.annotations",
        ),
        (
            map("a\n  annotations: {pintle.io/prune: never}", "2"),
            "invalid pintle.io/prune",
        ),
        (map("\"\\e[2J\"", "2"), "default/ [2J"),
    ] {
        machine.write("one.yaml", text);
        machine.settle(Health::Degraded, problem).await;
        assert_eq!(maps(&api).await, "a=1 b=1", "{problem}");
    }
    machine.remove("one.yaml");
    symlink("unmounted/one.yaml", machine.path.join("one.yaml")).unwrap();
    machine
        .settle(Health::Degraded, "one.yaml: failed to read")
        .await;
    machine.remove("one.yaml");
    fs::create_dir(machine.path.join("sub")).unwrap();
    machine.settle(Health::Degraded, "sub: ").await;
    assert_eq!(maps(&api).await, "a=1 b=1");
}

#[tokio::test]
async fn a_missing_or_replaced_directory_prunes_nothing() {
    let (api, mut machine) = applied().await;
    fs::rename(&machine.path, api.directory().join("unmounted")).unwrap();
    let mut restarted = Machine::start(&api, "n0");
    machine.settle(Health::Degraded, "missing: one.yaml").await;
    fs::remove_dir(&machine.path).unwrap();
    restarted
        .settle(Health::Degraded, "no such directory; missing: one.yaml")
        .await;
    let mut machine = Machine::start(&api, "n0");
    machine.write("two.yaml", map("c", "1"));
    machine.settle(Health::Degraded, "missing: one.yaml").await;
    assert_eq!(maps(&api).await, "a=1 b=1 c=1");
    machine.write("one.yaml", "# removed\n".repeat(500));
    machine.settle(Health::Ok, "").await;
    assert_eq!(maps(&api).await, "c=1");
}

#[tokio::test]
async fn servers_that_differ_neither_fight_nor_prune() {
    let (api, mut first) = applied().await;
    let mut second = Machine::start(&api, "n1");
    second
        .settle(Health::Ok, "only on other servers: one.yaml on n0")
        .await;
    second.write("one.yaml", map("a", "0"));
    second
        .settle(Health::Degraded, "applied version: one.yaml on n1")
        .await;
    assert_eq!(maps(&api).await, "a=1 b=1");
    second.write("one.yaml", map("a", "2"));
    for machine in [&mut second, &mut first] {
        machine
            .settle(Health::Degraded, "applied version: one.yaml on n0")
            .await;
    }
    first.remove("one.yaml");
    first.settle(Health::Ok, "one.yaml on n1").await;
    assert_eq!(maps(&api).await, "a=2");

    // n1 is not a member of the store's group, as after its removal or a restore.
    let (config, client) = (ControlPlaneConfig::default(), api.client());
    let (store, endpoint) = (&first.shared.store, config.local_endpoint(config.port));
    let guards = crate::guards::Guards::new(&config, &client, store, "n0".to_owned(), endpoint);
    let members = Box::pin(ConfigFile::open(&config, &client, store, guards)).await;
    first.shared.release_departed(&members).await.unwrap();
    first.settle(Health::Ok, "").await;
    assert!(first.shared.read().unwrap().0.is_empty());
    assert_eq!(maps(&api).await, "a=2");
}

#[tokio::test]
async fn foreign_and_protected_objects_are_kept() {
    let (api, mut machine) = applied().await;
    let existing = Object::from_value(
        json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "c"}}),
    )
    .unwrap();
    api.client()
        .dyn_create(&MAPS, Some("default"), None, None, existing)
        .await
        .unwrap();
    patch(
        &api,
        "a",
        json!({"metadata": {"labels": {"kustomize.toolkit.fluxcd.io/name": "x"}}}),
    )
    .await;
    patch(
        &api,
        "b",
        json!({"metadata": {"annotations": {PRUNE: "false"}}}),
    )
    .await;
    machine.write(
        "one.yaml",
        ["a", "b", "c", "d", "e", "f"]
            .map(|it| map(it, "2"))
            .concat(),
    );
    machine
        .settle(
            Health::Ok,
            "left to another tool: ConfigMap default/a (Flux)",
        )
        .await;
    patch(
        &api,
        "d",
        json!({"metadata": {"finalizers": ["example.com/teardown"]}}),
    )
    .await;
    let owner = patch(&api, "e", json!({})).await;
    let claim = json!({
        "apiVersion": "v1", "kind": "PersistentVolumeClaim",
        "metadata": {"name": "data", "ownerReferences": [{"apiVersion": "v1", "kind": "ConfigMap", "name": "e", "uid": owner.uid()}]},
        "spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Mi"}}},
    });
    machine.write("claim.json", claim.to_string());
    machine.remove("one.yaml");
    machine
        .settle(
            Health::Ok,
            "default/c (not created from a file), and 2 more",
        )
        .await;
    assert_eq!(maps(&api).await, "a=1 b=2 c=2 d=2 e=2");
    machine.remove("claim.json");
    machine
        .settle(Health::Ok, "default/data (may hold data)")
        .await;
}

const DATABASE: &str = "
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: db, finalizers: [example.com/hold]}
spec:
  selector: {matchLabels: {app: db}}
  template:
    metadata: {labels: {app: db}}
    spec:
      serviceAccountName: db
      containers: [{name: db, image: db, envFrom: [{secretRef: {name: login}}, {configMapRef: {name: late}}]}]
---
{apiVersion: v1, kind: Secret, metadata: {name: login}}
---
{apiVersion: v1, kind: Secret, metadata: {name: db}}
---
{apiVersion: v1, kind: ServiceAccount, metadata: {name: db}}
---
{apiVersion: v1, kind: Service, metadata: {name: sql}, spec: {selector: {app: db}, ports: [{port: 1}]}}
---
{apiVersion: v1, kind: Service, metadata: {name: web}, spec: {selector: {app: web}, ports: [{port: 1}]}}
---
{apiVersion: networking.k8s.io/v1, kind: NetworkPolicy, metadata: {name: deny}, spec: {podSelector: {}}}
---
{apiVersion: rbac.authorization.k8s.io/v1, kind: Role, metadata: {name: peers}}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {name: peers}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: peers}
subjects: [{kind: ServiceAccount, name: db}]
";

#[tokio::test]
async fn a_kept_stateful_set_keeps_what_it_uses() {
    let (api, mut machine) = applied().await;
    machine.write("db.yaml", DATABASE);
    machine.write("late.yaml", map("late", "1"));
    machine.settle(Health::Ok, "objects applied: 12").await;
    machine.remove("db.yaml");
    machine.settle(Health::Ok, "(used by StatefulSet db)").await;
    machine.remove("late.yaml");
    machine.remove("one.yaml");
    machine.settle(Health::Ok, "").await;
    assert_eq!(maps(&api).await, "late=1");
    for (group, resource, name, is_kept) in [
        ("", "secrets", "login", true),
        ("", "secrets", "db", false),
        ("", "serviceaccounts", "db", true),
        ("", "services", "sql", true),
        ("", "services", "web", false),
        ("networking.k8s.io", "networkpolicies", "deny", true),
        ("rbac.authorization.k8s.io", "rolebindings", "peers", true),
        ("rbac.authorization.k8s.io", "roles", "peers", true),
    ] {
        let (client, gvr) = (api.client(), Gvr::of(group, "v1", resource));
        let found = client.dyn_get(&gvr, Some("default"), name).await;
        assert_eq!(found.is_ok(), is_kept, "{resource} {name}");
    }
}

#[tokio::test]
async fn a_tenants_stateful_set_keeps_no_binding_of_an_account_that_it_names() {
    let (api, mut machine) = applied().await;
    let (set, rest) = DATABASE.split_once("---").unwrap();
    let set = Object::from_value(pintle_yaml::from_str(set).unwrap()).unwrap();
    let (client, sets) = (api.client(), Gvr::of("apps", "v1", "statefulsets"));
    let created = client.dyn_create(&sets, Some("default"), None, None, set);
    created.await.unwrap();
    machine.write("db.yaml", rest);
    machine.settle(Health::Ok, "objects applied: 10").await;
    machine.remove("db.yaml");
    machine.settle(Health::Ok, "(used by StatefulSet db)").await;
    for (group, resource, name, is_kept) in [
        ("", "serviceaccounts", "db", true),
        ("rbac.authorization.k8s.io", "rolebindings", "peers", false),
        ("rbac.authorization.k8s.io", "roles", "peers", false),
    ] {
        let gvr = Gvr::of(group, "v1", resource);
        let found = client.dyn_get(&gvr, Some("default"), name).await;
        assert_eq!(found.is_ok(), is_kept, "{resource} {name}");
    }
}

/// In the worst order, with a webhook that has no endpoints and a namespace on a cluster-scoped object.
const OPERATOR: &str = "
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingWebhookConfiguration
metadata: {name: hook, namespace: shop}
webhooks:
- name: hook.example.com
  admissionReviewVersions: [v1]
  sideEffects: None
  clientConfig: {service: {namespace: shop, name: hook}}
  rules: [{apiGroups: ['*'], apiVersions: [v1], operations: ['*'], resources: [widgets, configmaps]}]
---
{apiVersion: example.com/v1, kind: Widget, metadata: {name: w, namespace: shop}}
---
{apiVersion: v1, kind: ConfigMap, metadata: {name: settings, namespace: shop}}
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: widgets.example.com}
spec:
  group: example.com
  scope: Namespaced
  names: {kind: Widget, plural: widgets}
  versions: [{name: v1, served: true, storage: true, schema: {openAPIV3Schema: {type: object}}}]
---
{apiVersion: v1, kind: Namespace, metadata: {name: shop}}
";

#[tokio::test]
async fn an_operator_is_installed_from_one_file_and_its_data_is_kept() {
    let api = TestApi::start().await;
    let (server, client) = (api.server().clone(), api.client());
    tokio::spawn(async move { server.run(CancellationToken::new()).await });
    let mut machine = Machine::start(&api, "n0");
    machine.write("operator.yaml", OPERATOR);
    let until = async |machine: &mut Machine, detail: &str| {
        pintle_wait::retry(async || {
            let found = machine.pass(true).await.detail;
            found.contains(detail).then_some(()).ok_or(found)
        })
        .await;
    };
    until(&mut machine, "failed calling webhook").await;
    client
        .dyn_get(&MAPS, Some("shop"), "settings")
        .await
        .unwrap();
    let hooks = Gvr::of(
        "admissionregistration.k8s.io",
        "v1",
        "validatingwebhookconfigurations",
    );
    client
        .dyn_delete(&hooks, None, "hook", &DeleteParams::default())
        .await
        .unwrap();
    until(&mut machine, "objects applied: 5").await;
    machine.remove("operator.yaml");
    until(
        &mut machine,
        "not pruned: Namespace shop (may hold data), CustomResourceDefinition",
    )
    .await;
    let widgets = Gvr::of("example.com", "v1", "widgets");
    assert!(
        client
            .dyn_list(&widgets, None, &ListParams::default())
            .await
            .unwrap()
            .0
            .is_empty()
    );
}

#[tokio::test]
async fn paths_that_others_can_write_are_refused() {
    let (api, mut machine) = applied().await;
    let other = Machine::start(&api, "elsewhere");
    other.write("target", map("c", "1"));
    machine.remove("one.yaml");
    symlink("../elsewhere/target", machine.path.join("one.yaml")).unwrap();
    for (path, mode) in [
        (other.path.join("target"), 0o664),
        (other.path.clone(), 0o775),
        (machine.path.clone(), 0o1777),
        (api.directory().to_owned(), 0o757),
    ] {
        chmod(&path, mode);
        machine
            .settle(Health::Degraded, "a user other than root")
            .await;
        assert_eq!(maps(&api).await, "a=1 b=1");
        chmod(&path, 0o755);
    }
    machine.settle(Health::Ok, "").await;
    assert_eq!(maps(&api).await, "c=1");
}

#[test]
fn notations_and_encodings_give_the_same_objects() {
    let parse = |bytes: &[u8]| super::document::parse(bytes).map(|it| it.objects);
    let expected = parse(OPERATOR.as_bytes()).unwrap();
    let windows = format!("\u{feff}---\n# comment\n---{OPERATOR}---\n").replace('\n', "\r\n");
    let mut items: Vec<_> = expected.iter().map(|(_, it)| it.to_value()).collect();
    items[0]["metadata"]["resourceVersion"] = "7".into();
    for bytes in [
        windows.encode_utf16().flat_map(u16::to_le_bytes).collect(),
        windows.into_bytes(),
        json!({"kind": "List", "items": items})
            .to_string()
            .into_bytes(),
    ] {
        assert_eq!(parse(&bytes).unwrap(), expected);
    }
    let mut random = StdRng::seed_from_u64(1);
    for _ in 0..300 {
        let mut bytes = OPERATOR.as_bytes().to_vec();
        *bytes.choose_mut(&mut random).unwrap() = *b"\n :-[{&*#'7".choose(&mut random).unwrap();
        bytes.truncate(random.random_range(0..2 * OPERATOR.len()));
        assert!(
            parse(&bytes)
                .unwrap_or_default()
                .iter()
                .all(|(_, it)| it.name().is_some())
        );
    }
}

#[tokio::test]
async fn the_cluster_has_the_union_of_the_directories_whatever_is_interrupted() {
    let api = TestApi::start().await;
    let mut random = StdRng::seed_from_u64(1);
    for round in 0..20 {
        let mut union = BTreeSet::new();
        for name in ["n0", "n1"] {
            let mut machine = Machine::start(&api, name);
            for file in ["one.yaml", "two.yaml"] {
                let mut names = vec!["a", "b", "c", "d"];
                names.retain(|_| random.random_bool(0.2));
                union.extend(names.iter().map(|it| format!("{it}=1")));
                machine.write(
                    file,
                    names
                        .iter()
                        .fold("#\n".to_owned(), |text, it| text + &map(it, "1")),
                );
            }
            let crash = Duration::from_millis(random.random_range(0..10));
            tokio::time::timeout(crash, machine.pass(true)).await.ok();
            // Waits for a write that is still in flight.
            machine
                .shared
                .store
                .txn(pintle_store::Txn {
                    compares: Vec::new(),
                    success: vec![pintle_store::Op::put("/barrier", "")],
                    failure: Vec::new(),
                })
                .await
                .unwrap();
        }
        let [mut first, mut second] = ["n0", "n1"].map(|it| Machine::start(&api, it));
        for _ in 0..4 {
            tokio::join!(first.pass(true), second.pass(true));
        }
        assert_eq!(
            maps(&api).await,
            Vec::from_iter(union).join(" "),
            "round {round}"
        );
    }
}
