//! Seeded namespaces with what years of use leave behind.

use std::collections::BTreeMap;

use fastrand::Rng;
use serde_json::{Value, json};

/// A namespace, as its owner's manifests and later commands make it.
#[derive(Default)]
pub(super) struct Life {
    pub(super) namespace: String,
    pub(super) leftovers: Vec<&'static str>,
    pub(super) manifests: Vec<Value>,
    pub(super) is_applied_on_server: bool,
    /// The claims that have a volume of local-path, and whether it is a `local` one or a `hostPath`.
    pub(super) volumes: Vec<(String, bool)>,
    /// The arguments of kubectl's commands after the first apply.
    pub(super) commands: Vec<String>,
    /// The ready pods of each label `app`, after those commands.
    pub(super) serving: BTreeMap<String, usize>,
    /// The number of commands before those of a hazard, which need all pods to run.
    pub(super) settled: Option<usize>,
}

fn object(api_version: &str, kind: &str, name: &str, mut rest: Value) -> Value {
    (rest["apiVersion"], rest["kind"]) = (api_version.into(), kind.into());
    rest["metadata"]["name"] = name.into();
    rest
}

/// A pod that serves the ConfigMap `page`, with a claim at /data.
fn pod(app: &str, claim: Option<&str>) -> Value {
    let mut volumes = vec![json!({"name": "page", "configMap": {"name": "page"}})];
    let mut mounts = vec![json!({"name": "page", "mountPath": "/page"})];
    if let Some(claim) = claim {
        volumes.push(json!({"name": "data", "persistentVolumeClaim": {"claimName": claim}}));
        mounts.push(json!({"name": "data", "mountPath": "/data"}));
    }
    json!({"metadata": {"labels": {"app": app}}, "spec": {"terminationGracePeriodSeconds": 1, "volumes": volumes, "containers": [{
        "name": "main", "image": "busybox:1.36", "command": ["httpd", "-f", "-p", "8080", "-h", "/page"], "volumeMounts": mounts,
        "envFrom": [{"secretRef": {"name": "login"}}], "resources": {"requests": {"memory": "1Mi"}},
    }]}})
}

/// A pod that notes each of its runs in the claim `files`, and then runs `end`.
fn once(app: &str, end: &str) -> Value {
    let mut pod = pod(app, Some("files"));
    pod["spec"]["restartPolicy"] = "Never".into();
    pod["spec"]["containers"][0]["command"] =
        json!(["sh", "-c", format!("echo {app} >>/data/runs; {end}")]);
    pod
}

fn claim_spec() -> Value {
    json!({"storageClassName": "local-path", "accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}})
}

impl Life {
    fn add(&mut self, api_version: &str, kind: &str, name: &str, rest: Value) -> &mut Value {
        let index = self.manifests.len();
        self.manifests.push(object(api_version, kind, name, rest));
        &mut self.manifests[index]
    }

    fn run(&mut self, commands: &[&str]) {
        self.commands
            .extend(commands.iter().map(|&command| command.to_owned()));
    }

    /// A workload without `replicas`, of which `ready` pods will serve. Returns its spec.
    fn workload(&mut self, kind: &str, app: &str, claim: Option<&str>, ready: usize) -> &mut Value {
        if ready > 0 {
            self.serving.insert(app.to_owned(), ready);
        }
        let spec = json!({"selector": {"matchLabels": {"app": app}}, "template": pod(app, claim)});
        &mut self.add("apps/v1", kind, app, json!({"spec": spec}))["spec"]
    }

    fn claim(&mut self, name: &str, is_local: bool) -> &mut Value {
        self.volumes.push((name.to_owned(), is_local));
        let claim = json!({"spec": claim_spec()});
        &mut self.add("v1", "PersistentVolumeClaim", name, claim)["spec"]
    }

    /// Returns its spec.
    fn stateful_set(&mut self, app: &str, claims: usize, ready: usize) -> &mut Value {
        let volumes = (0..claims).map(|index| (format!("data-{app}-{index}"), false));
        self.volumes.extend(volumes);
        let spec = self.workload("StatefulSet", app, Some(""), ready);
        spec["template"]["spec"]["volumes"] = json!([spec["template"]["spec"]["volumes"][0]]);
        spec["volumeClaimTemplates"] = json!([{
            "apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": "data"}, "spec": claim_spec(),
        }]);
        spec
    }

    fn job(&mut self, name: &str, end: &str) -> &mut Value {
        let spec = json!({"backoffLimit": 0, "template": once(name, end)});
        &mut self.add("batch/v1", "Job", name, json!({"spec": spec}))["spec"]
    }

    fn service(&mut self, name: &str, spec: Value) {
        self.add("v1", "Service", name, json!({}))["spec"] = spec;
    }

    fn quota(&mut self, name: &str, hard: Value) {
        self.add("v1", "ResourceQuota", name, json!({}))["spec"]["hard"] = hard;
    }
}

type Leftover = (&'static str, fn(&mut Life));

/// What should not keep a namespace from moving.
const LEFTOVERS: &[Leftover] = &[
    ("finished Job", |life| {
        life.job("migrate", "true");
        life.run(&["wait --for condition=Complete --timeout 5m job/migrate"]);
    }),
    ("failed Job", |life| {
        life.job("seed", "false");
        life.run(&["wait --for condition=Failed --timeout 5m job/seed"]);
    }),
    ("suspended Job", |life| {
        life.job("wipe", "true")["suspend"] = true.into();
    }),
    ("CronJob run by hand", |life| {
        life.run(&[
            "create job manual --from cronjob/report",
            "wait --for condition=Complete --timeout 5m job/manual",
        ]);
    }),
    ("rollback", |life| {
        life.run(&[
            "set env deployment/web REVISION=bad",
            "rollout undo deployment/web",
            "rollout restart deployment/web",
        ]);
    }),
    ("scaled by hand", |life| {
        life.workload("Deployment", "busy", None, 2);
        life.run(&["scale deployment/busy --replicas 2"]);
    }),
    ("scaled to 0", |life| {
        life.claim("archive", false);
        life.workload("Deployment", "idle", Some("archive"), 0)["replicas"] = 0.into();
    }),
    ("claim of a removed replica", |life| {
        life.stateful_set("queue", 2, 1);
        life.run(&[
            "scale statefulset/queue --replicas 2",
            "rollout status statefulset/queue",
            "scale statefulset/queue --replicas 1",
        ]);
    }),
    ("paused", |life| {
        life.workload("Deployment", "paused", None, 1);
        life.run(&[
            "rollout status deployment/paused",
            "rollout pause deployment/paused",
        ]);
    }),
    ("never started", |life| {
        let spec = life.workload("Deployment", "broken", None, 0);
        spec["template"]["spec"]["containers"][0]["envFrom"][0]["secretRef"]["name"] =
            "lost".into();
    }),
    ("unbound claim", |life| {
        let claim = json!({"spec": claim_spec()});
        life.add("v1", "PersistentVolumeClaim", "unused", claim);
    }),
    ("fsGroup", |life| {
        for (name, is_local) in [("keys", false), ("cache", true)] {
            life.claim(name, is_local);
            let spec = life.workload("Deployment", name, Some(name), 1);
            spec["template"]["spec"]["securityContext"] = json!({"fsGroup": 2000});
        }
    }),
    ("claim that names its volume", |life| {
        let volume = format!("{}-pinned", life.namespace);
        life.claim("pinned", true)["volumeName"] = volume.into();
        life.workload("Deployment", "pinned", Some("pinned"), 1);
    }),
    ("bare pod and ReplicaSet", |life| {
        life.add("v1", "Pod", "debug", pod("debug", None));
        life.serving.insert("debug".to_owned(), 1);
        life.workload("ReplicaSet", "bare", None, 1);
    }),
    ("DaemonSet", |life| {
        life.workload("DaemonSet", "logs", None, 1);
    }),
    ("autoscaler and budget", |life| {
        let target = json!({"apiVersion": "apps/v1", "kind": "Deployment", "name": "web"});
        let scaler = json!({"spec": {"scaleTargetRef": target, "maxReplicas": 3}});
        life.add("autoscaling/v2", "HorizontalPodAutoscaler", "web", scaler);
        let budget =
            json!({"spec": {"maxUnavailable": 0, "selector": {"matchLabels": {"app": "web"}}}});
        life.add("policy/v1", "PodDisruptionBudget", "web", budget);
    }),
    ("quota of memory", |life| {
        life.quota("memory", json!({"requests.memory": "4Gi", "pods": "50"}));
    }),
    ("account with a token", |life| {
        life.add("v1", "ServiceAccount", "ci", json!({}));
        let token = json!({
            "type": "kubernetes.io/service-account-token", "metadata": {"annotations": {"kubernetes.io/service-account.name": "ci"}},
        });
        life.add("v1", "Secret", "ci", token);
        life.run(&["create rolebinding ci --clusterrole view --user former"]);
    }),
    ("stuck deletion", |life| {
        life.run(&[
            "create configmap stuck",
            r#"patch configmap stuck -p {"metadata":{"finalizers":["example.com/gone"]}}"#,
            "delete configmap stuck --wait=false",
        ]);
    }),
    ("names of replaced programs", |life| {
        life.add("v1", "ServiceAccount", "traefik", json!({}));
        let data = json!({"immutable": true, "binaryData": {"notes": "AP8="}});
        life.add("v1", "ConfigMap", "coredns", data);
    }),
    ("Services of every type", |life| {
        let ports = json!([{"port": 8080}]);
        life.service("nas", json!({"ports": ports}));
        let subsets = json!([{"addresses": [{"ip": "198.18.0.9"}], "ports": ports}]);
        life.add("v1", "Endpoints", "nas", json!({"subsets": subsets}));
        life.service(
            "alias",
            json!({"type": "ExternalName", "externalName": "example.com"}),
        );
        life.service(
            "headless",
            json!({"clusterIP": "None", "selector": {"app": "db"}}),
        );
        life.service(
            "port",
            json!({"type": "NodePort", "selector": {"app": "web"}, "ports": ports}),
        );
        life.service("waiting", json!({"type": "LoadBalancer", "ports": ports}));
    }),
    ("NetworkPolicy", |life| {
        let spec = json!({"podSelector": {}, "ingress": [{"from": [{"podSelector": {}}]}]});
        life.add(
            "networking.k8s.io/v1",
            "NetworkPolicy",
            "own",
            json!({"spec": spec}),
        );
    }),
    ("Pod Security", |life| {
        let label = "pod-security.kubernetes.io/enforce=baseline";
        life.run(&[&format!("label namespace {} {label}", life.namespace)]);
    }),
];

/// What would not start again as it is, or would run a second time.
const HAZARDS: &[Leftover] = &[
    ("stalled rollout", |life| {
        life.run(&["set image deployment/web main=localhost/absent:2"]);
    }),
    ("edited while paused", |life| {
        life.run(&[
            "rollout pause deployment/web",
            "set env deployment/web REVISION=next",
        ]);
    }),
    ("edited before OnDelete", |life| {
        life.stateful_set("manual", 1, 1)["updateStrategy"] = json!({"type": "OnDelete"});
        life.run(&["set env statefulset/manual REVISION=next"]);
    }),
    ("finished pod", |life| {
        life.add("v1", "Pod", "fix", once("fix", "true"));
        life.run(&["wait --for jsonpath={.status.phase}=Succeeded --timeout 5m pod/fix"]);
    }),
    ("running Job", |life| {
        life.job("long", "sleep 1d");
        life.serving.insert("long".to_owned(), 1);
    }),
    ("deleted Secret", |life| {
        life.run(&["delete secret login"]);
    }),
    ("image of one node", |life| {
        let spec = life.workload("Deployment", "built", None, 0);
        let container = json!({"name": "main", "image": "pause:1", "imagePullPolicy": "Never", "resources": {"requests": {"memory": "1Mi"}}});
        spec["template"]["spec"] =
            json!({"terminationGracePeriodSeconds": 1, "containers": [container]});
        life.serving.insert("built".to_owned(), 1);
    }),
    ("lowered quota", |life| {
        life.run(&["create quota low --hard pods=1"]);
    }),
    ("stricter Pod Security", |life| {
        let label = "pod-security.kubernetes.io/enforce=restricted";
        life.run(&[&format!(
            "label --overwrite namespace {} {label}",
            life.namespace
        )]);
    }),
];

/// Every fifth seed is tidy.
pub(super) fn life(seed: u64, namespace: String) -> Life {
    let mut rng = Rng::with_seed(seed);
    let mut life = Life {
        namespace,
        is_applied_on_server: rng.bool(),
        ..Life::default()
    };
    life.add(
        "v1",
        "ConfigMap",
        "page",
        json!({"data": {"index.html": seed.to_string()}}),
    );
    life.add(
        "v1",
        "Secret",
        "login",
        json!({"data": {"PASSWORD": "aHVudGVyMg=="}}),
    );
    life.service(
        "web",
        json!({"selector": {"app": "web"}, "ports": [{"port": 80, "targetPort": 8080}]}),
    );
    life.claim("files", rng.bool());
    life.workload("Deployment", "web", Some("files"), 1);
    life.stateful_set("db", 1, 1);
    let job = json!({"spec": {"template": once("report", "true")}});
    let schedule = json!({"schedule": "0 0 29 2 *", "suspend": rng.bool(), "jobTemplate": job});
    life.add("batch/v1", "CronJob", "report", json!({"spec": schedule}));
    if seed.is_multiple_of(5) {
        return life;
    }
    for (name, leave) in LEFTOVERS.iter().filter(|_| rng.u8(..3) == 0) {
        life.leftovers.push(name);
        leave(&mut life);
    }
    if let Some((name, leave)) = rng.choice(HAZARDS).filter(|_| rng.u8(..5) < 2) {
        life.leftovers.push(name);
        life.settled = Some(life.commands.len());
        leave(&mut life);
    }
    life
}
