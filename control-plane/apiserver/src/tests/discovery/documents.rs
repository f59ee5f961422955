//! The legacy and aggregated discovery documents of the built-in kinds.

use axum::body::Body;
use http::header::{ACCEPT, CONTENT_TYPE, ETAG, HOST, IF_NONE_MATCH};
use http::{Response, StatusCode};
use pintle_api::discovery::serve;
use serde_json::Value;

const KUBECTL: &str = "application/json;g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList,\
     application/json;g=apidiscovery.k8s.io;v=v2beta1;as=APIGroupDiscoveryList,application/json";

fn get(path: &str, accept: &str, etag: Option<&str>) -> Option<Response<Body>> {
    let mut request = ::http::Request::get(path)
        .header(HOST, "10.0.0.1:6443")
        .header(ACCEPT, accept);
    if let Some(etag) = etag {
        request = request.header(IF_NONE_MATCH, etag);
    }
    let (parts, ()) = request.body(()).unwrap().into_parts();
    serve(&crate::kinds::registry(), &parts)
}

async fn body(response: Response<Body>) -> Value {
    let bytes = axum::body::to_bytes(response.into_body(), usize::MAX).await;
    serde_json::from_slice(&bytes.unwrap()).unwrap()
}

#[tokio::test]
async fn legacy_documents_name_groups_and_resources() {
    let root = body(get("/api", "application/json", None).unwrap()).await;
    assert_eq!(root["versions"][0], "v1");
    assert_eq!(
        root["serverAddressByClientCIDRs"][0]["serverAddress"],
        "10.0.0.1:6443"
    );
    let groups = body(get("/apis/", "application/json, */*", None).unwrap()).await;
    let names: Vec<&str> = groups["groups"]
        .as_array()
        .unwrap()
        .iter()
        .map(|g| g["name"].as_str().unwrap())
        .collect();
    assert!(names.contains(&"apps") && !names.contains(&""), "{names:?}");
    let core = body(get("/api/v1", "*/*", None).unwrap()).await;
    assert_eq!(core["groupVersion"], "v1");
    let pods = core["resources"].as_array().unwrap();
    let named = |name: &str| pods.iter().find(|r| r["name"] == name).unwrap();
    assert_eq!(named("pods")["shortNames"][0], "po");
    assert_eq!(named("pods/log")["verbs"][0], "get");
    assert_eq!(named("pods/log")["singularName"], "");
    let apps = body(get("/apis/apps/v1", "*/*", None).unwrap()).await;
    let scale = apps["resources"].as_array().unwrap().iter();
    let scale = scale
        .clone()
        .find(|r| r["name"] == "deployments/scale")
        .unwrap();
    assert_eq!(
        (&scale["group"], &scale["kind"]),
        (&"autoscaling".into(), &"Scale".into())
    );
}

#[tokio::test]
async fn the_aggregated_document_has_an_etag() {
    let response = get("/apis", KUBECTL, None).unwrap();
    let etag = response.headers()[ETAG].to_str().unwrap().to_owned();
    assert_eq!(
        response.headers()[CONTENT_TYPE],
        "application/json;g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList"
    );
    let list = body(response).await;
    assert_eq!(list["apiVersion"], "apidiscovery.k8s.io/v2");
    let apps = list["items"].as_array().unwrap().iter();
    let apps = apps
        .clone()
        .find(|g| g["metadata"]["name"] == "apps")
        .unwrap();
    let deployment = apps["versions"][0]["resources"].as_array().unwrap().iter();
    let deployment = deployment
        .clone()
        .find(|r| r["resource"] == "deployments")
        .unwrap();
    assert_eq!(deployment["scope"], "Namespaced");
    assert_eq!(deployment["responseKind"]["kind"], "Deployment");
    assert_eq!(
        deployment["subresources"][0]["responseKind"]["kind"],
        "Scale"
    );
    let again = get("/apis", KUBECTL, Some(&etag)).unwrap();
    assert_eq!(again.status(), StatusCode::NOT_MODIFIED);
}

#[test]
fn other_paths_are_not_discoverys() {
    for path in [
        "/api/v1/pods",
        "/apis/apps/v1/deployments",
        "/apis/none/v1",
        "/apis/policy.networking.k8s.io/v1alpha1",
        "/x",
        "/api/v9",
    ] {
        assert!(get(path, "*/*", None).is_none(), "{path}");
    }
}
