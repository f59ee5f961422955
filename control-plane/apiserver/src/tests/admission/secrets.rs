//! The Secrets that a pod may use: those that its service account lists, and none in a mirror pod.

use super::*;

const ACCOUNTS: &str = "/api/v1/namespaces/default/serviceaccounts";
pub(super) const DRY_RUN: &str = "/api/v1/namespaces/default/pods?dryRun=All";
const ENV: &str = "env: [{name: V, valueFrom: {secretKeyRef: {name: NAME, key: k}}}]";
const ENV_FROM: &str = "envFrom: [{secretRef: {name: NAME}}]";

/// Specs that each use the Secret `NAME` in one way, with the start of the refusal.
pub(super) fn uses() -> Vec<(String, String)> {
    let mut all = vec![(
        "imagePullSecrets: [{name: NAME}]".to_owned(),
        "imagePullSecrets[0].name".to_owned(),
    )];
    for source in [
        "secret: {secretName: NAME}",
        "projected: {sources: [{downwardAPI: {}}, {secret: {name: NAME}}]}",
        "azureFile: {secretName: NAME, shareName: s}",
        "csi: {driver: d, nodePublishSecretRef: {name: NAME}}",
        "cephfs: {monitors: [m], secretRef: {name: NAME}}",
        "flexVolume: {driver: d, secretRef: {name: NAME}}",
    ] {
        let spec = format!("volumes: [{{name: v, {source}}}]");
        all.push((spec, "volume with secret.secretName".to_owned()));
    }
    for (list, kind) in [
        ("containers", "container"),
        ("initContainers", "init container"),
    ] {
        for (field, how) in [(ENV, "envVar V"), (ENV_FROM, "envFrom")] {
            all.push((
                format!("{list}: [{{name: x, image: i, {field}}}]"),
                format!("{kind} x with {how} referencing secret.secretName"),
            ));
        }
    }
    all
}

async fn enforce(api: &Api, value: &str) {
    let fields = format!(
        "metadata: {{annotations: {{kubernetes.io/enforce-mountable-secrets: '{value}'}}}}, \
         secrets: [{{name: mount}}], imagePullSecrets: [{{name: pull}}]"
    );
    assert_eq!(merge(api, ACCOUNTS, "default", &fields).await.code, 200);
}

#[tokio::test]
async fn a_pod_uses_only_the_secrets_that_its_account_lists() {
    let api = Api::start().await;
    for (spec, reference) in uses() {
        let using = |name| pod_with("p", &spec.replace("NAME", name));
        let (listed, other) = if spec.starts_with("imagePull") {
            ("pull", "mount")
        } else {
            ("mount", "pull")
        };
        enforce(&api, "True").await;
        api.create(DRY_RUN, using(listed)).await;
        let why = format!(
            "{reference}={other:?} is not allowed because service account default does not"
        );
        refused(&api.post(DRY_RUN, using(other)).await, 403, &why);
        enforce(&api, "false").await;
        api.create(DRY_RUN, using(other)).await;
    }
}

#[tokio::test]
async fn a_new_ephemeral_container_uses_only_listed_secrets() {
    let api = Api::start().await;
    api.create(PODS, pod_with("p", "imagePullSecrets: [{name: other}]"))
        .await;
    let debug = async |name: &str, field: &str, secret: &str| {
        let container = format!("name: {name}, image: i, {}", field.replace("NAME", secret));
        pod_updates::debug(&api, "p", &container).await
    };
    assert_eq!(debug("earlier", ENV, "other").await.code, 200);
    enforce(&api, "true").await;
    for (name, field) in [("a", ENV), ("b", ENV_FROM)] {
        let why = format!("ephemeral container {name} with env");
        refused(&debug(name, field, "other").await, 403, &why);
        assert_eq!(debug(name, field, "mount").await.code, 200);
    }
    api.delete(&format!("{ACCOUNTS}/default")).await;
    refused(
        &debug("d", ENV, "other").await,
        403,
        "error looking up service account",
    );
}

#[tokio::test]
async fn the_mirror_annotation_lifts_no_limit_of_an_account() {
    let api = Api::start().await;
    let secrets = uses()
        .into_iter()
        .map(|(spec, _)| (spec, "reference secrets"));
    let others = [
        ("serviceAccountName: default", "reference service accounts"),
        ("serviceAccount: default", "reference service accounts"),
        (
            "volumes: [{name: v, projected: {sources: [{serviceAccountToken: {path: t}}]}}]",
            "use ServiceAccountToken",
        ),
    ];
    for (spec, what) in secrets.chain(others.map(|(spec, what)| (spec.to_owned(), what))) {
        let mut pod = pod_with("p", &format!("nodeName: n1, {spec}"));
        pod["metadata"]["annotations"] = json!({"kubernetes.io/config.mirror": ""});
        refused(
            &api.post(PODS, pod).await,
            403,
            &format!("a mirror pod may not {what}"),
        );
    }
}
