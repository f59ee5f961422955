//! Bounds on the memory that decoding a request takes, and on what a request leaves behind.

use super::rbac::assert_refused;
use super::*;

fn list(count: usize, item: impl Fn(usize) -> String) -> String {
    (0..count).map(item).collect::<Vec<_>>().join(",")
}

#[tokio::test]
async fn a_client_cannot_choose_the_labels_of_metrics() {
    let api = Api::start().await;
    let headers = [("user-agent", "marker"), ("impersonate-user", "marker")];
    for user in ["", "jane", "admin"] {
        for path in [
            "/apis/marker/v1/pods",
            "/api/v1/marker",
            "/api/v1/nodes/a/marker",
            "/api/v1/nodes/marker/status",
        ] {
            for method in ["GET", "marker"] {
                api.as_user(user)
                    .call(method.parse().unwrap(), path, &headers, "")
                    .await;
            }
        }
    }
    let page = api.get("/metrics").await.body;
    let page = page.as_str().unwrap();
    assert!(!page.contains("marker"), "{page}");
    assert!(
        page.contains(r#"resource="nodes",subresource="status",code="401""#),
        "{page}"
    );
}

#[tokio::test]
async fn yaml_aliases_and_json_nesting_are_bounded() {
    let api = Api::start().await;
    let level = |n: usize| format!("a{0}: &a{0} [{1}]", n + 1, list(9, |_| format!("*a{n}")));
    let exponential = format!("{{a0: &a0 x, {}}}", list(9, level));
    let large = format!(
        "{{a: &a {}, b: &b [{}], c: [{}]}}",
        "x".repeat(100_000),
        list(40, |_| "*a".into()),
        list(40, |_| "*b".into())
    );
    for (kind, body, why) in [
        ("application/yaml", exponential, "error converting YAML"),
        ("application/yaml", large, "error converting YAML"),
        (
            "application/yaml",
            "[".repeat(1 << 20),
            "error converting YAML",
        ),
        ("application/json", "[".repeat(1 << 20), "recursion limit"),
    ] {
        let answer = api
            .call(Method::POST, CONFIG_MAPS, &[("content-type", kind)], body)
            .await;
        assert_refused(&answer, 400, why);
    }
}

#[tokio::test]
async fn reports_of_duplicate_and_unknown_fields_are_bounded() {
    let api = Api::start().await;
    let path = "/apis/resource.k8s.io/v1/resourceslices?fieldValidation=Strict";
    let fields = list(1000, |n| format!(r#""f{n}":0,"f{n}":0"#));
    for (length, reports) in [(1, 100), (20_000, 1)] {
        let key = "k".repeat(length);
        let body =
            format!(r#"{{"spec":{{"devices":[{{"attributes":{{"{key}":{{{fields}}}}}}}]}}}}"#);
        let answer = api.call(Method::POST, path, &[], body).await;
        let message = answer.body["message"].as_str().unwrap();
        for kind in ["duplicate field", "unknown field"] {
            assert_eq!(message.matches(kind).count(), reports, "{kind}");
        }
    }
}
