//! No write nests an object so deeply that it overflows the stack or cannot be read again.

use pintle_kube_types::depth::{self, MAX_DEPTH};

use super::*;

const TOO_DEEP: &str = "invalid object: expected at most 100 levels of nesting";
const OBJECT: &str = "/api/v1/namespaces/default/configmaps/deep";

fn nested(key: &str, levels: usize) -> Value {
    (1..levels).fold(json!({}), |inner, _| json!({key: inner}))
}

#[tokio::test]
async fn intermediate_results_of_a_json_patch_are_bounded() {
    let api = Api::start().await;
    let created = api.create(CONFIG_MAPS, config_map("deep")).await;
    let add = |path: &str| json!({"op": "add", "path": path, "value": nested("a", 60)});
    let bottom = "/a".repeat(60);
    let double =
        |n: usize| json!({"op": "copy", "from": "/a", "path": "/a".repeat(1 + (60_usize << n))});
    for deepen in [
        (0..10).map(double).collect(),
        vec![add(&bottom)],
        vec![json!({"op": "replace", "path": bottom, "value": nested("a", 60)})],
        vec![
            add("/b"),
            json!({"op": "move", "from": "/b", "path": bottom}),
        ],
    ] {
        let remove = json!({"op": "remove", "path": "/a"});
        let patch = [vec![add("/a")], deepen, vec![remove]].concat();
        let answer = api.patch(OBJECT, "json-patch+json", patch.into()).await;
        assert_eq!(answer.code, 422);
        assert_eq!(answer.body["message"], TOO_DEEP);
    }
    assert_eq!(api.get(OBJECT).await.body, created);
}

#[tokio::test]
async fn the_deepest_accepted_object_can_be_listed() {
    let api = Api::start().await;
    for kind in [
        "merge-patch+json",
        "strategic-merge-patch+json",
        "json-patch+json",
        "update",
    ] {
        for (levels, code) in [(MAX_DEPTH, 200), (MAX_DEPTH + 1, 422), (126, 422)] {
            let mut object = api.create(CONFIG_MAPS, config_map("deep")).await;
            let before = depth::of_value(&object);
            let managed = json!([{
                "manager": "m", "operation": "Apply", "apiVersion": "v1",
                "fieldsType": "FieldsV1", "fieldsV1": nested("f:a", levels - 4),
            }]);
            let add = json!([{"op": "add", "path": "/metadata/managedFields", "value": managed}]);
            object["metadata"]["managedFields"] = managed;
            let answer = match kind {
                "update" => api.put(OBJECT, object).await,
                "json-patch+json" => api.patch(OBJECT, kind, add).await,
                _ => api.patch(OBJECT, kind, object).await,
            };
            assert_eq!(answer.code, code, "{kind}, {levels}: {}", answer.body);
            let listed = api.get(CONFIG_MAPS).await.body;
            let stored = if code == 200 { MAX_DEPTH } else { before };
            assert_eq!(depth::of_value(&listed["items"][0]), stored, "{kind}");
            assert_eq!(api.delete(OBJECT).await.code, 200);
        }
    }
}

#[tokio::test]
async fn deep_yaml_is_refused_by_apply() {
    let api = Api::start().await;
    let wrap = |levels, inner: &str| format!("{}{inner}{}", "[".repeat(levels), "]".repeat(levels));
    let mut aliases = vec!["a0: &a0 x".to_owned()];
    aliases.extend((1..50).map(|n| format!("a{n}: &a{n} {}", wrap(40, &format!("*a{}", n - 1)))));
    for deep in [
        format!("a: {}", wrap(200, "x")),
        format!("a:\n{}x", "- ".repeat(1900)),
        aliases.join("\n"),
    ] {
        let body = format!("apiVersion: v1\nkind: ConfigMap\nmetadata: {{name: deep}}\n{deep}\n");
        let path = format!("{OBJECT}?fieldManager=m&fieldValidation=Ignore");
        let yaml = [("content-type", "application/apply-patch+yaml")];
        let answer = api.call(Method::PATCH, &path, &yaml, body).await;
        assert_eq!(answer.code, 400, "{}", answer.body);
    }
}
