//! ResourceQuota admission, without the controller.

use futures_util::future::join_all;

use super::*;

async fn limit(api: &Api, name: &str, spec: &str) {
    api.create(QUOTAS, named(name, &format!("spec: {{{spec}}}")))
        .await;
}

async fn used(api: &Api, name: &str) -> Value {
    api.get(&format!("{QUOTAS}/{name}")).await.body["status"]["used"].take()
}

#[tokio::test]
async fn only_stored_objects_are_charged() {
    let api = Api::start().await;
    api.create(PODS, sized("before", "limits: {cpu: 100m}"))
        .await;
    limit(
        &api,
        "q",
        "hard: {pods: 5, cpu: 1, limits.cpu: 2, requests.a.b/gpu: 1}",
    )
    .await;
    api.create(
        RUNTIMES,
        named("r", "handler: runc, overhead: {podFixed: {cpu: 10m}}"),
    )
    .await;
    let mut first = sized(
        "a",
        "requests: {cpu: 200m}, limits: {cpu: 300m, a.b/gpu: 1}",
    );
    first["spec"]["runtimeClassName"] = "r".into();
    api.create(PODS, first).await;

    let dry_run = format!("{PODS}?dryRun=All");
    api.create(&dry_run, sized("b", "limits: {cpu: 690m}"))
        .await;
    assert_eq!(
        api.post(PODS, sized("a", "limits: {cpu: 1m}")).await.code,
        409
    );
    for (resources, message) in [
        (
            "",
            "failed quota: q: must specify cpu for: c; limits.cpu for: c",
        ),
        (
            "limits: {cpu: 691m}",
            "exceeded quota: q, requested: cpu=691m, used: cpu=310m, limited: cpu=1",
        ),
        (
            "limits: {cpu: 1m, a.b/gpu: 1}",
            "limited: requests.a.b/gpu=1",
        ),
    ] {
        for path in [PODS, &dry_run] {
            refused(&api.post(path, sized("b", resources)).await, 403, message);
        }
    }
    assert_eq!(
        used(&api, "q").await,
        yaml("pods: '2', cpu: 310m, limits.cpu: 410m, requests.a.b/gpu: '1'")
    );

    let marker = pintle_api::storage::key::quota_spec("default/q");
    assert!(api.store.get(&marker).unwrap().is_some());
    api.delete(&format!("{QUOTAS}/q")).await;
    assert!(api.store.get(&marker).unwrap().is_none());
    api.create(PODS, pod("b")).await;
}

#[tokio::test]
async fn scopes_select_pods() {
    let api = Api::start().await;
    let (deadline, critical) = (
        "activeDeadlineSeconds: 5",
        "priorityClassName: system-node-critical",
    );
    let burstable = "containers: [{name: c, image: i, resources: {requests: {cpu: 1}}}]";
    let affinity = "affinity: {podAntiAffinity: {preferredDuringSchedulingIgnoredDuringExecution: \
                    [{weight: 1, podAffinityTerm: {topologyKey: k, namespaceSelector: {}}}]}}";
    let path = format!("{PODS}?dryRun=All");
    for (scope, operator, inside, outside) in [
        ("Terminating", "Exists", deadline, ""),
        ("NotTerminating", "Exists", "", deadline),
        ("BestEffort", "Exists", "", burstable),
        ("NotBestEffort", "Exists", burstable, ""),
        ("CrossNamespacePodAffinity", "Exists", affinity, ""),
        ("PriorityClass", "Exists", critical, ""),
        ("PriorityClass", "DoesNotExist", "", critical),
        (
            "PriorityClass",
            "In, values: [system-node-critical]",
            critical,
            "",
        ),
        (
            "PriorityClass",
            "NotIn, values: [system-node-critical]",
            "",
            critical,
        ),
    ] {
        let term = format!("{{scopeName: {scope}, operator: {operator}}}");
        limit(
            &api,
            "q",
            &format!("hard: {{pods: 0}}, scopeSelector: {{matchExpressions: [{term}]}}"),
        )
        .await;
        refused(
            &api.post(&path, pod_with("a", inside)).await,
            403,
            "exceeded quota",
        );
        api.create(&path, pod_with("a", outside)).await;
        api.delete(&format!("{QUOTAS}/q")).await;
    }
}

#[tokio::test]
async fn updates_are_charged_their_increase() {
    let api = Api::start().await;
    limit(&api, "q", "hard: {services: 3, services.nodeports: 1}").await;
    for (name, code) in [("a", 200), ("b", 403)] {
        api.create(SERVICES, service(name)).await;
        assert_eq!(
            merge(&api, SERVICES, name, "spec: {type: NodePort}")
                .await
                .code,
            code
        );
    }
    assert_eq!(
        used(&api, "q").await,
        yaml("services: '3', services.nodeports: '1'")
    );

    limit(&api, "jobs", "hard: {pods: 0}, scopes: [Terminating]").await;
    api.create(PODS, pod("a")).await;
    refused(
        &merge(&api, PODS, "a", "spec: {activeDeadlineSeconds: 5}").await,
        403,
        "exceeded quota: jobs",
    );
}

#[tokio::test]
async fn a_limit_that_returns_is_recounted() {
    let api = Api::start().await;
    limit(&api, "q", "hard: {configmaps: 2}").await;
    api.create(CONFIG_MAPS, config_map("a")).await;
    merge(&api, QUOTAS, "q", "spec: {hard: null}").await;
    api.create(CONFIG_MAPS, config_map("b")).await;
    merge(&api, QUOTAS, "q", "spec: {hard: {configmaps: 2}}").await;
    refused(
        &api.post(CONFIG_MAPS, config_map("c")).await,
        403,
        "used: configmaps=2",
    );
}

async fn second_server(api: &Api) -> Api {
    Api {
        server: Api::serve(&api.store).await,
        ..api.as_user("admin")
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn concurrent_writes_on_two_servers_fill_a_quota_exactly() {
    let api = Api::start().await;
    let servers = [&api, &second_server(&api).await];
    limit(&api, "q", "hard: {count/configmaps: 100}").await;
    let writes = (0..200).map(|n| servers[n % 2].post(CONFIG_MAPS, config_map(&format!("c{n}"))));
    let answers = join_all(writes).await;
    assert_eq!(
        answers.iter().filter(|answer| answer.code == 201).count(),
        100
    );
    assert_eq!(
        api.get(CONFIG_MAPS).await.body["items"]
            .as_array()
            .unwrap()
            .len(),
        100
    );
    assert_eq!(used(&api, "q").await["count/configmaps"], "100");
}

/// The servers' charges conflict, so most of these creates take several attempts.
#[tokio::test]
async fn a_repeated_create_stores_and_warns_as_its_first_attempt_would() {
    let api = Api::start().await;
    let servers = [&api, &second_server(&api).await];
    let create = async |n: usize| {
        let body = json!({"metadata": {"generateName": "c"}, "data": {"a": "b"}, "unknown": 1});
        let mut answer = servers[n % 2].post(CONFIG_MAPS, body).await;
        assert_eq!(answer.code, 201);
        let mut metadata = answer.body["metadata"].take();
        let owned = metadata["managedFields"][0]["fieldsV1"].take();
        let warnings = answer.headers.get_all("warning").iter().count();
        (answer.body, owned, warnings)
    };
    let alone = create(0).await;
    assert!(alone.0["kind"] == "ConfigMap" && alone.1["f:data"].is_object() && alone.2 == 1);
    limit(&api, "q", "hard: {count/configmaps: 100}").await;
    for repeated in join_all((0..10).map(create)).await {
        assert_eq!(repeated, alone);
    }
}

#[tokio::test]
async fn a_stale_watch_cache_admits_nothing_past_a_new_quota() {
    let api = Api::start().await;
    let stale = second_server(&api).await;
    let stop = tokio_util::sync::CancellationToken::new();
    stop.cancel();
    stale.server.run(stop).await.unwrap();
    stale.create(CONFIG_MAPS, config_map("a")).await;
    limit(&api, "q", "hard: {configmaps: 1}").await;
    assert_eq!(
        stale.post(CONFIG_MAPS, config_map("b")).await.body["reason"],
        "ServerTimeout"
    );
}

#[tokio::test]
async fn a_full_quota_does_not_keep_a_server_from_starting() {
    let api = Api::start().await;
    let path = format!("{SERVICES}/kubernetes");
    limit(&api, "q", "hard: {services: 0}").await;
    assert_eq!(api.delete(&path).await.code, 200);
    assert_eq!(second_server(&api).await.get(&path).await.code, 200);
}

#[tokio::test]
async fn the_room_of_a_deleted_object_or_finished_pod_is_free_at_once() {
    let api = Api::start().await;
    let servers = [&api, &second_server(&api).await];
    limit(
        &api,
        "q",
        "hard: {configmaps: 2, pods: 1, cpu: 1, services.nodeports: 1}",
    )
    .await;
    api.create(CONFIG_MAPS, config_map("kept")).await;
    for round in 0..6 {
        let (api, name) = (servers[round % 2], format!("n{round}"));
        api.create(CONFIG_MAPS, config_map(&name)).await;
        let extra = api.post(CONFIG_MAPS, config_map("extra")).await;
        refused(&extra, 403, "used: configmaps=2,");
        api.delete(&format!("{CONFIG_MAPS}/{name}")).await;

        api.create(PODS, sized(&name, "requests: {cpu: 1}")).await;
        let extra = api.post(PODS, sized("extra", "requests: {cpu: 1m}")).await;
        refused(&extra, 403, "used: cpu=1,pods=1,");
        let status = format!("{name}/status");
        let finished = merge(api, PODS, &status, "status: {phase: Succeeded}").await;
        assert_eq!(finished.code, 200);

        api.create(SERVICES, service(&name)).await;
        for spec in ["spec: {type: NodePort}", "spec: {type: ClusterIP}"] {
            assert_eq!(merge(api, SERVICES, &name, spec).await.code, 200);
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn clients_of_two_servers_with_one_unit_each_are_never_refused() {
    let api = Api::start().await;
    let servers = [&api, &second_server(&api).await];
    limit(&api, "q", "hard: {configmaps: 8}").await;
    let churn = async |client: usize| {
        let (api, name) = (servers[client % 2], format!("c{client}"));
        for _ in 0..25 {
            api.create(CONFIG_MAPS, config_map(&name)).await;
            api.delete(&format!("{CONFIG_MAPS}/{name}")).await;
        }
    };
    join_all((0..8).map(churn)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn recounts_under_churn_never_exceed_a_quota() {
    let api = Api::start().await;
    let servers = [&api, &second_server(&api).await];
    limit(&api, "q", "hard: {configmaps: 3}").await;
    let churn = async |client: usize| {
        let (api, name) = (servers[client % 2], format!("c{client}"));
        for _ in 0..25 {
            let created = api.post(CONFIG_MAPS, config_map(&name)).await;
            if created.code != 201 {
                refused(&created, 403, "exceeded quota");
                continue;
            }
            let stored = api.get(CONFIG_MAPS).await.body["items"].take();
            assert!(stored.as_array().unwrap().len() <= 3);
            api.delete(&format!("{CONFIG_MAPS}/{name}")).await;
        }
    };
    join_all((0..8).map(churn)).await;
}

#[tokio::test]
async fn steady_charges_release_the_usage_of_every_resource() {
    let api = Api::start().await;
    limit(&api, "q", "hard: {configmaps: 1M, pods: 1}").await;
    api.create(PODS, pod("a")).await;
    api.delete(&format!("{PODS}/a")).await;
    let is_released = async || {
        api.create(CONFIG_MAPS, config_map("c")).await;
        api.delete(&format!("{CONFIG_MAPS}/c")).await;
        used(&api, "q").await == yaml("configmaps: '1', pods: '0'")
    };
    pintle_wait::eventually("the release", is_released).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_busy_server_starves_neither_another_one_nor_an_edit_of_the_quota() {
    let busy = Api::start().await;
    let other = second_server(&busy).await;
    limit(&busy, "q", "hard: {configmaps: 1M}").await;
    let generated = || json!({"metadata": {"generateName": "c"}});
    let flood = async || {
        loop {
            busy.create(CONFIG_MAPS, generated()).await;
        }
    };
    // Both run in this task, and the busy server's next charge is always polled first.
    let rest = async {
        for round in 0..5 {
            other.create(CONFIG_MAPS, generated()).await;
            let spec = format!("spec: {{hard: {{pods: {round}}}}}");
            assert_eq!(merge(&other, QUOTAS, "q", &spec).await.code, 200);
        }
        assert_eq!(other.delete(&format!("{QUOTAS}/q")).await.code, 200);
    };
    tokio::select! {
        biased;
        _ = join_all((0..8).map(|_| flood())) => {}
        () = rest => {}
    }
}

#[tokio::test]
async fn a_turn_that_is_never_used_ends() {
    let api = Api::start().await;
    limit(&api, "q", "hard: {configmaps: 1}").await;
    let spec = pintle_api::storage::key::quota_spec("default/q");
    let turn = pintle_store::Txn {
        success: vec![pintle_store::Op::put(spec, "")],
        ..pintle_store::Txn::default()
    };
    api.store.txn(turn).await.unwrap();
    api.create(CONFIG_MAPS, config_map("a")).await;
}
