//! Usage with nothing installed: the kubelet's pages, `kubectl top`, and a stock Prometheus.

use serde_json::{Value, json};

use crate::eviction::pod;
use crate::harness::node::{Node, target_dir, text};

const PROXY: &str = "get --raw /api/v1/nodes/node1/proxy";

fn start(config: &str) -> Option<Node> {
    let node = Node::start_with(config)?;
    node.import_images();
    node.retry_kubectl("get serviceaccount default");
    Some(node)
}

fn get(node: &Node, path: &str) -> Value {
    serde_json::from_str(&node.kubectl(&format!("{PROXY}{path}"))).unwrap()
}

/// The millicores and MiB of the row with this word, if `kubectl top` prints one.
fn top(node: &Node, line: &str, name: &str) -> Option<(u64, u64)> {
    let table = text(&node.try_kubectl(&format!("top {line}")).stdout);
    let mut rows = table.lines().map(str::split_whitespace);
    let row = rows.find(|row| row.clone().any(|word| word == name))?;
    let number = |unit: &str| {
        row.clone()
            .find_map(|it| it.strip_suffix(unit)?.parse().ok())
    };
    number("m").zip(number("Mi"))
}

#[test]
fn usage_is_reported_for_the_container_that_causes_it() {
    let Some(node) = start("") else { return };
    // The very first request has a rate.
    let first = get(&node, "/stats/summary?only_cpu_and_memory=true");
    assert!(first["node"]["cpu"]["usageNanoCores"].is_u64(), "{first}");
    assert_eq!(first["node"].get("fs"), None);
    let pods = &first["node"]["systemContainers"][0];
    assert!(pods["cpu"]["usageNanoCores"].is_u64(), "{first}");

    let write = |bytes, path| format!("head -c {bytes} /dev/urandom >{path}");
    let files = [write(1_000_000, "/a"), write(2_000_000, "/v/a")].join("; ");
    let hold = r"held=$(head -c 20971520 /dev/zero | busybox tr '\0' a)";
    let mut manifest = pod("load", &format!("{files}; {hold}; echo logged; : >/ready"));
    let spec = &mut manifest["spec"];
    spec["volumes"] = json!([{"name": "v", "emptyDir": {}}]);
    let mut app = spec["containers"][0].take();
    app["volumeMounts"] = json!([{"name": "v", "mountPath": "/v"}]);
    app["readinessProbe"] = json!({"exec": {"command": ["cat", "/ready"]}, "periodSeconds": 1});
    let spin = ["sh", "-c", "while :; do :; done"];
    spec["containers"] = json!([app, {"name": "spin", "image": "busybox:1.36", "command": spin}]);
    spec["terminationGracePeriodSeconds"] = 1.into();
    node.apply(&manifest);
    node.wait_ready("pod/load");

    node.wait("kubectl top shows the load", |node| {
        let [app, spin] = ["app", "spin"].map(|name| top(node, "pod --containers -A", name));
        app.is_some_and(|(_, mib)| (20..100).contains(&mib))
            && spin.is_some_and(|(millicores, mib)| (1..1500).contains(&millicores) && mib < 10)
            && top(node, "node", "node1")
                .is_some_and(|(millicores, mib)| millicores > 0 && mib > 20)
    });

    let summary = get(&node, "/stats/summary");
    let used = |pointer: &str| summary["node"].pointer(pointer).and_then(Value::as_u64);
    let images = used("/runtime/imageFs/usedBytes");
    assert!(
        images > Some(1 << 20) && images < used("/fs/usedBytes"),
        "{summary}"
    );
    let stats = &summary["pods"][0];
    for (pointer, range) in [
        ("/containers/0/rootfs/usedBytes", 1_000_000..1_500_000),
        ("/containers/0/logs/usedBytes", 1..500_000),
        ("/containers/1/rootfs/usedBytes", 0..500_000),
        ("/ephemeral-storage/usedBytes", 3_000_000..4_000_000),
        ("/network/txErrors", 0..1),
        ("/process_stats/process_count", 3..6),
    ] {
        let value = stats.pointer(pointer).and_then(Value::as_u64);
        assert!(
            value.is_some_and(|it| range.contains(&it)),
            "{pointer}: {stats}"
        );
    }
    let mut volumes = stats["volume"].as_array().unwrap().iter();
    let volume = volumes.find(|it| it["name"] == "v").unwrap();
    assert_eq!(volume["inodesUsed"], 2, "{volume}");

    let container = r#"{container="app",namespace="default",pod="load""#;
    for (path, expected) in [
        ("/metrics", "\nkubelet_running_pods 1\n".to_owned()),
        (
            "/metrics/resource",
            format!("\ncontainer_memory_working_set_bytes{container}"),
        ),
        (
            "/metrics/probes",
            format!("\nprober_probe_total{container}"),
        ),
        (
            "/metrics/cadvisor",
            r#"interface="eth0",name="",namespace="default",pod="load"}"#.to_owned(),
        ),
        ("/healthz", "ok".to_owned()),
    ] {
        let page = node.kubectl(&format!("{PROXY}{path}"));
        assert!(page.contains(&expected), "{expected} in {page}");
    }
    assert_eq!(
        get(&node, "/pods")["items"][0]["status"]["phase"],
        "Running"
    );
    let unknown = node.kubectl_fails(&format!("{PROXY}/unknown"));
    assert!(unknown.contains("NotFound"), "{unknown}");

    node.kubectl("create rolebinding view --clusterrole=view --user=viewer");
    node.wait("the view role reads PodMetrics", |node| {
        top(node, "pod --as=viewer", "load").is_some()
    });
}

/// The sum of the samples whose lines start with `series`.
fn sum(page: &str, series: &str) -> Option<f64> {
    let lines = page.lines().filter(|line| line.starts_with(series));
    let values = lines.map(|line| line.rsplit(' ').next().unwrap().parse::<f64>().unwrap());
    values.reduce(|a, b| a + b)
}

fn server_and_node_metrics(node: &Node) -> String {
    ["get --raw ", PROXY]
        .map(|get| node.kubectl(&format!("{get}/metrics")))
        .join("\n")
}

#[test]
fn the_series_of_kubernetes_components_follow_a_pod() {
    let Some(node) = start("") else { return };
    let mut manifest = pod("late", "true");
    manifest["spec"]["nodeSelector"] = json!({"late": "yes"});
    node.apply(&manifest);
    node.kubectl("wait --for=condition=PodScheduled=false pod/late --timeout=60s");
    node.kubectl("label node node1 late=yes");
    node.wait_ready("pod/late");

    let page = server_and_node_metrics(&node);
    let attempts = |result| {
        format!(
            r#"scheduler_scheduling_attempt_duration_seconds_count{{profile="default-scheduler",result="{result}""#
        )
    };
    for series in [
        &attempts("scheduled"),
        "scheduler_pod_scheduling_sli_duration_seconds_count",
        "kubelet_pod_start_duration_seconds_count",
        "kubelet_pod_worker_duration_seconds_count",
        r#"kubelet_runtime_operations_total{operation_type="start_container""#,
        r#"kubelet_runtime_operations_duration_seconds_count{operation_type="run_podsandbox""#,
    ] {
        assert_eq!(sum(&page, series), Some(1.0), "{series}");
    }
    let first_try = r#"scheduler_pod_scheduling_sli_duration_seconds_count{attempts="1""#;
    assert_eq!(sum(&page, first_try), None);
    for series in [
        "aggregator_unavailable_apiservice{",
        r#"apiserver_client_certificate_expiration_seconds_bucket{le="604800.0""#,
        "kubelet_certificate_manager_client_expiration_renew_errors",
        "kubelet_evictions",
        "kubelet_runtime_operations_errors_total",
        "kubelet_server_expiration_renew_errors",
        "pintle_net_service_fault",
        r#"workqueue_depth{name="deployment""#,
    ] {
        assert_eq!(sum(&page, series), Some(0.0), "{series}");
    }
    for series in [
        &attempts("unschedulable"),
        "apiserver_client_certificate_expiration_seconds_count",
        "kubelet_certificate_manager_client_ttl_seconds",
        "kubelet_cgroup_manager_duration_seconds_sum",
        "kubeproxy_sync_proxy_rules_duration_seconds_sum",
        "process_cpu_seconds_total",
        "process_resident_memory_bytes",
        "scheduler_scheduling_algorithm_duration_seconds_sum",
        "workqueue_adds_total",
        "workqueue_queue_duration_seconds_sum",
    ] {
        assert!(sum(&page, series) > Some(0.0), "{series}");
    }
    assert_eq!(
        sum(
            &page,
            &format!(
                r#"kubernetes_build_info{{git_version="{}"#,
                pintle_kube_types::version::GIT_VERSION
            )
        ),
        Some(2.0)
    );
}

#[test]
#[ignore = "full: installs Prometheus"]
fn prometheus_discovers_and_scrapes_the_api_the_node_and_a_pod() {
    let binary = target_dir().join("tools/prometheus/bin/prometheus");
    if !binary.exists() {
        pintle_needs::skip(&format!("no {}", binary.display()));
        return;
    }
    let Some(node) = start("kubeletPort: 10250\n") else {
        return;
    };
    let manifest = include_str!("metrics/prometheus.yaml");
    node.apply(&manifest.replace("PROMETHEUS_BINARY", binary.to_str().unwrap()));
    node.wait_ready("pod/prometheus");
    // The jobs for which a query has a result.
    let jobs = |query: &str| {
        let escaped: Vec<_> = query.bytes().map(|byte| format!("%{byte:02X}")).collect();
        let query = escaped.concat();
        let api = "/api/v1/namespaces/default/pods/prometheus/proxy/api/v1";
        let response = node.kubectl(&format!("get --raw {api}/query?query={query}"));
        let response: Value = serde_json::from_str(&response).unwrap();
        let series = response["data"]["result"].as_array().unwrap().iter();
        let mut jobs: Vec<_> = series
            .map(|it| it["metric"]["job"].as_str().unwrap())
            .collect();
        jobs.sort_unstable();
        jobs.dedup();
        jobs.join(" ")
    };
    let cadvisor = "port-cadvisor proxy-cadvisor";
    for (query, expected) in [
        (
            "up == 1",
            "apiserver kube-controller-manager kube-proxy kube-scheduler pods port port-cadvisor port-slis \
             proxy proxy-cadvisor proxy-probes proxy-resource slis",
        ),
        ("apiserver_request_total > 0", "apiserver"),
        (
            r#"apiserver_request_sli_duration_seconds_bucket{verb="LIST",scope="cluster",le=~"30(\\.0)?"} > 0"#,
            "apiserver",
        ),
        (
            "scheduler_pod_scheduling_sli_duration_seconds_count == 1",
            "apiserver kube-scheduler",
        ),
        (
            "workqueue_adds_total > 0",
            "apiserver kube-controller-manager",
        ),
        (
            "kubeproxy_sync_proxy_rules_duration_seconds_count > 0",
            "kube-proxy port proxy",
        ),
        ("kubernetes_healthcheck == 1", "port-slis slis"),
        ("prometheus_build_info", "pods"),
        (r#"kubelet_node_name{node="node1"}"#, "port proxy"),
        (
            r#"rate(container_cpu_usage_seconds_total{pod="prometheus",image!=""}[1m]) > 0"#,
            cadvisor,
        ),
        (
            r#"container_memory_working_set_bytes{container="prometheus",image!=""} > 1e7"#,
            cadvisor,
        ),
        (
            r#"rate(container_network_receive_bytes_total{pod="prometheus"}[1m]) > 0"#,
            cadvisor,
        ),
        (
            r#"prober_probe_total{result="successful"} > 0"#,
            "proxy-probes",
        ),
        ("node_memory_working_set_bytes > 0", "proxy-resource"),
    ] {
        node.wait(query, |_| jobs(query) == expected);
    }
}
