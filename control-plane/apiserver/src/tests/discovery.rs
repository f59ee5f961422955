//! Discovery lists every resource of Kubernetes, with the same names, scope, categories and verbs.

mod documents;

use super::*;

/// A resource as a line of `discovery.txt`.
fn line(resource: &Value) -> String {
    let list = |field: &str| {
        let items = resource[field].as_array().into_iter().flatten();
        let items: Vec<&str> = items.filter_map(Value::as_str).collect();
        items.join(",")
    };
    let [name, kind] = ["name", "kind"].map(|it| resource[it].as_str().unwrap());
    let mut words = vec![name.to_owned(), kind.to_owned()];
    let mut usual_verbs = "get,patch,update".to_owned();
    if !name.contains('/') {
        assert_eq!(resource["singularName"], kind.to_lowercase());
        usual_verbs = pintle_api::registry::STANDARD_VERBS.join(",");
        if resource["namespaced"] == false {
            words.push("cluster".to_owned());
        }
    }
    let verbs = list("verbs");
    let mut verbs: Vec<&str> = verbs.split(',').collect();
    verbs.sort_unstable();
    for (label, value, usual) in [
        ("short", list("shortNames"), ""),
        ("categories", list("categories"), ""),
        ("verbs", verbs.join(","), &usual_verbs),
    ] {
        if value != usual {
            words.push(format!("{label}={value}"));
        }
    }
    words.join(" ")
}

#[tokio::test]
async fn discovery_lacks_nothing_that_kubernetes_lists() {
    let api = Api::start().await;
    let (mut served, mut missing) = (Vec::<String>::new(), Vec::new());
    let expected = include_str!("../../testdata/discovery.txt").lines();
    for expected in expected.filter(|line| !line.starts_with('#')) {
        if let Some(resource) = expected.strip_prefix("  ") {
            if !served.iter().any(|it| it == resource) {
                missing.push(resource);
            }
        } else {
            let root = if expected == "v1" { "api" } else { "apis" };
            let list = api.get(&format!("/{root}/{expected}")).await.body;
            let resources = list["resources"].as_array().into_iter().flatten();
            served = resources.map(line).collect();
        }
    }
    assert_eq!(missing, [""; 0]);
    let group = api.get("/apis/autoscaling").await.body;
    assert_eq!(group["preferredVersion"]["version"], "v2");
}
