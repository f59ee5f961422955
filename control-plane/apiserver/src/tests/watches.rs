//! Watches: resume, selectors, bookmarks, the end of history.

use serde_json::json;

use super::{Api, CONFIG_MAPS, config_map};

#[tokio::test]
async fn a_watch_begins_with_what_is_there_and_goes_on() {
    let api = Api::start().await;
    api.create(CONFIG_MAPS, config_map("a")).await;
    let mut watch = api.watch(&format!("{CONFIG_MAPS}?watch=true")).await;
    assert_eq!(watch.summary().await, "ADDED a");
    api.create(CONFIG_MAPS, config_map("b")).await;
    assert_eq!(watch.summary().await, "ADDED b");
    api.patch(
        &format!("{CONFIG_MAPS}/b"),
        "merge-patch+json",
        json!({"data": {"a": "2"}}),
    )
    .await;
    let frame = watch.next().await.unwrap();
    assert_eq!(frame["type"], "MODIFIED");
    assert_eq!(frame["object"]["data"]["a"], "2");
    api.delete(&format!("{CONFIG_MAPS}/a")).await;
    let frame = watch.next().await.unwrap();
    assert_eq!(frame["type"], "DELETED");
    assert_eq!(
        frame["object"]["metadata"]["resourceVersion"],
        api.store.revision().to_string()
    );
}

#[tokio::test]
async fn a_watch_resumes_even_after_a_restart() {
    let api = Api::start().await;
    let created = api.create(CONFIG_MAPS, config_map("a")).await;
    let revision = created["metadata"]["resourceVersion"].as_str().unwrap();
    api.create(CONFIG_MAPS, config_map("b")).await;
    api.delete(&format!("{CONFIG_MAPS}/a")).await;
    let query = format!("{CONFIG_MAPS}?watch=true&resourceVersion={revision}");
    let restarted = Api {
        server: Api::serve(&api.store).await,
        store: api.store.clone(),
        user: "admin",
        directory: None,
    };
    for api in [&api, &restarted] {
        let mut watch = api.watch(&query).await;
        assert_eq!(watch.summary().await, "ADDED b");
        let frame = watch.next().await.unwrap();
        assert_eq!(frame["type"], "DELETED");
        assert_eq!(frame["object"]["data"]["a"], "1", "the last state is shown");
    }
}

#[tokio::test]
async fn objects_come_and_go_with_the_selector() {
    let api = Api::start().await;
    let path = format!("{CONFIG_MAPS}/a");
    let mut watch = api
        .watch(&format!("{CONFIG_MAPS}?watch=1&labelSelector=on%3Dyes"))
        .await;
    api.create(CONFIG_MAPS, config_map("a")).await;
    let label = |value: &str| json!({"metadata": {"labels": {"on": value}}});
    api.patch(&path, "merge-patch+json", label("yes")).await;
    assert_eq!(watch.summary().await, "ADDED a");
    api.patch(&path, "merge-patch+json", label("no")).await;
    let frame = watch.next().await.unwrap();
    assert_eq!(frame["type"], "DELETED");
    assert_eq!(frame["object"]["metadata"]["labels"]["on"], "yes");
    api.patch(&path, "merge-patch+json", label("yes")).await;
    assert_eq!(watch.summary().await, "ADDED a");
    api.delete(&path).await;
    assert_eq!(watch.summary().await, "DELETED a");
}

#[tokio::test]
async fn initial_events_end_with_a_bookmark() {
    let api = Api::start().await;
    api.create(CONFIG_MAPS, config_map("a")).await;
    let mut watch = api
        .watch(&format!(
            "{CONFIG_MAPS}?watch=true&sendInitialEvents=true&resourceVersionMatch=NotOlderThan&allowWatchBookmarks=true"
        ))
        .await;
    assert_eq!(watch.summary().await, "ADDED a");
    let frame = watch.next().await.unwrap();
    assert_eq!(frame["type"], "BOOKMARK");
    assert_eq!(
        frame["object"]["metadata"]["annotations"]["k8s.io/initial-events-end"],
        "true"
    );
    let answer = api
        .get(&format!("{CONFIG_MAPS}?watch=true&sendInitialEvents=true"))
        .await;
    assert_eq!(answer.code, 422);
}

#[tokio::test]
async fn compacted_revisions_are_gone() {
    let api = Api::start().await;
    let created = api.create(CONFIG_MAPS, config_map("a")).await;
    let revision = created["metadata"]["resourceVersion"].as_str().unwrap();
    api.create(CONFIG_MAPS, config_map("b")).await;
    api.create(CONFIG_MAPS, config_map("c")).await;
    api.store.compact(api.store.revision()).await.unwrap();
    let restarted = Api {
        server: Api::serve(&api.store).await,
        store: api.store.clone(),
        user: "admin",
        directory: None,
    };
    let query = format!("{CONFIG_MAPS}?watch=true&resourceVersion={revision}");
    let mut watch = restarted.watch(&query).await;
    let frame = watch.next().await.unwrap();
    assert_eq!(frame["type"], "ERROR");
    assert_eq!(frame["object"]["code"], 410);
    assert_eq!(frame["object"]["reason"], "Expired");
    assert_eq!(watch.next().await, None);
}

#[tokio::test]
async fn a_watch_ends_at_its_timeout_with_a_bookmark() {
    if !pintle_needs::own_process() {
        return;
    }
    pintle_wait::count_only_idle_time(&[]);
    let api = Api::start().await;
    let mut watch = api
        .watch(&format!(
            "{CONFIG_MAPS}?watch=true&timeoutSeconds=3&allowWatchBookmarks=true"
        ))
        .await;
    let frame = watch.next().await.unwrap();
    assert_eq!(frame["type"], "BOOKMARK");
    assert_eq!(frame["object"]["kind"], "ConfigMap");
    assert_eq!(watch.next().await, None);
}

#[tokio::test]
async fn one_object_is_watched_by_name() {
    let api = Api::start().await;
    let mut watch = api
        .watch(&format!(
            "{CONFIG_MAPS}?watch=true&fieldSelector=metadata.name%3Dab"
        ))
        .await;
    let mut old = api
        .watch("/api/v1/watch/namespaces/default/configmaps/ab")
        .await;
    api.create(CONFIG_MAPS, config_map("abc")).await;
    api.create(CONFIG_MAPS, config_map("ab")).await;
    assert_eq!(watch.summary().await, "ADDED ab");
    assert_eq!(old.summary().await, "ADDED ab");
}

#[tokio::test]
async fn a_negative_timeout_ends_a_watch_at_once() {
    let api = Api::start().await;
    let mut watch = api.watch("/api/v1/pods?watch=1&timeoutSeconds=-1").await;
    assert_eq!(watch.next().await, None);
}

#[tokio::test]
async fn a_burst_beyond_the_watch_cache_ends_only_a_watch_whose_own_events_are_compacted() {
    const ELSEWHERE: &str = "/api/v1/namespaces/kube-public/configmaps";
    let api = Api::start().await;
    let open = async |path: &str| api.watch(&format!("{path}?watch=1")).await;
    let mut idle = open(ELSEWHERE).await;
    let (mut reading, mut stalled) = (open(CONFIG_MAPS).await, open(CONFIG_MAPS).await);
    // The watches' positions are compacted while their resource is quiet.
    api.create(super::PODS, super::pod("p")).await;
    api.store.compact(api.store.revision()).await.unwrap();
    for index in 0..40 {
        let metadata =
            json!({"name": format!("m{index}"), "annotations": {"a": "x".repeat(200_000)}});
        api.create(CONFIG_MAPS, json!({"metadata": metadata})).await;
    }
    for index in 0..40 {
        assert_eq!(reading.summary().await, format!("ADDED m{index}"));
    }
    assert!(api.server.quota().hub().has_history_readers());
    api.store.compact(api.store.revision()).await.unwrap();
    for (path, watch) in [(ELSEWHERE, &mut idle), (CONFIG_MAPS, &mut reading)] {
        api.create(path, config_map("later")).await;
        assert_eq!(watch.summary().await, "ADDED later");
    }
    assert_eq!(stalled.next().await.unwrap()["object"]["code"], 410);
}
