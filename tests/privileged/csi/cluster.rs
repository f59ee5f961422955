//! A node with the test driver, whose provisioner, attacher and resizer the test plays through the API.

use std::cell::RefCell;
use std::fs;
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use nix::sched::{CloneFlags, unshare};
use nix::sys::signal::Signal;
use pintle_lab::{Api, Request, Wait};
use serde_json::{Value, json};

use super::driver::{Driver, Point, Step, When};
use crate::harness::node::{Node, run, text};

pub const DRIVER: &str = "test.example.com";
pub const PODS: &str = "/api/v1/namespaces/default/pods";
pub const CLAIMS: &str = "/api/v1/namespaces/default/persistentvolumeclaims";
pub const SECRETS: &str = "/api/v1/namespaces/default/secrets";
pub const VOLUMES: &str = "/api/v1/persistentvolumes";
pub const NODE: &str = "/api/v1/nodes/node1";
pub const CSI_NODE: &str = "/apis/storage.k8s.io/v1/csinodes/node1";
pub const DRIVERS: &str = "/apis/storage.k8s.io/v1/csidrivers";
const ATTACHMENTS: &str = "/apis/storage.k8s.io/v1/volumeattachments";

/// The process that is killed when a call reaches a trap.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Victim {
    /// The agent, which is the leader too.
    Pintle,
    /// The driver with its sidecars.
    Driver,
}

pub struct Cluster {
    pub driver: Driver,
    pub node: Node,
    /// `None` leaves a trapped call hanging.
    pub victim: Option<Victim>,
    /// More fields of the `csi` source of provisioned volumes.
    pub source: Value,
    api: RefCell<Api>,
}

impl Cluster {
    /// Starts the node in a mount namespace of the test's own. The driver has not started.
    pub fn start(driver_spec: &Value) -> Option<Self> {
        let mut node = Node::prepare("")?;
        unshare(CloneFlags::CLONE_NEWNS).unwrap();
        run(Command::new("mount").args(["--make-rprivate", "/"]));
        node.up();
        node.import_busybox();
        let api = Api::new(&node.path("kubeconfig"), ([127, 0, 0, 1], 6443)).unwrap();
        let cluster = Self {
            driver: Driver::new(DRIVER, &node),
            node,
            victim: None,
            source: json!({}),
            api: RefCell::new(api),
        };
        cluster.create(
            DRIVERS,
            &json!({"metadata": {"name": DRIVER}, "spec": driver_spec}),
        );
        let class = json!({
            "metadata": {"name": "test"},
            "provisioner": DRIVER,
            "allowVolumeExpansion": true,
            "volumeBindingMode": "WaitForFirstConsumer",
        });
        cluster.create("/apis/storage.k8s.io/v1/storageclasses", &class);
        Some(cluster)
    }

    /// Sends a request that must succeed, unless its object is gone or has changed: the response is null then.
    pub fn send(&self, method: &str, path: &str, body: &Value) -> Value {
        let format = if method == "PATCH" {
            "merge-patch+json"
        } else {
            "json"
        };
        let body = if body.is_null() {
            String::new()
        } else {
            body.to_string()
        };
        let request =
            Request::new(method, path, body).content_type(&format!("application/{format}"));
        let (status, body) = self.api.borrow_mut().exchange(&request).unwrap();
        if [404, 409].contains(&status) {
            return Value::Null;
        }
        assert!(status < 300, "{method} {path}: {}", text(&body));
        serde_json::from_slice(&body).unwrap()
    }

    pub fn get(&self, path: &str) -> Value {
        self.send("GET", path, &Value::Null)
    }

    pub fn list(&self, path: &str) -> Vec<Value> {
        self.get(path)["items"].as_array().unwrap().clone()
    }

    pub fn create(&self, path: &str, object: &Value) -> Value {
        let created = self.send("POST", path, object);
        assert!(!created.is_null(), "POST {path}: {object}");
        created
    }

    pub fn delete(&self, path: &str) {
        self.send("DELETE", path, &Value::Null);
    }

    /// Creates a claim; returns the name and handle that its volume will have.
    pub fn create_claim(&self, name: &str, access_mode: &str, volume_mode: &str) -> String {
        let spec = json!({
            "storageClassName": "test",
            "accessModes": [access_mode],
            "volumeMode": volume_mode,
            "resources": {"requests": {"storage": "1Mi"}},
        });
        let claim = self.create(CLAIMS, &json!({"metadata": {"name": name}, "spec": spec}));
        format!("pvc-{}", string(&claim["metadata"]["uid"]))
    }

    /// Creates a pod and returns its UID.
    pub fn create_pod(&mut self, pod: &Value) -> String {
        let account = "/api/v1/namespaces/default/serviceaccounts/default";
        self.wait("the service account", |it| !it.get(account).is_null());
        string(&self.create(PODS, pod)["metadata"]["uid"]).to_owned()
    }

    pub fn wait_ready(&mut self, pod: &str) {
        self.wait(&format!("{pod} is ready"), |it| {
            it.get(&format!("{PODS}/{pod}"))["status"]["containerStatuses"][0]["ready"] == true
        });
    }

    pub fn wait_warning(&mut self, pod: &str, words: &str) {
        let events = "/api/v1/namespaces/default/events?fieldSelector=type%3DWarning";
        self.wait(&format!("{pod} has a warning with {words:?}"), |it| {
            it.list(events).iter().any(|event| {
                event["involvedObject"]["name"] == pod && string(&event["message"]).contains(words)
            })
        });
    }

    /// Waits while the sidecars work and the traps spring.
    pub fn wait(&mut self, what: &str, mut holds: impl FnMut(&Self) -> bool) {
        let mut is_done = false;
        // Each trap restarts the timeout.
        while !is_done {
            let wait = Wait::default().every(Duration::from_millis(50));
            let waited = wait.until(what, || {
                is_done = holds(self);
                is_done || self.run_sidecars()
            });
            waited.unwrap_or_else(|error| panic!("{error}\n{}", self.describe()));
        }
    }

    /// Returns whether a trap has sprung.
    fn run_sidecars(&mut self) -> bool {
        let traps = self.driver.state().traps.len();
        let must_kill = self.victim.is_some() && self.driver.state().sprung.take().is_some();
        if must_kill {
            self.kill_and_restart();
        }
        self.provision_and_resize();
        self.attach_and_detach();
        self.delete_released();
        must_kill || self.driver.state().traps.len() != traps
    }

    fn describe(&self) -> String {
        let objects = self
            .node
            .try_kubectl("get pods,pvc,pv,volumeattachments,events");
        let violations = self.driver.state().violations.clone();
        format!(
            "{}\n{violations:?}\n{:?}",
            text(&objects.stdout),
            self.leftovers()
        )
    }

    fn kill_and_restart(&mut self) {
        if self.victim == Some(Victim::Pintle) {
            self.node.restart(Signal::SIGKILL);
        } else {
            self.driver.start();
        }
    }

    /// Makes a call of the controller service. Returns false if its sidecar died and cannot record the result.
    fn controller_call(&mut self, step: Step, effect: impl FnOnce(&Driver)) -> bool {
        self.survives((step, When::Before)) && {
            effect(&self.driver);
            self.survives((step, When::After))
        }
    }

    fn survives(&mut self, point: Point) -> bool {
        if !self.driver.state().take_trap(point) {
            return true;
        }
        self.kill_and_restart();
        self.victim == Some(Victim::Pintle)
    }

    fn provision_and_resize(&mut self) {
        for claim in self.list(CLAIMS) {
            let (metadata, spec) = (&claim["metadata"], &claim["spec"]);
            let annotations = &metadata["annotations"];
            if annotations["volume.kubernetes.io/storage-provisioner"] != DRIVER
                || annotations["volume.kubernetes.io/selected-node"] != "node1"
            {
                continue;
            }
            let id = format!("pvc-{}", string(&metadata["uid"]));
            let (path, size) = (format!("{VOLUMES}/{id}"), &spec["resources"]["requests"]);
            let volume = self.get(&path);
            if !volume.is_null() {
                if volume["spec"]["capacity"] != *size {
                    let status = json!({"status": {
                        "allocatedResources": size,
                        "allocatedResourceStatuses": {"storage": "NodeResizePending"},
                        "conditions": [{"type": "FileSystemResizePending", "status": "True"}],
                    }});
                    self.send("PATCH", &path, &json!({"spec": {"capacity": size}}));
                    let path = format!("{CLAIMS}/{}/status", string(&metadata["name"]));
                    self.send("PATCH", &path, &status);
                }
                continue;
            }
            let create = |driver: &Driver| fs::create_dir_all(driver.volume(&id)).unwrap();
            if !metadata["deletionTimestamp"].is_null()
                || !self.controller_call(Step::Provision, create)
            {
                continue;
            }
            let mut source = self.source.clone();
            source["driver"] = DRIVER.into();
            source["volumeHandle"] = id.as_str().into();
            let is_block = spec["volumeMode"] == "Block";
            let volume = json!({
                "metadata": {"name": id, "annotations": {"pv.kubernetes.io/provisioned-by": DRIVER}},
                "spec": {
                    "csi": source,
                    "capacity": size,
                    "accessModes": spec["accessModes"],
                    "volumeMode": spec["volumeMode"],
                    "mountOptions": (!is_block).then_some(["noatime"]),
                    "storageClassName": "test",
                    "persistentVolumeReclaimPolicy": "Delete",
                    "claimRef": {"namespace": "default", "name": metadata["name"], "uid": metadata["uid"]},
                },
            });
            self.send("POST", VOLUMES, &volume);
        }
    }

    fn attach_and_detach(&mut self) {
        for attachment in self.list(ATTACHMENTS) {
            let metadata = &attachment["metadata"];
            let path = format!("{ATTACHMENTS}/{}", string(&metadata["name"]));
            let id = string(&attachment["spec"]["source"]["persistentVolumeName"]);
            let finalizers = |list: &[&str]| json!({"metadata": {"resourceVersion": metadata["resourceVersion"], "finalizers": list}});
            if !metadata["deletionTimestamp"].is_null() {
                let detach = |driver: &Driver| {
                    let mut state = driver.state();
                    let is_mounted = state.is_mounted(id);
                    state.require(!is_mounted, "detached while mounted", id);
                    state.attached.remove(id);
                };
                if self.controller_call(Step::Detach, detach) {
                    self.send("PATCH", &path, &finalizers(&[]));
                }
            } else if self.driver.state().is_exhausted {
                let error = json!({"message": "no slot", "errorCode": 8});
                let status = json!({"status": {"attachError": error}});
                self.send("PATCH", &format!("{path}/status"), &status);
            } else if attachment["status"]["attached"] != true {
                let held = self.send("PATCH", &path, &finalizers(&["external-attacher/test"]));
                let attach = |driver: &Driver| {
                    driver.state().attached.insert(id.to_owned());
                };
                if !held.is_null() && self.controller_call(Step::Attach, attach) {
                    let status = json!({"attached": true, "attachmentMetadata": {"lun": "7"}});
                    self.send(
                        "PATCH",
                        &format!("{path}/status"),
                        &json!({"status": status}),
                    );
                }
            }
        }
    }

    fn delete_released(&mut self) {
        for volume in self.list(VOLUMES) {
            let id = string(&volume["metadata"]["name"]);
            let is_source = |it: &Value| it["spec"]["source"]["persistentVolumeName"] == id;
            // The stock provisioner waits for the detachment too.
            if volume["status"]["phase"] != "Released"
                || self.list(ATTACHMENTS).iter().any(is_source)
            {
                continue;
            }
            let delete = |driver: &Driver| {
                let mut state = driver.state();
                let is_used = state.attached.contains(id) || state.is_mounted(id);
                state.require(!is_used, "deleted while in use", id);
                let _absent = fs::remove_dir_all(driver.volume(id));
            };
            if self.controller_call(Step::Delete, delete) {
                self.delete(&format!("{VOLUMES}/{id}"));
            }
        }
    }

    /// A path in the kubelet directory.
    pub fn kubelet(&self, path: &str) -> PathBuf {
        self.node.path("data/kubelet").join(path)
    }

    /// What volumes have left in the kubelet directory, the mount table and the Node.
    fn leftovers(&self) -> Vec<String> {
        let mut find = Command::new("find");
        find.args([
            self.kubelet("pods"),
            self.kubelet("plugins/kubernetes.io/csi"),
        ]);
        let found = text(&find.args(["-mindepth", "2"]).output().unwrap().stdout);
        let mounts = fs::read_to_string("/proc/thread-self/mountinfo").unwrap();
        let kubelet = self.kubelet("").display().to_string();
        let data = self.driver.volume("").display().to_string();
        let mounts = mounts
            .lines()
            .filter(|line| line.contains(&kubelet) || line.contains(&data));
        let status = &self.get(NODE)["status"];
        let listed = ["volumesInUse", "volumesAttached"].map(|field| status[field].as_array());
        let listed = listed.into_iter().flatten().flatten().map(Value::to_string);
        found
            .lines()
            .filter(|it| !it.ends_with("Devices/staging") && !it.ends_with("Devices/publish"))
            .chain(mounts)
            .map(str::to_owned)
            .chain(listed)
            .collect()
    }

    /// Deletes all pods and waits until their volumes are unmounted and detached.
    pub fn remove_pods(&mut self) {
        self.delete(PODS);
        self.wait("the volumes are unmounted and detached", |it| {
            it.list(PODS).is_empty() && it.list(ATTACHMENTS).is_empty() && it.leftovers().is_empty()
        });
        let state = self.driver.state();
        assert_eq!(state.violations, [""; 0]);
        assert!(state.attached.is_empty(), "{:?}", state.attached);
    }

    /// Deletes all claims and waits until their volumes are deleted.
    pub fn remove_claims(&mut self) {
        self.delete(CLAIMS);
        self.wait("the volumes are deleted", |it| {
            it.list(CLAIMS).is_empty() && it.list(VOLUMES).is_empty()
        });
        assert_eq!(self.driver.state().violations, [""; 0]);
    }
}

pub fn string(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

/// A pod that has a volume at /data, runs a script and sleeps.
pub fn pod(name: &str, mut volume: Value, script: &str) -> Value {
    volume["name"] = "data".into();
    json!({
        "metadata": {"name": name},
        "spec": {
            "terminationGracePeriodSeconds": 0,
            "automountServiceAccountToken": false,
            "volumes": [volume],
            "containers": [{
                "name": "main",
                "image": "busybox:1.36",
                "command": ["sh", "-ec", format!("{script}; exec sleep 600")],
                "volumeMounts": [{"name": "data", "mountPath": "/data"}],
            }],
        },
    })
}

pub fn claim(name: &str) -> Value {
    json!({"persistentVolumeClaim": {"claimName": name}})
}
