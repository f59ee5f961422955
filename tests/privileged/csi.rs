//! CSI on the node, with a test driver: registration, the calls and their fields, and faults.

mod cluster;
mod driver;
mod faults;

use std::collections::HashMap;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::process::Command;

use nix::sys::signal::Signal;
use pintle_proto::csi::node_service_capability::rpc::Type as Capability;
use pintle_proto::csi::volume_capability::access_mode::Mode;
use pintle_proto::csi::volume_capability::{AccessType, MountVolume};
use serde_json::{Value, json};
use sha2::{Digest, Sha256};

use crate::harness::node::text;
use cluster::{CLAIMS, CSI_NODE, Cluster, DRIVER, NODE, SECRETS, claim, pod, string};
use driver::Driver;

const NODE_IDS: &str = "csi.volume.kubernetes.io/nodeid";
const TOKENS: &str = "csi.storage.k8s.io/serviceAccount.tokens";

/// Waits until the Node and the CSINode describe the test driver, and no other.
fn wait_published(cluster: &mut Cluster, node_id: &str, count: u32) {
    let drivers = json!([{
        "name": DRIVER,
        "nodeID": node_id,
        "topologyKeys": ["example.com/zone"],
        "allocatable": {"count": count},
    }]);
    let ids = json!({DRIVER: node_id}).to_string();
    cluster.wait(&format!("the CSINode has {drivers}"), |it| {
        let (node, csi_node) = (&it.get(NODE)["metadata"], it.get(CSI_NODE));
        csi_node["spec"]["drivers"] == drivers
            && csi_node["metadata"]["ownerReferences"][0]["uid"] == node["uid"]
            && node["labels"]["example.com/zone"] == "a"
            && node["annotations"][NODE_IDS] == ids
    });
}

fn notifications(driver: &Driver) -> usize {
    driver.state().notifications.len()
}

#[test]
fn drivers_register_and_deregister() {
    let spec = json!({"nodeAllocatableUpdatePeriodSeconds": 3600});
    let Some(mut cluster) = Cluster::start(&spec) else {
        return;
    };
    cluster.wait("the CSINode exists", |it| !it.get(CSI_NODE).is_null());
    assert!(!cluster.kubelet("").exists());
    cluster.driver.state().max_volumes = 3;
    cluster.driver.start();
    wait_published(&mut cluster, "id-1", 3);
    cluster.wait("the registrar is notified", |it| {
        notifications(&it.driver) == 1
    });
    assert!(cluster.driver.state().notifications[0].plugin_registered);

    for (name, plugin_type, version, zone, reason) in [
        (
            "dra",
            "OtherPlugin",
            "1.0.0",
            "a",
            "no handler registered for plugin type: OtherPlugin",
        ),
        (
            "old",
            "CSIPlugin",
            "0.3.0",
            "a",
            "None of the versions specified",
        ),
        (
            "far",
            "CSIPlugin",
            "1.0.0",
            "b",
            "detected topology value collision",
        ),
    ] {
        let mut other = Driver::new(name, &cluster.node);
        other.state().plugin_type = plugin_type.to_owned();
        other.state().version = version.to_owned();
        other.state().zone = zone.to_owned();
        other.start();
        cluster.wait("the refusal", |_| notifications(&other) > 0);
        let status = other.state().notifications[0].clone();
        assert!(
            !status.plugin_registered && status.error.contains(reason),
            "{status:?}"
        );
    }

    // Those three have left stale sockets. A restart of the agent changes no object.
    let before = cluster.get(CSI_NODE);
    cluster.node.restart(Signal::SIGKILL);
    cluster.wait("the driver registers again", |it| {
        notifications(&it.driver) == 2
    });
    assert_eq!(cluster.get(CSI_NODE), before);

    cluster.driver.state().node_id = "id-2".to_owned();
    cluster.driver.start();
    wait_published(&mut cluster, "id-2", 3);
    cluster.delete(CSI_NODE);
    wait_published(&mut cluster, "id-2", 3);

    // An attachment that finds no slot refreshes the limit before its period ends.
    cluster.driver.state().max_volumes = 1;
    cluster.driver.state().is_exhausted = true;
    cluster.create_claim("data", "ReadWriteOnce", "Filesystem");
    cluster.create_pod(&pod("late", claim("data"), "true"));
    wait_published(&mut cluster, "id-2", 1);
    cluster.remove_pods();

    fs::remove_file(cluster.driver.registration_socket()).unwrap();
    cluster.wait("the driver is deregistered", |it| {
        it.get(CSI_NODE)["spec"]["drivers"][0].is_null()
            && it.get(NODE)["metadata"]["annotations"][NODE_IDS].is_null()
    });
}

#[test]
#[ignore = "full: waits for the shortest update period and for a heartbeat"]
fn the_limit_is_refreshed_and_a_recreated_node_gets_its_drivers() {
    let spec = json!({"nodeAllocatableUpdatePeriodSeconds": 10});
    let Some(mut cluster) = Cluster::start(&spec) else {
        return;
    };
    cluster.driver.state().max_volumes = 3;
    cluster.driver.start();
    wait_published(&mut cluster, "id-1", 3);
    cluster.driver.state().max_volumes = 5;
    wait_published(&mut cluster, "id-1", 5);
    cluster.delete(NODE);
    // A deleted Node registers again only after a restart.
    cluster.node.restart(Signal::SIGKILL);
    wait_published(&mut cluster, "id-1", 5);
}

fn map(pairs: &[(&str, &str)]) -> HashMap<String, String> {
    let pairs = pairs.iter();
    pairs
        .map(|(key, value)| ((*key).to_owned(), (*value).to_owned()))
        .collect()
}

fn create_secret(cluster: &Cluster, name: &str) {
    let data = json!({"password": format!("csi-password-{name}")});
    cluster.create(
        SECRETS,
        &json!({"metadata": {"name": name}, "stringData": data}),
    );
}

fn read_json(cluster: &Cluster, path: &str) -> Value {
    serde_json::from_slice(&fs::read(cluster.kubelet(path)).unwrap()).unwrap()
}

#[test]
fn a_claim_is_staged_published_and_expanded() {
    let spec = json!({
        "podInfoOnMount": true,
        "tokenRequests": [{"audience": "vault"}],
        "serviceAccountTokenInSecrets": true,
    });
    let Some(mut cluster) = Cluster::start(&spec) else {
        return;
    };
    cluster.driver.state().capabilities.extend([
        Capability::ExpandVolume,
        Capability::GetVolumeStats,
        Capability::SingleNodeMultiWriter,
    ]);
    cluster.driver.start();
    let secret = |name: &str| {
        create_secret(&cluster, name);
        json!({"namespace": "default", "name": name})
    };
    cluster.source = json!({
        "fsType": "ext4",
        "volumeAttributes": {"pool": "fast"},
        "nodeStageSecretRef": secret("stage"),
        "nodePublishSecretRef": secret("publish"),
        "nodeExpandSecretRef": secret("expand"),
    });
    let id = cluster.create_claim("data", "ReadWriteOnce", "Filesystem");
    let mut writer = pod("writer", claim("data"), "echo hello >/data/file");
    writer["spec"]["securityContext"] = json!({"runAsUser": 1000, "fsGroup": 2000});
    let uid = cluster.create_pod(&writer);
    let file = cluster.driver.volume(&id).join("file");
    cluster.wait("the pod has written", |_| {
        fs::read(&file).is_ok_and(|it| it == b"hello\n")
    });
    assert_eq!(fs::metadata(&file).unwrap().gid(), 2000);

    let staged = format!(
        "plugins/kubernetes.io/csi/{DRIVER}/{}",
        hex::encode(Sha256::digest(&id))
    );
    let published = format!("pods/{uid}/volumes/kubernetes.io~csi/{id}");
    let stage = cluster.driver.state().stages[0].clone();
    assert_eq!(
        stage.staging_target_path,
        format!("/var/lib/kubelet/{staged}/globalmount")
    );
    assert_eq!(stage.publish_context, map(&[("lun", "7")]));
    assert_eq!(stage.volume_context, map(&[("pool", "fast")]));
    assert_eq!(stage.secrets, map(&[("password", "csi-password-stage")]));
    let capability = stage.volume_capability.unwrap();
    assert_eq!(
        capability.access_mode.unwrap().mode(),
        Mode::SingleNodeMultiWriter
    );
    let mount = MountVolume {
        fs_type: "ext4".to_owned(),
        mount_flags: vec!["noatime".to_owned()],
        volume_mount_group: String::new(),
    };
    assert_eq!(capability.access_type, Some(AccessType::Mount(mount)));
    let publish = cluster.driver.state().publishes[0].clone();
    assert_eq!(
        publish.target_path,
        format!("/var/lib/kubelet/{published}/mount")
    );
    assert_eq!(publish.staging_target_path, stage.staging_target_path);
    assert_eq!(publish.publish_context, stage.publish_context);
    assert_eq!(publish.secrets["password"], "csi-password-publish");
    assert!(!publish.readonly);
    let context = map(&[
        ("pool", "fast"),
        ("csi.storage.k8s.io/pod.name", "writer"),
        ("csi.storage.k8s.io/pod.namespace", "default"),
        ("csi.storage.k8s.io/pod.uid", uid.as_str()),
        ("csi.storage.k8s.io/serviceAccount.name", "default"),
        ("csi.storage.k8s.io/ephemeral", "false"),
    ]);
    assert_eq!(publish.volume_context, context);
    let tokens: Value = serde_json::from_str(&publish.secrets[TOKENS]).unwrap();
    let token = string(&tokens["vault"]["token"]);
    let review = json!({"spec": {"token": token, "audiences": ["vault"]}});
    let review = cluster.create("/apis/authentication.k8s.io/v1/tokenreviews", &review);
    assert_eq!(
        review["status"]["user"]["username"],
        "system:serviceaccount:default:default"
    );
    for directory in [staged, published] {
        let data = read_json(&cluster, &format!("{directory}/vol_data.json"));
        assert_eq!(data["driverName"], DRIVER);
        assert_eq!(data["volumeHandle"], id);
    }

    // A second pod shares the staged volume.
    let source = json!({"persistentVolumeClaim": {"claimName": "data", "readOnly": true}});
    cluster.create_pod(&pod("reader", source, "grep hello /data/file"));
    cluster.wait_ready("reader");
    assert_eq!(cluster.driver.state().stages.len(), 1);
    assert!(cluster.driver.state().publishes.last().unwrap().readonly);

    let path = format!("{CLAIMS}/data");
    let grown = json!({"spec": {"resources": {"requests": {"storage": "2Mi"}}}});
    cluster.send("PATCH", &path, &grown);
    cluster.wait("the claim has grown", |it| {
        it.get(&path)["status"]["capacity"]["storage"] == "2Mi"
    });
    let expansion = cluster.driver.state().expansions[0].clone();
    assert_eq!(expansion.capacity_range.unwrap().required_bytes, 2 << 20);
    assert_eq!(
        expansion.secrets,
        map(&[("password", "csi-password-expand")])
    );

    let metrics = cluster
        .node
        .kubectl(&format!("get --raw {NODE}/proxy/metrics"));
    for (name, value) in [("used_bytes", 123), ("inodes_free", 43)] {
        let labels = r#"namespace="default",persistentvolumeclaim="data""#;
        let series = format!("kubelet_volume_stats_{name}{{{labels}}} {value}");
        assert!(metrics.contains(&series), "no {series} in\n{metrics}");
    }

    let mut grep = Command::new("grep");
    grep.args([
        "-rlsF",
        "--exclude-dir=images",
        "--exclude-dir=rootfs",
        "--devices=skip",
    ]);
    grep.args(["-e", "csi-password-", "-e", token]);
    grep.args(["data", "log"].map(|name| cluster.node.path(name)));
    assert_eq!(text(&grep.output().unwrap().stdout), "");

    cluster.remove_pods();
    assert_eq!(fs::read_to_string(file).unwrap(), "hello\n");
    cluster.remove_claims();
}

#[test]
fn block_and_inline_volumes_are_published() {
    let spec = json!({
        "volumeLifecycleModes": ["Persistent", "Ephemeral"],
        "tokenRequests": [{"audience": ""}],
    });
    let Some(mut cluster) = Cluster::start(&spec) else {
        return;
    };
    let more = [
        Capability::SingleNodeMultiWriter,
        Capability::VolumeMountGroup,
    ];
    cluster.driver.state().capabilities.extend(more);
    cluster.driver.start();
    let id = cluster.create_claim("disk", "ReadWriteOncePod", "Block");
    let mut raw = pod(
        "raw",
        claim("disk"),
        "echo raw | dd of=/dev/xvda conv=fsync",
    );
    let container = &mut raw["spec"]["containers"][0];
    container["volumeMounts"] = json!([]);
    container["volumeDevices"] = json!([{"name": "data", "devicePath": "/dev/xvda"}]);
    let uid = cluster.create_pod(&raw);
    let disk = cluster.driver.volume(&id).join("disk");
    cluster.wait("the pod has written", |_| {
        fs::read(&disk).is_ok_and(|it| it.starts_with(b"raw\n"))
    });
    let publish = cluster.driver.state().publishes[0].clone();
    let devices = "/var/lib/kubelet/plugins/kubernetes.io/csi/volumeDevices";
    assert_eq!(
        publish.staging_target_path,
        format!("{devices}/staging/{id}")
    );
    assert_eq!(publish.target_path, format!("{devices}/publish/{id}/{uid}"));
    let mode = publish
        .volume_capability
        .unwrap()
        .access_mode
        .unwrap()
        .mode();
    assert_eq!(mode, Mode::SingleNodeSingleWriter);
    let link = cluster.kubelet(&format!("pods/{uid}/volumeDevices/kubernetes.io~csi/{id}"));
    assert_ne!(fs::metadata(link).unwrap().rdev(), 0);

    // The Secret is created after the pod.
    let source = json!({"csi": {"driver": DRIVER, "fsType": "ext4", "nodePublishSecretRef": {"name": "late"}}});
    let mut inline = pod("inline", source, "echo inline >/data/file");
    inline["spec"]["securityContext"] = json!({"fsGroup": 2000});
    let uid = cluster.create_pod(&inline);
    create_secret(&cluster, "late");
    let id = format!("csi-{}", hex::encode(Sha256::digest(format!("{uid}data"))));
    let file = cluster.driver.volume(&id).join("file");
    cluster.wait("the pod has written", |_| file.exists());
    let publish = cluster.driver.state().publishes.last().unwrap().clone();
    assert_eq!(publish.staging_target_path, "");
    assert_eq!(publish.secrets, map(&[("password", "csi-password-late")]));
    assert_eq!(publish.volume_context.keys().collect::<Vec<_>>(), [TOKENS]);
    let access = publish.volume_capability.unwrap().access_type;
    assert!(matches!(access, Some(AccessType::Mount(it)) if it.volume_mount_group == "2000"));
    assert_eq!(fs::metadata(cluster.driver.volume(&id)).unwrap().gid(), 0);
    let data = format!("pods/{uid}/volumes/kubernetes.io~csi/data/vol_data.json");
    assert_eq!(
        read_json(&cluster, &data)["volumeLifecycleMode"],
        "Ephemeral"
    );

    cluster.remove_pods();
    cluster.remove_claims();
}

#[test]
#[ignore = "full: waits a minute for the second call"]
fn a_volume_is_republished_with_the_same_token() {
    let spec = json!({
        "volumeLifecycleModes": ["Ephemeral"],
        "requiresRepublish": true,
        "tokenRequests": [{"audience": "vault"}],
    });
    let Some(mut cluster) = Cluster::start(&spec) else {
        return;
    };
    cluster.driver.start();
    cluster.create_pod(&pod("inline", json!({"csi": {"driver": DRIVER}}), "true"));
    cluster.wait_ready("inline");
    // One wait is no longer than the period.
    std::thread::sleep(std::time::Duration::from_secs(30));
    cluster.wait("the second call", |it| {
        it.driver.state().publishes.len() > 1
    });
    let calls = cluster.driver.state().publishes.clone();
    assert_eq!(calls[0], calls[1]);
    cluster.remove_pods();
}
