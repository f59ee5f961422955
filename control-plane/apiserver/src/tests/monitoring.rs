//! The server's `/metrics` and `/metrics/slis`.

use super::*;

impl Api {
    /// The sum of the series of a metric whose labels contain `labels`.
    pub(super) async fn metric(&self, name: &str, labels: &str) -> Option<f64> {
        let page = self.get("/metrics").await.body;
        let values = page.as_str().unwrap().lines().filter_map(|line| {
            let (own, value) = line.strip_prefix(name)?.rsplit_once(' ')?;
            (!own.starts_with('_') && own.contains(labels)).then(|| value.parse::<f64>().unwrap())
        });
        values.reduce(|a, b| a + b)
    }
}

#[tokio::test]
async fn requests_have_the_verbs_scopes_and_buckets_of_the_objectives() {
    if !pintle_needs::own_process() {
        return;
    }
    let api = Api::start().await;
    api.create(CONFIG_MAPS, config_map("a")).await;
    for suffix in ["", "?watch=false", "/a", "/missing"] {
        api.get(&format!("{CONFIG_MAPS}{suffix}")).await;
    }
    api.get("/api/v1/configmaps").await;
    api.watch(&format!("{CONFIG_MAPS}?limit=1&watch=1")).await;
    let labels = |verb| format!(r#"verb="{verb}",group="",resource="configmaps",subresource="""#);
    for (verb, count) in [("POST", 1.0), ("GET", 1.0), ("LIST", 3.0), ("WATCH", 1.0)] {
        for name in [
            "apiserver_request_total",
            "apiserver_request_duration_seconds_count",
        ] {
            assert_eq!(api.metric(name, &labels(verb)).await, Some(count), "{verb}");
        }
    }
    let missing = r#"resource="",subresource="",code="404""#;
    assert_eq!(
        api.metric("apiserver_request_total", missing).await,
        Some(1.0)
    );
    let sli = "apiserver_request_sli_duration_seconds";
    for (verb, scope, count) in [
        ("POST", "resource", Some(1.0)),
        ("GET", "resource", Some(2.0)),
        ("LIST", "namespace", Some(2.0)),
        ("LIST", "cluster", Some(1.0)),
        ("WATCH", "namespace", None),
    ] {
        let labels = format!(r#"{},scope="{scope}""#, labels(verb));
        assert_eq!(
            api.metric(&format!("{sli}_count"), &labels).await,
            count,
            "{labels}"
        );
    }
    for bound in [r#"le="1.0""#, r#"le="5.0""#, r#"le="30.0""#] {
        assert!(api.metric(&format!("{sli}_bucket"), bound).await.is_some());
    }
}

#[tokio::test]
async fn slis_need_authorization_and_show_a_failed_store() {
    let api = Api::start().await;
    assert_eq!(api.as_user("jane").get("/metrics/slis").await.code, 403);
    for name in ["pintle_server_ready", "store_voters", "store_is_voter"] {
        assert_eq!(api.metric(name, "").await, Some(1.0), "{name}");
    }
    let is_ready = async |value: u8| {
        let sample = format!(r#"kubernetes_healthcheck{{name="store",type="readyz"}} {value}"#);
        let page = api.get("/metrics/slis").await.body;
        page.as_str().unwrap().contains(&sample)
    };
    assert!(is_ready(1).await);
    api.store.shutdown().await;
    let mut states = api.server.serving().subscribe();
    states.wait_for(|it| it.cause().is_some()).await.unwrap();
    assert!(is_ready(0).await);
    assert_eq!(api.metric("pintle_server_ready", "").await, Some(0.0));
}
