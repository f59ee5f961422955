//! Secrets through the life of a cluster, on control planes in this process.

use std::path::Path;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use k8s_openapi::api::core::v1::{Node, Secret};
use pintle_api::auth::UserInfo;
use pintle_api::storage::encryption::{ACTIVE_KEY, KeyId};
use pintle_client::{Client, ListParams};
use pintle_control_plane::encryption::{PAGE, SecretsError};
use pintle_control_plane::{ControlPlaneConfig, DatastoreConfig, snapshot};
use pintle_pki::clock;
use pintle_proto::admin::{SecretsAction, SecretsResponse};
use pintle_store::{Op, Txn};
use serde_json::json;

use crate::etcd;
use crate::harness::{self, Server, build, until};

const PASSWORD: &str = "correct-horse-battery";
/// More than a page.
const COUNT: usize = PAGE + 3;

fn config(directory: &Path, name: &str, pods: u8) -> ControlPlaneConfig {
    ControlPlaneConfig {
        data_dir: directory.join(name),
        kubeconfig: directory.join(format!("{name}.kubeconfig")),
        ..harness::config(directory, name, [83, pods])
    }
}

/// Gives the server a key file with a key for each of `keys`.
fn with_keys(config: &ControlPlaneConfig, keys: &[u8]) -> ControlPlaneConfig {
    let path = config.data_dir.with_extension("keys");
    let lines: Vec<_> = keys.iter().map(|key| STANDARD.encode([*key; 32])).collect();
    std::fs::write(&path, lines.join("\n")).unwrap();
    ControlPlaneConfig {
        secrets_key_file: Some(path),
        ..config.clone()
    }
}

async fn assert_lacks_key(config: &ControlPlaneConfig) {
    let error = build(config).await.unwrap_err();
    assert!(error.to_string().contains("this server lacks"), "{error}");
}

/// Whether a file below `path` holds the password, as the store would.
fn leaks(path: &Path) -> bool {
    if let Ok(entries) = std::fs::read_dir(path) {
        return entries.flatten().any(|entry| leaks(&entry.path()));
    }
    String::from_utf8_lossy(&std::fs::read(path).unwrap()).contains(&STANDARD.encode(PASSWORD))
}

impl Server {
    fn client(&self) -> Client {
        self.control_plane.client(UserInfo::apiserver())
    }

    async fn create_secrets(&self) {
        for index in 0..COUNT {
            let secret = json!({
                "metadata": {"name": format!("s{index}"), "namespace": "default"},
                "stringData": {"password": PASSWORD},
            });
            let secret: Secret = serde_json::from_value(secret).unwrap();
            self.client().create(&secret).await.unwrap();
        }
    }

    /// Reads from the watch cache and from the store.
    async fn assert_readable(&self) {
        let (client, namespace) = (self.client(), Some("default"));
        let all = ListParams::default();
        let (mut secrets, _) = client.list::<Secret>(namespace, &all).await.unwrap();
        assert_eq!(secrets.len(), COUNT);
        secrets.push(client.get(namespace, "s0").await.unwrap());
        for secret in secrets {
            assert_eq!(secret.data.unwrap()["password"].0, PASSWORD.as_bytes());
        }
    }

    /// Retries while the group elects a leader.
    async fn act(&self, action: SecretsAction) -> Result<SecretsResponse, String> {
        for _ in 0..20 {
            match self.control_plane.secrets(action).await {
                Err(SecretsError::Store(_)) => tokio::time::sleep(Duration::from_millis(200)).await,
                result => return result.map_err(|error| error.to_string()),
            }
        }
        panic!("no leader");
    }

    async fn rotate(&self) -> SecretsResponse {
        let report = self.act(SecretsAction::Rotate).await.unwrap();
        assert_eq!((report.plain, report.pending), (0, 0));
        report
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn secrets_survive_rotation_a_crash_and_a_restore() {
    let directory = tempfile::tempdir().unwrap();
    let first = config(directory.path(), "first", 1);
    let server = Server::run(&first).await;
    server.create_secrets().await;
    let initial = server.act(SecretsAction::Status).await.unwrap();
    assert_eq!(
        (initial.root_source.as_str(), initial.plain),
        ("cluster-ca", 0)
    );
    assert_ne!(server.rotate().await.key, initial.key);
    server.assert_readable().await;
    assert!(!leaks(&first.data_dir));
    // As after an upgrade from 0.1.0.
    let off = server.act(SecretsAction::Decrypt).await.unwrap();
    assert_eq!((off.key.as_str(), off.plain), ("", COUNT as u64));
    assert!(leaks(&first.data_dir));
    server.stop().await;

    let server = Server::run(&with_keys(&first, &[1])).await;
    assert_eq!(server.act(SecretsAction::Status).await.unwrap(), off);
    assert_eq!(server.rotate().await.root_source, "key-file");
    server.stop().await;

    // A rotation to the key 2 that was killed before it had rewritten anything.
    let store = pintle_store::Store::open(pintle_store::StoreConfig {
        data_dir: first.state_dir(),
        ..pintle_store::StoreConfig::default()
    });
    let store = Box::pin(store).await.unwrap();
    let root = pintle_api::storage::encryption::RootKey::new(&[2; 32]).fingerprint();
    let rotation = Txn {
        success: vec![Op::put(ACTIVE_KEY, KeyId::generate(root).to_vec())],
        ..Txn::default()
    };
    store.txn(rotation).await.unwrap();
    store.shutdown().await;
    drop(store);
    assert_lacks_key(&with_keys(&first, &[1])).await;
    assert_lacks_key(&with_keys(&first, &[2])).await;
    let server = Server::run(&with_keys(&first, &[2, 1])).await;
    server.assert_readable().await;
    until("the rotation ends", async || {
        let report = server.act(SecretsAction::Status).await.unwrap();
        (report.pending == 0).then_some(())
    })
    .await;

    let file = directory.path().join("snapshot");
    let mut out = std::fs::File::create(&file).unwrap();
    server
        .control_plane
        .write_snapshot(clock::now(), &mut out)
        .unwrap();
    server.stop().await;
    let restored = config(directory.path(), "restored", 1);
    snapshot::restore(&file, &restored.data_dir, clock::now()).unwrap();
    assert_lacks_key(&restored).await;
    let server = Server::run(&with_keys(&restored, &[2])).await;
    server.assert_readable().await;
    server.rotate().await;
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rotation_accounts_for_servers_that_are_down() {
    let directory = tempfile::tempdir().unwrap();
    let mut configs =
        ["a", "b", "c"].map(|name| config(directory.path(), name, name.as_bytes()[0]));
    let mut servers = vec![Server::run(&configs[0]).await];
    servers[0].create_secrets().await;
    for config in &mut configs[1..] {
        let address = format!("127.0.0.1:{}", config.raft_port);
        servers[0].admit(config).await;
        // Like a member that runs 0.1.0, it has published no keys.
        let refused = servers[0].act(SecretsAction::Rotate).await.unwrap_err();
        assert!(
            refused.contains(&format!("{address}: start it with")),
            "{refused}"
        );
        servers.push(Server::run(config).await);
    }
    until("all three vote", async || {
        let members = servers[0].control_plane.members().unwrap();
        members.iter().all(|it| it.voter).then_some(())
    })
    .await;

    servers.remove(2).stop().await;
    servers[1].rotate().await;
    servers.push(Server::run(&with_keys(&configs[2], &[1])).await);
    servers[2].assert_readable().await;

    servers.remove(1).stop().await;
    let refused = servers[1].act(SecretsAction::Rotate).await.unwrap_err();
    assert_eq!(
        refused.matches("the same secretsKeyFile").count(),
        2,
        "{refused}"
    );
    for server in servers {
        server.stop().await;
    }

    snapshot::recover(&configs[0].data_dir, clock::now(), |_| true).unwrap();
    let survivor = Server::run(&configs[0]).await;
    survivor.rotate().await;
    survivor.assert_readable().await;
    survivor.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn servers_of_an_external_etcd_need_the_key_file() {
    let Some(etcd) = etcd::Etcd::start() else {
        return;
    };
    let directory = tempfile::tempdir().unwrap();
    let on_etcd = |name| ControlPlaneConfig {
        datastore: Some(DatastoreConfig {
            address: etcd.address("etcd"),
            tls: None,
        }),
        ..config(directory.path(), name, 2)
    };
    // It begins the cluster, and is down from then on.
    let down = with_keys(&on_etcd("down"), &[1]);
    drop(build(&down).await.unwrap());
    assert_lacks_key(&on_etcd("keyless")).await;

    let server = Server::run(&with_keys(&on_etcd("up"), &[2, 1])).await;
    server.create_secrets().await;
    let node: Node = serde_json::from_value(json!({"metadata": {"name": "down"}})).unwrap();
    server.client().create(&node).await.unwrap();
    let refused = server.act(SecretsAction::Rotate).await.unwrap_err();
    assert!(refused.contains("kubectl delete node down"), "{refused}");
    let (client, params) = (server.client(), pintle_client::DeleteParams::default());
    client.delete::<Node>(None, "down", &params).await.unwrap();
    assert_eq!(server.rotate().await.root_source, "key-file");
    server.assert_readable().await;
    server.stop().await;
}
