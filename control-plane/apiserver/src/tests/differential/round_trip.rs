//! What GitOps and backup tools need of every kind, tried with the base objects on Pintle alone.

use std::collections::BTreeMap;

use pintle_api::auth::UserInfo;
use pintle_kube_types::cluster_config::RESOURCE;
use pintle_kube_types::lookup::items;
use pintle_kube_types::patch::merge::merge_patch;
use pintle_kube_types::{Object, Status};
use serde_json::{Value, json};

use super::sequence::Sequences;
use super::variant::{generator, main_parts, variant};
use super::{
    Answer, Api, Base, Served, TypeMeta, data_directory, discover, load, load_all, text, type_meta,
};

const DEFINITIONS: &str = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions";

/// A new cluster, with the ClusterConfig that its first server creates.
async fn new_cluster() -> Result<Api, Status> {
    let api = Api::start().await;
    let config =
        json!({"metadata": {"name": "cluster"}, "status": {"configFiles": [{"server": "1"}]}});
    let client = api.server.client(UserInfo::apiserver());
    let config = Object::from_value(config).unwrap();
    client
        .dyn_create(&RESOURCE, None, None, None, config)
        .await?;
    Ok(api)
}

/// A cluster with the CRDs and fixtures, its kinds, and valid objects of each kind that it stores.
async fn prepared() -> (Api, BTreeMap<TypeMeta, Served>, Vec<Value>) {
    let (api, data) = (new_cluster().await.unwrap(), data_directory());
    for definition in load_all::<Value>(&data.join("custom/definitions")) {
        api.create(DEFINITIONS, definition).await;
    }
    let mut served = discover(&api).await;
    served.retain(|_, it| it.stored);
    let sequences: Sequences = load(&data.join("sequences.yaml"));
    for fixture in load::<Vec<Value>>(&data.join("fixtures.yaml"))
        .into_iter()
        .chain(sequences.fixtures)
    {
        let answer = api
            .post(&served[&type_meta(&fixture)].collection(&fixture), fixture)
            .await;
        assert!(matches!(answer.code, 201 | 409), "{}", answer.body);
    }
    let mut bases: Vec<Base> = load_all(&data.join("objects"));
    bases.extend(load_all(&data.join("custom/objects")));
    bases.retain(|it| !it.refused && it.created_in.is_none());
    let mut objects: Vec<Value> = bases.into_iter().map(|it| it.object).collect();
    objects.extend(
        sequences
            .objects
            .into_iter()
            .map(|mut it| it.swap_remove(0)),
    );
    objects.extend(load::<Vec<Value>>(&data.join("unshared.yaml")));
    objects.retain(|it| served.contains_key(&type_meta(it)));
    for (_, kind) in served.keys() {
        assert!(
            objects.iter().any(|it| it["kind"] == **kind),
            "{kind} has no object"
        );
    }
    (api, served, objects)
}

fn path(served: &BTreeMap<TypeMeta, Served>, object: &Value) -> String {
    let name = text(&object["metadata"]["name"]);
    format!("{}/{name}", served[&type_meta(object)].collection(object))
}

async fn apply(api: &Api, path: &str, manifest: &Value) -> Answer {
    let path = format!("{path}?fieldManager=gitops&force=true");
    api.patch(&path, "apply-patch+yaml", manifest.clone()).await
}

#[tokio::test]
async fn applying_twice_changes_nothing_and_what_is_applied_can_be_pruned() {
    let (api, served, objects) = prepared().await;
    let registry = api.server.registry().snapshot();
    let mut faults = Vec::new();
    for object in &objects {
        let path = path(&served, object);
        let resource = registry
            .resources()
            .find(|it| (it.api_version(), it.kind.to_string()) == type_meta(object));
        let (schema, mut rng) = (resource.unwrap().schema.get(), generator(0, &path));
        let variants = [(); 3].map(|()| variant(object, schema, &main_parts(object), &mut rng));
        for manifest in [object].into_iter().chain(&variants) {
            // As in Kubernetes, a new Node gets the not-ready taint, which the owner of its taints removes.
            if object["kind"] == "Node" {
                apply(&api, &path, manifest).await;
            }
            let mut first = apply(&api, &path, manifest).await;
            if first.code >= 300 {
                // A variant may be invalid, or change an immutable field.
                faults.extend(
                    std::ptr::eq(manifest, object).then(|| format!("{path}: {}", first.body)),
                );
                continue;
            }
            let mut second = apply(&api, &path, manifest).await;
            // The API server's own controllers write the status of some kinds.
            while second.code == 200 && second.body["status"] != first.body["status"] {
                (first, second) = (second, apply(&api, &path, manifest).await);
            }
            if second.body != first.body {
                faults.push(format!(
                    "{manifest} gives\n  {} and then\n  {}",
                    first.body, second.body
                ));
            }
        }
        let pruned = api.delete(&path).await;
        if pruned.code != 200 {
            faults.push(format!("{path} is not pruned: {}", pruned.body));
        }
    }
    assert!(faults.is_empty(), "{}", faults.join("\n"));
}

/// Every object in one of its versions, as `kubectl get -o yaml` prints it.
async fn export(api: &Api, served: &BTreeMap<TypeMeta, Served>) -> Vec<Value> {
    let mut objects = Vec::new();
    for ((api_version, kind), Served { root, plural, .. }) in served {
        if [
            "events.k8s.io/v1",
            "autoscaling/v1",
            "differential.example/v0",
        ]
        .contains(&api_version.as_str())
        {
            continue;
        }
        for item in items(&api.get(&format!("{root}/{plural}")).await.body["items"]) {
            objects.push(
                merge_patch(item, &json!({"apiVersion": api_version, "kind": kind})).unwrap(),
            );
        }
    }
    // What other objects need comes first.
    let first = [
        "CustomResourceDefinition",
        "Namespace",
        "ServiceAccount",
        "PriorityClass",
        "RuntimeClass",
        "Workload",
    ];
    objects.sort_by_key(|object| !first.contains(&text(&object["kind"])));
    objects
}

/// What a tool sends of an exported object. Velero also drops the status and what the old cluster allocated.
fn to_restore(object: &Value, as_velero: bool) -> Value {
    let mut patch = json!({"metadata": {"resourceVersion": null}});
    if as_velero {
        patch = json!({"metadata": {"resourceVersion": null, "uid": null, "ownerReferences": null}, "status": null});
        if object["kind"] == "Service" && object["spec"]["clusterIP"] != "None" {
            patch["spec"] = json!({"clusterIP": null, "clusterIPs": null});
        }
    }
    // Kubernetes, too, refuses a Job with the selector of another UID.
    if object["kind"] == "Job" && object["spec"]["manualSelector"] != true {
        let labels = json!({"controller-uid": null, "batch.kubernetes.io/controller-uid": null});
        patch["spec"] = json!({"selector": null, "template": {"metadata": {"labels": labels}}});
    }
    merge_patch(object, &patch).unwrap()
}

#[tokio::test]
async fn an_export_of_every_kind_can_be_imported_into_a_new_cluster() {
    let (old, served, objects) = prepared().await;
    for object in &objects {
        let path = path(&served, object);
        // Some base objects exclude each other.
        if apply(&old, &path, object).await.code < 300 && object["status"].is_object() {
            apply(&old, &format!("{path}/status"), object).await;
        }
    }
    let exported = export(&old, &served).await;
    for (_, kind) in served.keys() {
        assert!(
            exported.iter().any(|it| it["kind"] == **kind),
            "no {kind} is exported"
        );
    }
    let mut faults = Vec::new();
    for as_velero in [false, true] {
        let new = new_cluster().await.unwrap();
        for object in &exported {
            let mut sent = to_restore(object, as_velero);
            let answer = new
                .post(&served[&type_meta(object)].collection(object), sent.clone())
                .await;
            // A tool skips an object that exists, which must then have the same content.
            let stored = new.get(&path(&served, object)).await.body;
            sent.as_object_mut()
                .unwrap()
                .retain(|name, _| name != "metadata" && name != "status");
            if !matches!(answer.code, 201 | 409) || merge_patch(&stored, &sent).unwrap() != stored {
                faults.push(format!(
                    "as Velero: {as_velero}: {object} gives\n  {}",
                    answer.body
                ));
            }
        }
    }
    assert!(faults.is_empty(), "{}", faults.join("\n"));
}
