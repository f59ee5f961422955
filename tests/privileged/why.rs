//! `pintle why` on broken manifests. All causes share one node; the OOM kill is in `tests/vm/guest.sh`.

use std::collections::BTreeMap;
use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::TcpListener;
use std::sync::Arc;

use base64::Engine as _;
use pintle_lab::Wait;
use rustls_pki_types::pem::PemObject as _;
use rustls_pki_types::{CertificateDer, PrivateKeyDer};
use serde::Deserialize;
use serde_json::{Value, json};

use crate::harness::node::{Node, PATIENCE, run, text, workspace};
use crate::why_advice::{Protections, Repair, Scene, concurrently};

/// The arguments, the code of the first cause, and parts of the text.
#[rustfmt::skip]
const BROKEN: &[(&str, &str, &[&str])] = &[
    ("deploy/large", "Unschedulable", &["(and 2 more)", "insufficient cpu for a request of 4096: node1", "untolerated taint dedicated=database:NoSchedule: silent"]),
    ("pod/gated", "SchedulingGated", &["example.org/budget"]),
    ("job/gang", "WaitingForGang", &["only 1 of 2 pods fit", "→ podgroup/"]),
    ("job/queued", "WaitingForQueue", &["→ queue/tiny", "capability: cpu=10m"]),
    ("sts/db", "ClaimUnbound", &["pod/db-0 → persistentvolumeclaim/data-db-0", "StorageClass fast does not exist"]),
    ("deploy/greedy -n quota", "QuotaExceeded", &["→ resourcequota/small", "requested: requests.cpu=200m"]),
    ("job/half -n half", "QuotaExceeded", &["job/half → resourcequota/one"]),
    ("ds/root -n guarded", "PodSecurity", &["restricted", "runAsNonRoot"]),
    ("deploy/denied", "WebhookDenied", &["deny.example.org", "not on Fridays"]),
    ("deploy/unreachable", "WebhookUnreachable", &["down.example.org", "validatingwebhookconfiguration/checks → service/idle → deployment/idle"]),
    ("deploy/policed", "PolicyDenied", &["→ validatingadmissionpolicy/teams", "every pod needs a team"]),
    ("job/nobody", "ServiceAccountMissing", &["kubectl create serviceaccount builder -n default"]),
    ("pod/no-image", "ImagePull", &["127.0.0.1:1/web:1", "can reach the registry"]),
    ("pod/env-key", "ConfigMapKeyMissing", &["has no key database_url", "its keys: database_uri"]),
    ("pod/env-secret-key", "SecretKeyMissing", &["Secret login has no key token"]),
    ("pod/env-map", "ConfigMapMissing", &["ConfigMap absent does not exist"]),
    ("pod/volume-key", "ConfigMapKeyMissing", &["has no key site", "volume files"]),
    ("pod/volume-secret", "SecretMissing", &["Secret absent does not exist", "volume files"]),
    ("pod/volume-secret-key", "SecretKeyMissing", &["Secret login has no key token"]),
    ("deploy/crash", "CrashLoop", &["code 7", "(and 1 more)", r"| \x1b[2Jcannot open the database"]),
    ("pod/no-command", "StartFailed", &["/bin/absent"]),
    ("pod/image-builder", "ContainerFailed", &["default seccomp filter", "seccompProfile: {type: Unconfined}"]),
    ("pod/init", "InitContainerFailed", &["migrate exits with code 2", "| no such table"]),
    ("pod/readiness", "ReadinessProbe", &["connection refused", "listening TCP sockets in the pod: "]),
    ("pod/liveness", "LivenessProbe", &["Liveness probe failed", "command false"]),
    ("pod/startup", "StartupProbe", &["Startup probe failed", "port 80"]),
    ("deploy/stuck", "ImagePull", &["RolloutStuck: ", "kubectl rollout undo deployment/stuck -n default"]),
    ("deploy/paused", "RolloutPaused", &["kubectl rollout resume deployment/paused"]),
    ("job/failed", "ContainerFailed", &["| bad input", "JobFailed: ", "BackoffLimitExceeded"]),
    ("svc/typo", "SelectorMatchesNothing", &["has app=web instead of app=wbe"]),
    ("svc/wrong-name", "WrongTargetPort", &["targetPort www", "80/TCP (http)"]),
    ("ingress/shop", "WrongTargetPort", &["→ service/wrong-number → pod/", "8080, where nothing listens", "127.0.0.1:9000"]),
    ("svc/loopback", "WrongTargetPort", &["only on loopback"]),
    ("ns/leaving", "Finalizer", &["namespace/leaving → configmap/held", "example.org/cleanup", "was set by kubectl"]),
    ("crd/widgets.example.org", "Finalizer", &["→ widget/held", "example.org/cleanup"]),
    ("pod/evicted", "Evicted", &["exceeds the limit"]),
    ("deploy/stranded", "NodeLost", &["→ node/silent"]),
    ("node/silent", "NodeLost", &["has stopped reporting"]),
];

/// Everyday mistakes, an object that each affects, and its code in the list of problems. docs/why.md has those that
/// are not found.
#[rustfmt::skip]
const MISTAKES: &[(&str, &str, &str)] = &[
    ("an image cannot be pulled", "Pod/no-image", "ImagePull"),
    ("the application crashes", "Deployment/crash", "CrashLoop"),
    ("the liveness probe is wrong", "Pod/liveness", "LivenessProbe"),
    ("the readiness probe is wrong", "Pod/readiness", "ReadinessProbe"),
    ("an init container fails", "Pod/init", "InitContainerFailed"),
    ("an init container waits forever", "Pod/waits", "Starting"),
    ("a ConfigMap is missing", "Pod/env-map", "ConfigMapMissing"),
    ("a system call is filtered", "Pod/image-builder", "ContainerFailed"),
    ("the requests exceed every node", "Deployment/large", "Unschedulable"),
    ("a nodeSelector has a typo", "Pod/nowhere", "Unschedulable"),
    ("a DaemonSet matches no node", "DaemonSet/nowhere", "ScaledToZero"),
    ("the StorageClass is another cluster's", "StatefulSet/db", "ClaimUnbound"),
    ("the headless Service is missing", "StatefulSet/peers", "ReferenceMissing"),
    ("the quota is too small", "Deployment/greedy", "QuotaExceeded"),
    ("a Service's selector has a typo", "Service/typo", "SelectorMatchesNothing"),
    ("the targetPort is wrong", "Service/wrong-number", "WrongTargetPort"),
    ("an ExternalName leads nowhere", "Service/moved", "BackendMissing"),
    ("no ingress controller is installed", "Ingress/shop", "NoAddress"),
    ("the ingress class has a typo", "Ingress/class", "ReferenceMissing"),
    ("the TLS Secret is missing", "Ingress/tls", "SecretMissing"),
    ("the backend has a typo", "Ingress/backend", "BackendMissing"),
    ("a policy isolates a Service", "Service/isolated", "Isolated"),
    ("an egress policy omits DNS", "NetworkPolicy/no-dns", "Isolated"),
    ("a policy's selector has a typo", "NetworkPolicy/typo", "SelectorMatchesNothing"),
    ("minAvailable equals the replicas", "PodDisruptionBudget/tight", "DrainBlocked"),
    ("a budget's selector has a typo", "PodDisruptionBudget/typo", "SelectorMatchesNothing"),
    ("two budgets select one pod", "PodDisruptionBudget/second", "DrainBlocked"),
    ("a subject has the wrong namespace", "RoleBinding/subject", "ServiceAccountMissing"),
    ("the roleRef has a typo", "RoleBinding/role", "ReferenceMissing"),
    ("a rule has the wrong API group", "Role/group", "NoEffect"),
    ("autoscaled pods have no requests", "HorizontalPodAutoscaler/requests", "RequestMissing"),
    ("the scale target has a typo", "HorizontalPodAutoscaler/target", "ReferenceMissing"),
    ("a hung Job blocks its CronJob", "CronJob/hangs", "RunsSkipped"),
    ("a CronJob's Secret is missing", "CronJob/secret", "SecretMissing"),
    ("a webhook has outlived its server", "ValidatingWebhookConfiguration/checks", "ScaledToZero"),
    ("an APIService has outlived its server", "APIService/v1.removed.example.org", "BackendMissing"),
    ("a finalizer has outlived its controller", "ConfigMap/held", "Finalizer"),
];

/// The objects of [`MISTAKES`] whose causes are not problems.
const STOP_NOTHING: &[&str] = &[
    "Pod/waits",
    "DaemonSet/nowhere",
    "StatefulSet/peers",
    "NetworkPolicy/typo",
    "PodDisruptionBudget/tight",
    "PodDisruptionBudget/typo",
    "PodDisruptionBudget/second",
    "RoleBinding/subject",
    "Role/group",
];

const HEALTHY: &[&str] = &[
    "deploy/web",
    "deploy/idle",
    "job/done",
    "cronjob/yearly",
    "svc/web",
    "svc/headless",
    "svc/alias",
    "svc/kubernetes",
    "pvc/unused",
    "queue/tiny",
    "node/node1",
];

/// The exit status, and both outputs.
fn why(node: &Node, kubeconfig: &str, args: &str) -> (Option<i32>, String) {
    let mut command = node.pintle(&["why"]);
    command
        .args(args.split(' '))
        .arg("--kubeconfig")
        .arg(node.path(kubeconfig));
    let output = command.output().unwrap();
    let all = text(&output.stdout) + &text(&output.stderr);
    assert!(
        !all.contains("never-shown") && !all.contains('\x1b'),
        "{all:?}"
    );
    (output.status.code(), all)
}

/// Waits for an answer; the error is the last one.
fn wait_for(
    node: &Node,
    deadline: Wait,
    args: &str,
    status: i32,
    holds: impl Fn(&str) -> bool,
) -> Result<String, String> {
    let answer = deadline.retry(&format!("pintle why {args}"), || {
        let (code, output) = why(node, "kubeconfig", args);
        anyhow::ensure!(code == Some(status) && holds(&output), "{code:?}\n{output}");
        Ok(output)
    });
    answer.map_err(|error| format!("{error:#}"))
}

/// A webhook that denies pods without the label `day`, with the certificate of the node's API. Returns its port.
fn denying_webhook(node: &Node) -> u16 {
    let pem = node.path("data/control-plane/pki/serving.pem");
    let chain = CertificateDer::pem_file_iter(&pem)
        .unwrap()
        .map(Result::unwrap)
        .collect();
    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let config = rustls::ServerConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_no_client_auth()
        .with_single_cert(chain, PrivateKeyDer::from_pem_file(&pem).unwrap());
    let config = Arc::new(config.unwrap());
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let port = listener.local_addr().unwrap().port();
    let deny = move |socket| {
        let connection = rustls::ServerConnection::new(config.clone()).ok()?;
        let mut stream = BufReader::new(rustls::StreamOwned::new(connection, socket));
        let head = stream
            .by_ref()
            .lines()
            .map_while(Result::ok)
            .take_while(|line| !line.is_empty());
        let length = head.filter_map(|line| {
            line.to_lowercase()
                .strip_prefix("content-length: ")?
                .parse::<u64>()
                .ok()
        });
        let length = length.max()?;
        let mut review: Value = serde_json::from_reader(stream.by_ref().take(length)).ok()?;
        let request = review["request"].take();
        let allowed = request["object"]["metadata"]["labels"]["day"].is_string();
        review["response"] = json!({"uid": request["uid"], "allowed": allowed, "status": {"message": "not on Fridays"}});
        let body = review.to_string();
        let head = "HTTP/1.1 200 OK\r\nconnection: close\r\ncontent-type: application/json";
        let response = format!("{head}\r\ncontent-length: {}\r\n\r\n{body}", body.len());
        stream.get_mut().write_all(response.as_bytes()).ok()?;
        stream.get_mut().flush().ok()
    };
    std::thread::spawn(move || listener.incoming().flatten().filter_map(deny).count());
    port
}

/// A node that lists nothing at first, and then gets the healthy and the broken objects.
fn broken_node() -> Option<Node> {
    let node = Node::start_with("nodeMonitorGracePeriod: 25s")?;
    wait_for(&node, Wait::default(), "-A", 0, |it| {
        it.lines().count() == 1
    })
    .unwrap();
    node.import_images();
    let ca = CertificateDer::from_pem_file(node.path("data/control-plane/pki/ca.pem")).unwrap();
    let base64 = base64::engine::general_purpose::STANDARD;
    let ca = format!(
        "-----BEGIN CERTIFICATE-----\n{}\n-----END CERTIFICATE-----\n",
        base64.encode(ca)
    );
    let cluster = include_str!("why/cluster.yaml")
        .replace("WEBHOOK_PORT", &denying_webhook(&node).to_string())
        .replace("CA_BUNDLE", &base64.encode(ca));
    node.create(&cluster);
    node.kubectl("delete namespace leaving --wait=false");
    node.kubectl("wait --for=condition=Established crd/widgets.example.org");
    node.create("apiVersion: example.org/v1\nkind: Widget\nmetadata: {name: held, finalizers: [example.org/cleanup]}",
    );
    node.kubectl("delete crd/widgets.example.org --wait=false");
    node.create(include_str!("why/healthy.yaml"));
    node.create(include_str!("why/broken.yaml"));
    Some(node)
}

#[test]
#[ignore = "full: waits for an autoscaler's first metrics"]
fn everyday_mistakes_are_listed_and_repaired() {
    let Some(node) = broken_node() else { return };
    node.create(include_str!("why/mistakes.yaml"));
    let deadline = Wait::up_to(2 * PATIENCE);
    let listed = deadline.retry("all mistakes", || {
        let report: Value = serde_json::from_str(&why(&node, "kubeconfig", "-A -o json").1)?;
        let mut missed = MISTAKES.to_vec();
        for cause in report["causes"].as_array().unwrap() {
            for link in cause["affects"].as_array().unwrap() {
                let affected = ["kind", "name"]
                    .map(|it| link[it].as_str().unwrap())
                    .join("/");
                let counts =
                    cause["severity"] == "problem" || STOP_NOTHING.contains(&affected.as_str());
                missed.retain(|(_, object, code)| {
                    !(counts && *object == affected && cause["code"] == *code)
                });
            }
        }
        anyhow::ensure!(missed.is_empty(), "not listed: {missed:?}");
        Ok(())
    });
    println!("{}", why(&node, "kubeconfig", "-A").1);
    listed.unwrap();

    node.kubectl("cordon node1");
    for (args, part) in [
        (
            "node/node1",
            "tight allows no eviction, which blocks the drain of node node1",
        ),
        (
            "quota/small -n quota",
            "ResourceQuota small refuses the pods",
        ),
    ] {
        wait_for(&node, Wait::default(), args, 3, |it| it.contains(part)).unwrap();
    }
    node.kubectl("uncordon node1");
    // No namespace can be deleted while it is unavailable.
    node.kubectl("delete apiservice/v1.removed.example.org");
    repair_all(&node);
}

/// `why/repairs.yaml`, whose header describes the fields.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Repairs {
    untried: BTreeMap<String, String>,
    tried: BTreeMap<String, Repair>,
}

/// Follows the advice for each object of [`BROKEN`] and [`MISTAKES`].
fn repair_all(node: &Node) {
    let source = std::fs::read_to_string(workspace().join("tests/privileged/why/repairs.yaml"));
    let Repairs { untried, tried } = pintle_yaml::from_str(&source.unwrap()).unwrap();
    let name_of = |object: &Value, metadata: &Value| {
        [&object["kind"], &metadata["name"]]
            .map(|part| part.as_str().unwrap())
            .join("/")
    };
    let broken = BROKEN.iter().map(|(args, ..)| {
        let (_, answer) = why(node, "kubeconfig", &format!("{args} -o json"));
        let answer: Value = serde_json::from_str(&answer).unwrap();
        name_of(&answer["object"], &answer["object"])
    });
    for object in broken.chain(MISTAKES.iter().map(|(_, object, _)| (*object).to_owned())) {
        assert!(
            tried.contains_key(&object) != untried.contains_key(&object),
            "{object}"
        );
    }
    println!(
        "{} repairs are tried, and these are not: {untried:#?}",
        tried.len()
    );

    let mut manifests = BTreeMap::new();
    for source in [
        include_str!("why/cluster.yaml"),
        include_str!("why/broken.yaml"),
        include_str!("why/mistakes.yaml"),
    ] {
        for object in
            pintle_yaml::documents::<Value>(source, pintle_yaml::Dialect::Manifest).unwrap()
        {
            manifests.insert(name_of(&object, &object["metadata"]), object);
        }
    }
    let scenes = tried.iter().map(|(object, repair)| {
        let manifest = &manifests[object];
        // The other objects are reached from the pods of `web`.
        let has_pods = !manifest["spec"]["template"].is_null();
        let workload = if has_pods { object } else { "deployment/web" };
        let scene = Scene {
            node,
            namespace: manifest["metadata"]["namespace"]
                .as_str()
                .unwrap_or("default"),
            object,
            variables: vec![
                ("WORKLOAD", workload.to_owned()),
                ("CONTAINER", "app".to_owned()),
                ("MANIFEST", manifest.to_string()),
            ],
        };
        (object, (scene, repair))
    });
    let scenes = scenes.collect::<Vec<_>>();
    let protections = Protections::read(node, "").unwrap();
    // Some mistakes share an object, so no repair begins before all advice has been given.
    let causes = concurrently(&scenes, |_, (scene, repair)| scene.advice(repair));
    let advised = scenes.iter().zip(&causes);
    let advised =
        advised.map(|((object, (scene, repair)), cause)| (*object, (scene, *repair, cause)));
    concurrently(&advised.collect::<Vec<_>>(), |_, (scene, repair, cause)| {
        scene.follow(cause, repair)
    });
    let corrected = tried.values().filter_map(|repair| repair.corrects.as_ref());
    protections.check(&corrected.collect::<Vec<_>>()).unwrap();
}

#[test]
#[ignore = "full: needs a node of its own, and waits for evictions"]
fn a_full_disk_is_one_cause_and_freeing_it_brings_the_pods_back() {
    let Some(mut node) = Node::prepare("evictionPressureTransitionPeriod: 1s") else {
        return;
    };
    node.machine().disk().use_tmpfs(512).unwrap();
    node.up();
    node.import_images();
    let roll_out =
        |name: &str| node.kubectl(&format!("rollout status deployment/{name} --timeout=3m"));
    for name in ["one", "two"] {
        node.kubectl(&format!("create deployment {name} --image=nginx:1.27"));
        roll_out(name);
    }
    // The node has to go on writing its state.
    let (space, other) = (
        rustix::fs::statvfs(node.path("data")).unwrap(),
        node.path("data/other"),
    );
    let size = space.f_bavail * space.f_frsize - (16 << 20);
    run(std::process::Command::new("fallocate")
        .args(["-l", &size.to_string()])
        .arg(&other));
    node.wait("two evictions", |node| {
        node.fields(
            "pods --field-selector=status.phase=Failed",
            "{.items[*].metadata.name}",
        )
        .len()
            >= 2
    });
    wait_for(&node, Wait::default(), "-A", 3, |said| {
        let parts = [
            "1 problem found",
            "\nNodePressure: ",
            "deployment/one, deployment/two",
            "next      Free space",
        ];
        parts.iter().all(|part| said.contains(part)) && !said.contains("Request what the pod")
    })
    .unwrap();
    std::fs::remove_file(other).unwrap();
    roll_out("one");
    roll_out("two");
    wait_for(&node, Wait::default(), "-A", 0, |_| true).unwrap();
}

#[test]
fn each_broken_manifest_leads_to_its_cause() {
    let Some(node) = broken_node() else { return };
    let deadline = Wait::up_to(2 * PATIENCE);
    // It has no agent, whether or not its grace period has ended.
    assert_eq!(why(&node, "kubeconfig", "node/silent").0, Some(3));
    wait_for(&node, deadline, "deploy/stuck", 0, |_| true).unwrap();
    node.kubectl("set image deployment/stuck app=127.0.0.1:1/web:2");

    // The broken objects take longer than these to show their causes.
    crate::why_mistakes::make_and_repair(&node, true);

    let deadline = Wait::up_to(2 * PATIENCE);
    let healthy = HEALTHY
        .iter()
        .map(|args| wait_for(&node, deadline, args, 0, |_| true));
    let broken = BROKEN.iter().map(|(args, code, parts)| {
        wait_for(&node, deadline, args, 3, |output| {
            let first = output.lines().nth(2).unwrap_or_default();
            first.starts_with(&format!("{code}: "))
                && parts.iter().all(|part| output.contains(part))
        })
    });
    let answers: Vec<_> = healthy.chain(broken).collect();
    for answer in answers.iter().flatten() {
        println!("{answer}");
    }
    let wrong: Vec<String> = answers.into_iter().filter_map(Result::err).collect();
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));

    wait_for(&node, Wait::default(), "-n half", 3, |it| {
        it.contains("podgroup/") && !it.contains("WaitingForGang")
    })
    .unwrap();

    // The assertion that ends every test sees this node's healthy workloads.
    Wait::default()
        .retry("a verdict", || {
            let alarms = pintle_lab::verdicts::false_alarms(
                node.lab(),
                &crate::harness::node::pintle_binary(),
                PATIENCE,
            )?;
            assert!(alarms.found.is_empty(), "{alarms:?}");
            anyhow::ensure!(alarms.checked > 0);
            Ok(())
        })
        .unwrap();

    // A variable that only looks like a Service's name is a note.
    node.kubectl("run guess --image=busybox:1.36 --env=RABBITMQ_VHOST=orders.default.svc.cluster.local. -- sleep 900");
    wait_for(&node, Wait::default(), "pod/guess", 0, |it| {
        it.contains("NameNotResolved (note)")
    })
    .unwrap();

    // The suggested command ends the deletion, and the object is then unknown.
    let (_, answer) = why(&node, "kubeconfig", "ns leaving -o json");
    let answer: Value = serde_json::from_str(&answer).unwrap();
    let command = answer["causes"][0]["next"][1]["command"].as_str().unwrap();
    let kubectl = node.kubectl_command("");
    let mut shell = std::process::Command::new("sh");
    shell.args(["-c", &command.replacen("kubectl", "\"$0\" \"$@\"", 1)]);
    run(shell.arg(kubectl.get_program()).args(kubectl.get_args()));
    wait_for(&node, Wait::default(), "cm/held -n leaving", 1, |output| {
        output.contains("not found")
    })
    .unwrap();

    // A user who may not list pods is not told that a Deployment is healthy.
    let guest = run(&mut node.pintle(&["kubeconfig", "--user", "guest"]));
    std::fs::write(node.path("guest"), guest).unwrap();
    assert_eq!(why(&node, "guest", "web").0, Some(2));
    assert_eq!(why(&node, "guest", "-A").0, Some(1));
    let (code, output) = why(&node, "guest", "deploy/web");
    assert!(
        code == Some(1) && output.contains("Not checked:\n  pods: "),
        "{output}"
    );
}
